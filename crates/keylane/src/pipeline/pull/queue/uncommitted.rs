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

use super::Reading;
use crate::health::ProblemKind;
use crate::observer::{Event, LONG_HOLD};
use crate::pipeline::pull::context::StepContext;
use crate::pipeline::pull::finding::{Finding, Subject};
use crate::report::{HoldingState, ShownKey};

/// Tracks a watermark that is not advancing.
#[derive(Debug)]
pub(super) struct Uncommitted {
    offset: Offset,
    since: Instant,
    /// The key of the message at the watermark. `None` unless it is overdue for a `Commit`.
    key: Option<ShownKey>,
}

impl Reading {
    pub(in crate::pipeline) fn watch_uncommitted(&mut self, cx: &StepContext<'_>) {
        let Self { tracker: Some(tracker), epoch, uncommitted, .. } = self else { return };
        let Some(first) = tracker.first_unfinished().filter(|_| epoch.is_open()) else {
            *uncommitted = None;
            return;
        };
        let offset = first.offset;
        let after = cx.config.stall_after;
        uncommitted.take_if(|watched| watched.offset != offset);
        let watched = uncommitted.get_or_insert(Uncommitted { offset, since: cx.now, key: None });
        let lasting = cx.now.saturating_duration_since(watched.since);
        let is_overtaken = || !tracker.finished_runs(offset.get(), 1, 0).is_empty();
        let never_commits = cx.counters.finished == 0 && lasting >= after;
        let is_overdue = lasting >= after.min(LONG_HOLD) && (never_commits || is_overtaken());
        if !is_overdue || cx.shards.kept(epoch.number) == 0 {
            watched.key = None;
        } else if watched.key.is_none() {
            let shard = cx.order.shard_of(epoch.slot, first.outbox);
            let found = cx.shards.find(shard, epoch.number, offset).map(|(_, found)| found);
            let found = found.filter(|found| found.state == HoldingState::Uncommitted);
            watched.key = found.map(|found| found.routing_key);
        }
    }

    pub(super) fn uncommitted_finding(&self, now: Instant) -> Option<Finding> {
        let Uncommitted { offset, since, key } = self.uncommitted.as_ref()?;
        let queue = self.epoch.queue;
        let lasting = now.saturating_duration_since(*since);
        let event = Event::Uncommitted { queue, offset: *offset, key: key.clone()?, lasting };
        let subject = Subject::Uncommitted(queue, *offset);
        Some(Finding::new(subject, ProblemKind::Standstill, Some(queue), event))
    }
}
