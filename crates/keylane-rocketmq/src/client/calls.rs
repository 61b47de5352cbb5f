//! The table of calls in flight on one connection. A state machine without clock or I/O.
//!
//! A call leaves the table exactly once: at its response, at its deadline, or when the connection
//! closes. The thread that removes a call reports its outcome, so each call is reported once.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use crate::Error;
use crate::wire::Frame;

type Outcome = Result<Frame, Error>;

/// A callback that receives the outcome of a call exactly once, and must not block. If it is
/// dropped unused, it reports that the client is closed.
pub(crate) struct Reply(Option<Box<dyn FnOnce(Outcome) + Send>>);

impl Reply {
    pub(crate) fn new(report: impl FnOnce(Outcome) + Send + 'static) -> Self {
        Self(Some(Box::new(report)))
    }

    pub(crate) fn complete(mut self, outcome: Outcome) {
        if let Some(report) = self.0.take() {
            report(outcome);
        }
    }
}

impl Drop for Reply {
    fn drop(&mut self) {
        if let Some(report) = self.0.take() {
            report(Err(Error::closed()));
        }
    }
}

/// Brokers serve requests in parallel, so a response may follow those of requests that were sent up
/// to this much later. A response that newer ones have overtaken counts as lost.
const OVERTAKEN_MAX: Duration = Duration::from_secs(1);

/// A frame that takes this long to arrive shows a narrow link. A full response does at 20 Mbit/s.
const SLOW_FRAME: Duration = Duration::from_millis(100);
/// How long a connection counts as congested after a slow frame. A proxy discards the responses
/// behind such a frame, and a discarded long poll takes about this long to time out.
const CONGESTION_LASTS: Duration = Duration::from_secs(12);

/// How long a call waits for its response.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Timeout {
    total: Duration,
    /// If set, the call waits beyond `total` until its connection has been silent for this long.
    silence: Option<Duration>,
    /// The part of `total` for which the broker may hold the request.
    held: Duration,
}

impl Timeout {
    pub(crate) fn fixed(total: Duration) -> Self {
        Self { total, silence: None, held: Duration::ZERO }
    }

    /// The timeout of a request with a large response, which the broker may hold for `held`. The
    /// call does not expire while its response, or one before it, is arriving: a retry would only
    /// send the same bytes again.
    pub(crate) fn of_transfer(held: Duration, timeout: Duration) -> Self {
        Self { total: held + timeout, silence: Some(timeout), held }
    }
}

pub(crate) struct Call {
    pub(crate) sent: Instant,
    pub(crate) deadline: Instant,
    timeout: Timeout,
    pub(crate) reply: Reply,
}

impl Call {
    pub(crate) fn new(sent: Instant, timeout: Timeout, reply: Reply) -> Self {
        Self { sent, deadline: sent + timeout.total, timeout, reply }
    }

    /// Returns the call with a callback that `wrap` builds around the present one.
    pub(crate) fn map_reply(self, wrap: impl FnOnce(Reply) -> Reply) -> Self {
        Self { reply: wrap(self.reply), ..self }
    }

    /// Returns a function that creates a call with the same deadline.
    pub(crate) fn repeater(&self) -> impl FnOnce(Reply) -> Self + use<> {
        let Self { sent, deadline, timeout, .. } = *self;
        move |reply| Self { sent, deadline, timeout, reply }
    }
}

/// Numbers a link's successive connections, so that a late report of an old connection's close does
/// not affect the current connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ConnectionId(u64);

pub(crate) struct Calls {
    /// The connection in use, if there is one.
    connection: Option<ConnectionId>,
    connections: u64,
    waiting: HashMap<i32, Call>,
    next_opaque: i32,
    /// When to check for expired calls. This time is not updated when a response arrives, so it may
    /// be earlier than every remaining deadline.
    next_expiry_check: Option<Instant>,
    /// When the current connection last received a byte.
    last_received_at: Option<Instant>,
    /// When the newest request with a response was sent.
    newest_answered: Option<Instant>,
    has_received: bool,
    /// Whether a part of a frame has arrived.
    is_receiving: bool,
    congested_until: Option<Instant>,
}

impl Calls {
    pub(crate) fn new() -> Self {
        Self {
            connection: None,
            connections: 0,
            waiting: HashMap::new(),
            next_opaque: 0,
            next_expiry_check: None,
            last_received_at: None,
            newest_answered: None,
            has_received: false,
            is_receiving: false,
            congested_until: None,
        }
    }

    pub(crate) fn connected(&mut self) -> ConnectionId {
        self.connections += 1;
        self.connection = Some(ConnectionId(self.connections));
        self.last_received_at = None;
        ConnectionId(self.connections)
    }

