//! Wakes a lane that waits at a turnstile.

use std::time::Instant;

use super::{Lane, Lanes, Reason};

impl Lane {
    /// Returns whether it may be throttled by crash isolation instead of a rate limit.
    pub(super) fn is_at_turnstile(&self) -> bool {
        self.first().is_some_and(|head| !head.epoch.turnstile.is_open(head.message.offset()))
    }
}

impl Lanes {
    /// Makes the lane ready that is throttled until then, with this message as its head.
    pub(in crate::pipeline::shard) fn wake_throttled(
        &mut self,
        epoch: u64,
        offset: u64,
        until: Instant,
    ) {
        let is_it = |lane: &Lane| {
            matches!(lane.reason(), Some(Reason::Throttled(_)))
                && lane.first().is_some_and(|head| head.message.offset().get() == offset)
        };
        let mut timers = self.timers.range((until, 0)..=(until, u64::MAX));
        let found = timers.find(|(_, at)| at.epoch == epoch && self.get(**at).is_some_and(is_it));
        if let Some((&timer, &at)) = found {
            self.timers.remove(&timer);
            self.make_ready(at);
        }
    }
}
