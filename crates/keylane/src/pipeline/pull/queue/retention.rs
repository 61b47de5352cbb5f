//! Watches a queue's oldest unfinished message: its age, and its distance from the start of the
//! queue.
//!
//! A blocked message is safe only while the broker has it. After retention has deleted the message,
//! a restart or a rebalance loses that message and the unfinished messages behind it.

use std::time::{Duration, Instant};

use keylane_source::{Message, Offset, Position, QueueId};

use super::Reading;
use super::end::QueueEnd;
use crate::pipeline::pull::context::StepContext;

/// A message that is unfinished for this long is looked up in its shard, to get its timestamp.
const LOOK_UP_AFTER: Duration = Duration::from_secs(1);

/// An unfinished message counts as blocked after this time, unless `stall_after` is shorter.
const BLOCKED_AFTER: Duration = Duration::from_secs(10);

/// A blocked message can be at risk of deletion if it is in the oldest 1/n of the queue, where n is
/// this value.
const AT_RISK_DIVISOR: u64 = 4;

/// A blocked message that is younger than this counts as at risk only if the queue's start offset
/// is seen to advance. Being near the start is not enough, because in a queue that retention has
/// emptied, even a new message is the oldest. This value is shorter than usual retention times.
const AT_RISK_AGE: Duration = Duration::from_secs(3_600);

/// Tracks the age of an epoch's oldest unfinished message, and whether retention threatens it.
#[derive(Debug, Default)]
pub(super) struct Oldest {
    /// The timestamp of the last fetch's first message. It approximates the age while no message is
    /// stuck.
    fetched_ms: Option<i64>,
    /// The message that was last looked up, and its timestamp.
    found: Option<(Offset, Option<i64>)>,
    /// The queue's start offset when the message became blocked.
    first_begin: Option<Position>,
    risk: Option<Risk>,
}

#[derive(Debug, Clone, Copy)]
struct Risk {
    offset: Offset,
    begin: Position,
}

impl Oldest {
    pub(super) fn note_fetch(&mut self, messages: &[Message]) {
        self.fetched_ms = messages.first().map_or(self.fetched_ms, Message::timestamp_ms);
    }

    /// Returns the age of the oldest unfinished message. `first` is its offset, if it is in flight.
    pub(super) fn age(&self, first: Option<Offset>, unix: Duration) -> Option<Duration> {
        let timestamp_ms = match self.found {
            Some((offset, timestamp_ms)) if Some(offset) == first => timestamp_ms?,
            _ => self.fetched_ms?,
        };
        Some(unix.saturating_sub(Duration::from_millis(u64::try_from(timestamp_ms).ok()?)))
    }

    /// Decides whether retention threatens a blocked message, in a queue that holds `begin..end`.
    fn assess(&mut self, offset: Offset, age: Duration, begin: Position, end: Position) {
        let has_moved = begin > *self.first_begin.get_or_insert(begin);
        let is_approaching = is_near_start(offset.get(), begin.get(), end.get())
            && (has_moved || age >= AT_RISK_AGE);
        let is_deleted = Position::from(offset) < begin;
        self.risk = (is_deleted || is_approaching).then_some(Risk { offset, begin });
    }

    fn clear_risk(&mut self) {
        (self.first_begin, self.risk) = (None, None);
    }

    pub(super) fn problem(&self, queue: QueueId) -> Option<String> {
        let Risk { offset, begin } = self.risk?;
        Some(if Position::from(offset) < begin {
            format!(
                "{queue}: retention has deleted offset {offset}, which is unfinished (the queue \
                 starts at {begin}); finish or dead-letter it before a restart or rebalance loses it"
            )
        } else {
            format!(
                "{queue}: retention is approaching offset {offset}, which is unfinished (the queue \
                 starts at {begin}); finish or dead-letter it, or extend the topic's retention"
            )
        })
    }
}

/// Returns whether `offset` is in the oldest part of the queue. A queue that starts at zero has
/// never been trimmed, so it does not count.
fn is_near_start(offset: u64, begin: u64, end: u64) -> bool {
    begin > 0 && offset <= begin + end.saturating_sub(begin) / AT_RISK_DIVISOR
}

impl Reading {
    /// Updates what is known about the oldest unfinished message. To be called about once a second.
    pub(in crate::pipeline) fn watch_oldest(
        &mut self,
        paused_at: Option<Instant>,
        end: &QueueEnd,
        cx: &StepContext<'_>,
    ) {
        let blocked_after = BLOCKED_AFTER.min(cx.config.stall_after);
        let paused_for = paused_at.map(|at| cx.now.saturating_duration_since(at));
        let first = self.first_unfinished();
        let (offset, waited) = match (&first, self.backlog.as_slice().first()) {
            (Some(first), _) => (
                first.message.offset,
                cx.now.saturating_duration_since(first.message.registered_at),
            ),
            (None, Some(message)) => (message.offset(), paused_for.unwrap_or_default()),
            (None, None) => return self.oldest.clear_risk(),
        };
        let oldest = &mut self.oldest;
        let is_known = oldest.found.is_some_and(|(known, _)| known == offset);
        if let Some(first) = first.filter(|_| !is_known && waited >= LOOK_UP_AFTER) {
            let shard = cx.order.shard_of(self.epoch.slot, first.message.outbox);
            let found = cx.shards.find(shard, first.epoch, offset);
            oldest.found = found.map(|(_, found)| (offset, found.timestamp_ms));
        }
        if waited < blocked_after {
            oldest.clear_risk();
        } else if let Some((begin, end)) =
            cx.source.queue_info(self.epoch.queue).begin.zip(end.latest())
        {
            let age = oldest.age(Some(offset), cx.shared.clock.unix()).unwrap_or_default();
            oldest.assess(offset, age.max(waited), begin, end);
        } else {
            oldest.risk = None;
        }
    }
}
