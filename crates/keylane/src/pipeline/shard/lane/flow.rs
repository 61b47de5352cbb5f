//! Applies flow control to a shard's lanes: breaker probes, refunded attempts and rate limit
//! changes.

use std::time::{Duration, Instant};

use super::{Lane, LaneState, Lanes, Reason, Wait, Watch};
use crate::pipeline::shard::held::Held;
use crate::pipeline::shard::retry::Random;
use crate::pipeline::shared::chunk::Tag;
use crate::pipeline::shared::failure::LastResult;
use crate::pipeline::shared::tenant::{Tenant, TenantId};

/// After the rate limit per key has changed, throttled lanes try again within this many
/// milliseconds.
const UNTHROTTLE_MS: usize = 200;

/// Which ready key an open breaker uses to probe the service. The choices rotate, so that a series
/// of poison messages cannot hide that the service is healthy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::pipeline::shard) enum Probe {
    /// The newest key whose message has not failed.
    Newest,
    /// A random key whose message has not failed.
    Random,
    /// The key that has waited longest.
    Oldest,
}

impl Probe {
    pub(in crate::pipeline::shard) fn next(self) -> Self {
        match self {
            Self::Newest => Self::Random,
            Self::Random => Self::Oldest,
            Self::Oldest => Self::Newest,
        }
    }
}

impl Lane {
    /// Returns whether the lane's first message waits for the dead-letter budget. While the breaker
    /// is open, a rejected message has no timer, and waits for a probe instead. So does a malformed
    /// one whose turn has come.
    pub(in crate::pipeline::shard) fn is_over_budget(&self) -> bool {
        match self.reason() {
            Some(Reason::Watching(watch)) => !matches!(watch, Watch::RetryAfter { .. }),
            Some(reason) => matches!(reason, Reason::OverBudget),
            None => {
                let Some(head) = &self.head else { return false };
                let failure = head.tag.failure();
                let is_invalid = failure.last_result() == LastResult::Rejected
                    || failure.malformed_since().is_some();
                matches!(self.state, LaneState::Ready) && is_invalid
            }
        }
    }
}

impl Lanes {
    /// Moves the lane for the next probe to the front of the ready queue.
    pub(in crate::pipeline::shard) fn choose_probe(&mut self, probe: Probe, random: &mut Random) {
        let end = match probe {
            Probe::Newest => self.ready.len(),
            Probe::Random => self.ready.len() - random.below(self.ready.len()),
            Probe::Oldest => return,
        };
        let mut new = self.ready.range(..end).enumerate().rev().filter_map(|(index, &at)| {
            let first = self.get(at).filter(|_| self.is_callable(at))?.first()?;
            first.tag.last_error().is_none().then(|| (at.epoch, first.message.offset(), index))
        });
        let Some(last) = new.next() else { return };
        // The ready queue is not in order of arrival, because failed batches reorder it. So use
        // offsets to find the newest message of a partition.
        let (.., index) = match probe {
            Probe::Newest => new.filter(|(epoch, ..)| *epoch == last.0).fold(last, Ord::max),
            _ => last,
        };
        if let Some(at) = self.ready.remove(index) {
            self.ready.push_front(at);
        }
    }

    /// Resets the attempt counts and ends the backoffs after the breaker has opened, so that all
    /// keys resume together.
    pub(in crate::pipeline::shard) fn refund(&mut self) {
        for (_, lane) in &mut self.lanes {
            if !lane.has_letter() {
                lane.head.iter_mut().for_each(|head| head.refund());
            }
            let failed = lane
                .rest
                .iter_mut()
                .take_while(|held| held.batching.is_part() || held.tag.failed_attempts() > 0);
            failed.for_each(Held::refund);
        }
        self.wake_early(|lane| {
            matches!(lane.reason(), Some(Reason::Backoff))
                && lane.head.as_ref().is_some_and(|head| head.tag.failure().resumes_with_breaker())
        });
    }

    /// Ends the delays that the service has asked for, of one tenant or of all.
    pub(in crate::pipeline::shard) fn release_throttled(&mut self, tenant: Option<TenantId>) {
        let is_released = |tag: &Tag| {
            tag.failure().is_throttled()
                && (tenant.is_none() || tag.tenant().map(Tenant::id) == tenant)
        };
        self.wake_early(|lane| {
            matches!(lane.reason(), Some(Reason::Postponed))
                && lane.head.as_ref().is_some_and(|head| is_released(&head.tag))
        });
    }

    pub(in crate::pipeline::shard) fn wake_over_budget(&mut self) {
        self.wake_early(Lane::is_over_budget);
    }

    /// Lets the throttled lanes request a token again soon. The delays are random so that the
    /// shards take turns. Without ordering, every shard may have messages of the same key.
    pub(in crate::pipeline::shard) fn unthrottle(&mut self, now: Instant, random: &mut Random) {
        for ((mut due, number), at) in std::mem::take(&mut self.timers) {
            if let LaneState::Blocked(Wait::Timer { at: until, reason: Reason::Throttled(_) }) =
                &mut self.lanes[at.slot].state
            {
                due = due.min(now + Duration::from_millis(random.below(UNTHROTTLE_MS) as u64));
                *until = due;
            }
            self.timers.insert((due, number), at);
        }
    }

    pub(in crate::pipeline::shard) fn has_throttled(&self) -> bool {
        let mut waiting = self.timers.values().filter_map(|&at| self.get(at));
        waiting.any(Lane::is_throttled_or_isolated)
    }

    fn wake_early(&mut self, mut is_woken: impl FnMut(&Lane) -> bool) {
        for (due, at) in std::mem::take(&mut self.timers) {
            if self.get(at).is_some_and(&mut is_woken) {
                self.make_ready(at);
            } else {
                self.timers.insert(due, at);
            }
        }
    }
}