    /// Returns the open connection, if it has received something.
    pub(crate) fn working_connection(&self) -> Option<ConnectionId> {
        self.last_received_at.and(self.connection)
    }

    pub(crate) fn is_connected(&self) -> bool {
        self.connection.is_some()
    }

    /// Records that the connection has closed, and returns its calls in flight. Returns `None` if
    /// it was not the current connection.
    pub(crate) fn disconnected(&mut self, connection: ConnectionId) -> Option<Vec<Call>> {
        if self.connection != Some(connection) {
            return None;
        }
        self.connection = None;
        self.is_receiving = false;
        self.next_expiry_check = None;
        Some(self.waiting.drain().map(|(_, call)| call).collect())
    }

    /// Returns a request id (`opaque`) that no call in flight uses.
    pub(crate) fn next_request_id(&mut self) -> i32 {
        loop {
            self.next_opaque = self.next_opaque.wrapping_add(1);
            if !self.waiting.contains_key(&self.next_opaque) {
                return self.next_opaque;
            }
        }
    }

    /// Adds a call in flight. Returns the call as an error if the connection has closed.
    pub(crate) fn register(&mut self, opaque: i32, call: Call) -> Result<(), Call> {
        if self.connection.is_none() {
            return Err(call);
        }
        let deadline = call.deadline;
        self.next_expiry_check =
            Some(self.next_expiry_check.map_or(deadline, |at| at.min(deadline)));
        self.waiting.insert(opaque, call);
        Ok(())
    }

    /// Removes and returns the call that a response belongs to, or `None` if the call has expired.
    pub(crate) fn answered(&mut self, opaque: i32) -> Option<Call> {
        let call = self.waiting.remove(&opaque)?;
        self.newest_answered = self.newest_answered.max(Some(call.sent));
        Some(call)
    }

    /// Records that bytes have arrived, which shows that the connection is alive.
    pub(crate) fn record_bytes(&mut self, now: Instant) {
        self.last_received_at = Some(now);
        self.is_receiving = true;
    }

    /// Records that a whole frame has arrived, which shows that the peer speaks the protocol.
    pub(crate) fn record_frame(&mut self, transfer_time: Duration, now: Instant) {
        self.has_received = true;
        self.is_receiving = false;
        if transfer_time >= SLOW_FRAME {
            self.congested_until = Some(now + CONGESTION_LASTS);
        }
    }

    /// Returns whether a frame is arriving, or a recent one was slow.
    pub(crate) fn is_congested(&self, now: Instant) -> bool {
        self.is_receiving || self.congested_until.is_some_and(|until| now < until)
    }

    /// Returns whether any connection of this link has ever received a frame.
    pub(crate) fn has_received(&self) -> bool {
        self.has_received
    }

    /// Returns when to check for expired calls.
    pub(crate) fn next_expiry_check(&self) -> Option<Instant> {
        self.next_expiry_check
    }

