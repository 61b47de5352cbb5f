//! Detects an orderly listener that has turned auto-commit off, and does not commit a key.
//!
//! An orderly listener handles one queue or one key at a time. With order per queue, returning
//! `Commit` for every tenth message also commits the nine before it. With order per key, `Commit`
//! applies only to that message's key, so the same program may never advance the queue's offset.
//!
//! A message that waits for the next periodic `Commit` is normal. It is reported only if later
//! messages were committed without it, or if the listener has never committed anything.

use std::time::Instant;

use keylane_source::Offset;

use super::{Queue, State};
use crate::health::{Problem, ProblemKind};
use crate::observer::{Event, LONG_HOLD};
use crate::pipeline::pull::condition::Condition;
use crate::pipeline::pull::context::StepContext;
use crate::report::HoldingState;

/// Tracks a watermark that is not advancing.
#[derive(Debug)]
pub(super) struct Uncommitted {
    offset: Offset,
    condition: Condition,
    /// The event to report. `None` unless the message at the watermark is waiting for a `Commit`.
    event: Option<Event>,
}

impl Queue {
    pub(in crate::pipeline) fn watch_uncommitted(&mut self, cx: &StepContext<'_>) {
        let State::Reading(reading) = &mut self.state else { return };
        let first = reading.tracker.as_ref().and_then(|tracker| tracker.first_unfinished());
        let Some(first) = first else {
            reading.uncommitted = None;
            return;
        };
        let (offset, after) = (first.offset, cx.config.stall_after);
        reading.uncommitted.take_if(|watched| watched.offset != offset);
        let condition = Condition::new(cx.now, after.min(LONG_HOLD));
        let watched =
            reading.uncommitted.get_or_insert(Uncommitted { offset, condition, event: None });
        let lasting = watched.condition.lasting(cx.now);
        let is_overtaken = || {
            let tracker = reading.tracker.as_ref();
            tracker.is_some_and(|tracker| !tracker.finished_runs(offset.get(), 1, 0).is_empty())
        };
        let never_commits = cx.counters.finished == 0 && lasting >= after;
        if lasting < after.min(LONG_HOLD) || !(never_commits || is_overtaken()) {
            watched.event = None;
            return;
        }
        let Some(lasting) = watched.condition.take_report(cx.now, after) else { return };
        let shard = cx.order.shard_of(self.slot, first.outbox);
        let found = cx.shards.find(shard, reading.epoch.number, offset).map(|(_, found)| found);
        watched.event =
            found.filter(|found| found.state == HoldingState::Uncommitted).map(|found| {
                Event::Uncommitted { queue: self.id, offset, key: found.routing_key, lasting }
            });
        if let Some(event) = &watched.event {
            cx.report(event.clone());
        }
    }

    pub(super) fn uncommitted_problem(&self, now: Instant) -> Option<Problem> {
        let Uncommitted { condition, event, .. } = self.reading()?.uncommitted.as_ref()?;
        let what = event.as_ref()?.to_string();
        Some(
            Problem::new(ProblemKind::Standstill, Some(self.id), what)
                .lasting(condition.lasting(now)),
        )
    }
}
