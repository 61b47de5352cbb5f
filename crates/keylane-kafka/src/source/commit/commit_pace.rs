//! When the next commit request may be sent. A state machine without clock or I/O.
//!
//! A broker serves the requests of a connection one at a time, and commits share their connection
//! with heartbeats. If commits were sent faster than a slow coordinator stores them, each heartbeat
//! would wait longer than the one before, until the lease expires. So nothing is sent while a
//! request is in flight, and the commits that accumulate meanwhile share the next request.

use std::time::{Duration, Instant};

use crate::native::Tag;

#[derive(Debug)]
pub(super) struct CommitPace {
    /// The pause between a response and the next request, for brokers that limit the commit rate.
    pause: Duration,
    /// The commit requests in flight. Usually there is one, but the commit of a start position and
    /// the commit for a possibly deleted topic each need a separate request.
    in_flight: Vec<Tag>,
    paused_until: Option<Instant>,
}

impl CommitPace {
    pub(super) fn new(pause: Duration) -> Self {
        Self { pause, in_flight: Vec::new(), paused_until: None }
    }

    pub(super) fn may_send(&mut self, now: Instant) -> bool {
        self.paused_until.take_if(|until| *until <= now);
        self.in_flight.is_empty() && self.paused_until.is_none()
    }

    pub(super) fn on_request(&mut self, tag: Tag) {
        debug_assert!(!self.in_flight.contains(&tag), "each request has its own tag");
        self.in_flight.push(tag);
    }

    pub(super) fn on_response(&mut self, tag: Tag, now: Instant) {
        self.in_flight.retain(|sent| *sent != tag);
        self.paused_until = Some(now + self.pause);
    }

    /// Forgets the requests in flight, because the replaced client will not deliver their
    /// responses.
    pub(super) fn on_client_replaced(&mut self) {
        self.in_flight.clear();
    }

    /// Returns the end of the current pause, if there is one.
    pub(super) fn due(&self) -> Option<Instant> {
        self.paused_until
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_waits_for_all_responses_and_for_the_pause() {
        let (start, millis) = (Instant::now(), Duration::from_millis);
        let mut pace = CommitPace::new(millis(250));
        assert!(pace.may_send(start));
        pace.on_request(1);
        pace.on_request(2);
        pace.on_response(1, start);
        assert!(!pace.may_send(start + millis(1_000)));
        pace.on_response(2, start + millis(1_000));
        assert_eq!(pace.due(), Some(start + millis(1_250)));
        assert!(!pace.may_send(start + millis(1_249)));
        assert!(pace.may_send(start + millis(1_250)));
        assert_eq!(pace.due(), None);
    }

    #[test]
    fn a_new_client_does_not_wait_for_the_old_one() {
        let mut pace = CommitPace::new(Duration::ZERO);
        pace.on_request(1);
        pace.on_client_replaced();
        assert!(pace.may_send(Instant::now()));
    }
}
