//! Detects membership changes and broker restarts when the member is connected through a proxy.
//!
//! A proxy sends no notification when the members change, so the member polls the list. A proxy
//! also keeps the member's connection open while a broker restarts, so only failed requests reveal
//! a restart.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use super::Timer;

/// How often the member list is polled, which is cheap because the proxy responds from memory.
/// Together with the next owner's lock retry, this keeps a handover within 2 s.
const POLL_EVERY: Duration = Duration::from_millis(500);

pub(super) struct Proxy {
    poll: Timer,
    polled_at: Instant,
    /// How long the last poll took, unless it failed.
    round_trip: Option<Duration>,
    /// The last member list, sorted.
    members: Vec<String>,
    /// The brokers that the proxy last failed to reach.
    unreachable: BTreeSet<&'static str>,
}

impl Proxy {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            poll: Timer::at(now + POLL_EVERY),
            polled_at: now,
            round_trip: None,
            members: Vec::new(),
            unreachable: BTreeSet::new(),
        }
    }

    /// Returns whether a poll is due, and counts it as sent.
    pub(super) fn start_poll(&mut self, now: Instant) -> bool {
        let is_due = self.poll.take(now, POLL_EVERY);
        if is_due {
            self.polled_at = now;
        }
        is_due
    }

    pub(super) fn end_poll(&mut self, has_list: bool, now: Instant) {
        self.poll.succeeded();
        self.round_trip = has_list.then(|| now.saturating_duration_since(self.polled_at));
    }

    pub(super) fn round_trip(&self) -> Option<Duration> {
        self.round_trip
    }

    pub(super) fn next_poll(&self) -> Option<Instant> {
        self.poll.next()
    }

    /// Records a member list, and returns whether it has changed.
    pub(super) fn update_members(&mut self, members: &[String]) -> bool {
        let mut members = members.to_vec();
        members.sort();
        std::mem::replace(&mut self.members, members) != self.members
    }

    pub(super) fn reaches(&self, broker: &str) -> bool {
        !self.unreachable.contains(broker)
    }

    /// Records whether a request reached its broker, and returns whether that has changed.
    pub(super) fn set_reachable(&mut self, broker: &'static str, is_reachable: bool) -> bool {
        if is_reachable { self.unreachable.remove(broker) } else { self.unreachable.insert(broker) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_successful_poll_measures_the_round_trip() {
        let start = Instant::now();
        let at = |millis| start + Duration::from_millis(millis);
        let mut proxy = Proxy::new(start);
        assert!(proxy.start_poll(at(500)) && !proxy.start_poll(at(1_100)));
        proxy.end_poll(true, at(1_200));
        assert_eq!(proxy.round_trip(), Some(Duration::from_millis(700)));
        assert!(proxy.start_poll(at(1_200)));
        proxy.end_poll(false, at(1_201));
        assert_eq!(proxy.round_trip(), None);
    }
}