    /// Removes and returns the expired calls. Also returns whether the connection seems dead. It
    /// seems dead if nothing has arrived since one of the expired calls was sent.
    pub(crate) fn expire(&mut self, now: Instant) -> (Vec<Call>, bool) {
        if self.next_expiry_check.is_none_or(|at| now < at) {
            return (Vec::new(), false);
        }
        for call in self.waiting.values_mut() {
            // Newer requests are expected to overtake a long poll while the broker holds it.
            let served_by = call.sent + call.timeout.held + OVERTAKEN_MAX;
            let is_overtaken = self.newest_answered > Some(served_by);
            if let (Some(silence), Some(heard), false) =
                (call.timeout.silence, self.last_received_at, is_overtaken)
            {
                call.deadline = call.deadline.max(heard + silence);
            }
        }
        let late = |call: &Call| call.deadline <= now;
        let expired: Vec<Call> =
            self.waiting.extract_if(|_, call| late(call)).map(|(_, call)| call).collect();
        self.next_expiry_check = self.waiting.values().map(|call| call.deadline).min();
        let silent =
            expired.iter().any(|call| self.last_received_at.is_none_or(|heard| heard < call.sent));
        (expired, silent)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call(sent: Instant, seconds: u64) -> Call {
        Call::new(sent, Timeout::fixed(Duration::from_secs(seconds)), Reply::new(|_| {}))
    }

    fn at(start: Instant, seconds: u64) -> Instant {
        start + Duration::from_secs(seconds)
    }

    fn register(calls: &mut Calls, call: Call) -> i32 {
        let opaque = calls.next_request_id();
        assert!(calls.register(opaque, call).is_ok());
        opaque
    }

    #[test]
    fn a_call_leaves_once() {
        let start = Instant::now();
        let mut calls = Calls::new();
        let connection = calls.connected();
        let (first, second) =
            (register(&mut calls, call(start, 1)), register(&mut calls, call(start, 1)));
        assert_ne!(first, second);
        assert!(calls.answered(first).is_some());
        assert!(calls.answered(first).is_none());
        assert_eq!(calls.expire(at(start, 1)).0.len(), 1);
        assert!(calls.answered(second).is_none());
        assert_eq!(calls.disconnected(connection).map(|left| left.len()), Some(0));
    }

    #[test]
    fn without_a_connection_a_call_comes_back() {
        let mut calls = Calls::new();
        assert!(calls.register(1, call(Instant::now(), 1)).is_err());
    }

    #[test]
    fn the_end_of_an_old_connection_is_not_the_end_of_the_new_one() {
        let mut calls = Calls::new();
        let old = calls.connected();
        assert!(calls.disconnected(old).is_some());
        let new = calls.connected();
        register(&mut calls, call(Instant::now(), 1));
        assert!(calls.disconnected(old).is_none());
        assert!(calls.is_connected());
        assert_eq!(calls.disconnected(new).map(|left| left.len()), Some(1));
    }

    #[test]
    fn deadlines_are_looked_at_in_time_and_not_before() {
        let start = Instant::now();
        let mut calls = Calls::new();
        calls.connected();
        register(&mut calls, call(start, 30));
        let early = register(&mut calls, call(start, 5));
        assert_eq!(calls.next_expiry_check(), Some(at(start, 5)));
        assert!(calls.expire(at(start, 4)).0.is_empty());
        calls.answered(early);
        assert_eq!(calls.next_expiry_check(), Some(at(start, 5)), "an answer does not search");
        assert!(calls.expire(at(start, 5)).0.is_empty());
        assert_eq!(calls.next_expiry_check(), Some(at(start, 30)));
        assert_eq!(calls.expire(at(start, 30)).0.len(), 1);
        assert_eq!(calls.next_expiry_check(), None);
    }

    #[test]
    fn a_transfer_expires_once_its_connection_is_silent_or_has_skipped_it() {
        for is_overtaken in [false, true] {
            let start = Instant::now();
            let mut calls = Calls::new();
            calls.connected();
            let timeout = Timeout::of_transfer(Duration::ZERO, Duration::from_secs(5));
            register(&mut calls, Call::new(start, timeout, Reply::new(|_| {})));
            let other = register(&mut calls, call(at(start, if is_overtaken { 2 } else { 1 }), 5));
            calls.answered(other);
            let mut expired_at = Vec::new();
            for second in 3..30 {
                calls.record_bytes(at(start, second.min(20)));
                expired_at.extend(calls.expire(at(start, second)).0.iter().map(|_| second));
            }
            assert_eq!(expired_at, [if is_overtaken { 5 } else { 25 }]);
        }
    }

    #[test]
    fn a_long_poll_is_overtaken_only_by_a_request_from_after_its_hold() {
        for (other_sent, expected) in [(7, 25), (8, 11)] {
            let start = Instant::now();
            let mut calls = Calls::new();
            calls.connected();
            let timeout = Timeout::of_transfer(Duration::from_secs(6), Duration::from_secs(5));
            register(&mut calls, Call::new(start, timeout, Reply::new(|_| {})));
            let other = register(&mut calls, call(at(start, other_sent), 5));
            calls.answered(other);
            let mut expired_at = Vec::new();
            for second in 9..30 {
                calls.record_bytes(at(start, second.min(20)));
                expired_at.extend(calls.expire(at(start, second)).0.iter().map(|_| second));
            }
            assert_eq!(expired_at, [expected]);
        }
    }

    #[test]
    fn a_connection_is_congested_during_any_frame_and_after_a_slow_one() {
        let start = Instant::now();
        let mut calls = Calls::new();
        calls.record_bytes(start);
        assert!(calls.is_congested(start));
        calls.record_frame(SLOW_FRAME / 2, start);
        assert!(!calls.is_congested(start));
        calls.record_frame(SLOW_FRAME, start);
        assert!(calls.is_congested(at(start, 11)) && !calls.is_congested(at(start, 12)));
    }

    #[test]
    fn a_connection_is_dead_when_nothing_came_since_the_call() {
        let start = Instant::now();
        let mut calls = Calls::new();
        calls.connected();
        register(&mut calls, call(start, 1));
        assert!(calls.expire(at(start, 1)).1, "nothing ever came");
        calls.record_bytes(at(start, 1));
        register(&mut calls, call(at(start, 2), 1));
        assert!(calls.expire(at(start, 3)).1, "the last thing came before the call");
        register(&mut calls, call(at(start, 4), 1));
        calls.record_bytes(at(start, 4));
        let (expired, silent) = calls.expire(at(start, 5));
        assert_eq!((expired.len(), silent), (1, false), "slow, not dead");
    }
}
