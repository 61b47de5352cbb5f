//! Admits each *barrier* message alone: after all earlier messages of its queue are finished, and
//! before any later message. A state machine without a clock or I/O.

use std::panic::{AssertUnwindSafe, catch_unwind};

use keylane_source::Message;

use self::changes::LaneChanges;
use crate::config::{Config, IsBarrier};
use crate::observer::HeldBy;
use crate::pipeline::shared::user_code::panic_text;

mod changes;

/// Tracks the next barrier message of one epoch.
#[derive(Debug, Default)]
pub(super) struct Barriers {
    /// The offset below which messages have been tested with the barrier predicate.
    checked_to: u64,
    next: Option<Barrier>,
    /// Whether a barrier from an earlier epoch may still be running.
    follows_barrier: bool,
    pub(super) changes: LaneChanges,
}

#[derive(Debug, Clone, Copy)]
struct Barrier {
    offset: u64,
    /// Whether all earlier messages are finished, so that the barrier may be admitted.
    is_due: bool,
}

impl Barriers {
    pub(super) fn new(follows_barrier: bool) -> Self {
        Self { follows_barrier, ..Self::default() }
    }

    /// Returns whether a barrier may be in flight.
    pub(super) fn may_run(&self) -> bool {
        self.follows_barrier || self.next.is_some_and(|barrier| barrier.is_due)
    }

    /// Returns the offset below which messages of the backlog may be admitted. `is_idle` returns
    /// whether the queue has nothing in flight, and `is_drained` whether the listener has handled it.
    pub(super) fn limit(
        &mut self,
        backlog: &[Message],
        config: &Config,
        is_idle: impl Fn() -> bool,
        is_drained: impl FnOnce() -> bool,
    ) -> u64 {
        let until = match &config.barrier {
            Some(is_barrier) => self.limit_of_barriers(backlog, is_barrier, is_idle),
            None => u64::MAX,
        };
        until.min(self.changes.limit(backlog, config, is_drained))
    }

    fn limit_of_barriers(
        &mut self,
        backlog: &[Message],
        is_barrier: &IsBarrier,
        is_idle: impl Fn() -> bool,
    ) -> u64 {
        let Some(first) = backlog.first().map(|first| first.offset().get()) else { return 0 };
        if self.follows_barrier && !is_idle() {
            return 0;
        }
        self.follows_barrier = false;
        self.next.take_if(|barrier| first > barrier.offset && is_idle());
        if self.next.is_none() {
            self.next = self.find(backlog, is_barrier);
        }
        let Some(barrier) = &mut self.next else { return u64::MAX };
        barrier.is_due = barrier.is_due || (first == barrier.offset && is_idle());
        barrier.offset + u64::from(barrier.is_due)
    }

    /// Returns the barrier or change of lanes that `first`, the message at the front of the backlog,
    /// waits for.
    pub(super) fn holding(&self, first: &Message) -> Option<HeldBy> {
        let is_reached = |it: Barrier| first.offset().get() >= it.offset + u64::from(it.is_due);
        if self.follows_barrier || self.next.is_some_and(is_reached) {
            return Some(HeldBy::Barrier);
        }
        self.changes.holds(first).then_some(HeldBy::ShardingChange)
    }

    fn find(&mut self, backlog: &[Message], is_barrier: &IsBarrier) -> Option<Barrier> {
        let checked = backlog.partition_point(|message| message.offset().get() < self.checked_to);
        for message in &backlog[checked..] {
            let offset = message.offset().get();
            self.checked_to = offset + 1;
            // If the predicate panics, treat the message as a barrier: running it alone is always
            // safe.
            let verdict =
                catch_unwind(AssertUnwindSafe(|| is_barrier(message))).map_err(panic_text);
            if verdict.unwrap_or(true) {
                return Some(Barrier { offset, is_due: false });
            }
        }
        None
    }
}
