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
    /// When the server had read the request at the latest. Set once a newer one has a response.
    read_by: Option<Instant>,
    /// Whether the request stores messages, so that it must not arrive late.
    pub(crate) stores: bool,
    pub(crate) reply: Reply,
}

impl Call {
    pub(crate) fn new(sent: Instant, timeout: Timeout, reply: Reply) -> Self {
        Self { sent, deadline: sent + timeout.total, timeout, read_by: None, stores: false, reply }
    }

    /// Returns the call with a callback that `wrap` builds around the present one.
    pub(crate) fn map_reply(self, wrap: impl FnOnce(Reply) -> Reply) -> Self {
        Self { reply: wrap(self.reply), ..self }
    }

    /// Postpones the deadline of a transfer whose response may still come.
    ///
    /// A server reads no requests from a connection that is full. It later serves all that have
    /// piled up in any order, and only then begins to hold the long polls among them. So the time
    /// counts from `blocked_until`, if that is later than the request.
    fn extend(
        &mut self,
        heard: Instant,
        blocked_until: Option<Instant>,
        newest_answered: Option<Instant>,
    ) {
        let Timeout { total, silence: Some(silence), held } = self.timeout else { return };
        let read_by = self.read_by.unwrap_or(self.sent.max(blocked_until.unwrap_or(self.sent)));
        if newest_answered > Some(self.sent) {
            self.read_by = Some(read_by);
        }
        self.deadline = self.deadline.max(read_by + total);
        let is_overtaken = newest_answered > Some(read_by + held + OVERTAKEN_MAX);
        if !is_overtaken {
            self.deadline = self.deadline.max(heard + silence);
        }
    }

    /// Returns a function that creates a call with the same deadline.
    pub(crate) fn repeater(&self) -> impl FnOnce(Reply) -> Self + use<> {
        let Self { sent, deadline, timeout, .. } = *self;
        move |reply| Self { sent, deadline, timeout, read_by: None, stores: false, reply }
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
    /// When the last slow frame ended.
    slow_frame_at: Option<Instant>,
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
            slow_frame_at: None,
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
            self.slow_frame_at = Some(now);
        }
    }

    /// Returns whether a frame is arriving, or a recent one was slow.
    pub(crate) fn is_congested(&self, now: Instant) -> bool {
        self.is_receiving || self.slow_frame_at.is_some_and(|at| now < at + CONGESTION_LASTS)
    }

    pub(crate) fn has_unanswered_send(&self) -> bool {
        self.waiting.values().any(|call| call.stores)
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
        if let Some(heard) = self.last_received_at {
            for call in self.waiting.values_mut() {
                call.extend(heard, self.slow_frame_at, self.newest_answered);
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
mod tests;
