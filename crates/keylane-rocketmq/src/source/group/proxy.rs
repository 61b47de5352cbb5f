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
    /// The last member list, sorted.
    members: Vec<String>,
    /// The brokers that the proxy last failed to reach.
    unreachable: BTreeSet<&'static str>,
}

impl Proxy {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            poll: Timer::at(now + POLL_EVERY),
            members: Vec::new(),
            unreachable: BTreeSet::new(),
        }
    }

    /// Returns whether a poll is due, and counts it as sent.
    pub(super) fn start_poll(&mut self, now: Instant) -> bool {
        self.poll.take(now, POLL_EVERY)
    }

    pub(super) fn end_poll(&mut self) {
        self.poll.succeeded();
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
