//! Remembers how long a queue's unfinished messages had been failing when their epochs ended.
//!
//! It also remembers which batches of an orderly listener were being split.
//!
//! All epochs of a queue share one history for the lifetime of the consumer, so that frequent
//! rebalances cannot keep a message from reaching `give_up_after`. No other lock is taken while the
//! history's lock is held.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use keylane_source::{Message, Offset, Position};

use super::failure::Candidacy;
use crate::sync::Mutex;

/// The failures of one message in earlier epochs.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PastFailure {
    /// How long the message had been failing. This counts towards `give_up_after`.
    pub(crate) age: Option<Duration>,
    /// When the message first failed. A later success shows that the message is at fault.
    pub(crate) first_failure: Option<Instant>,
    /// When the message's epoch ended.
    pub(crate) ended_at: Instant,
    /// How many times the consumer's circuit breaker had opened when the epoch ended.
    pub(crate) openings: u64,
    /// Whether the message had failed while the downstream service was working.
    pub(crate) is_suspect: bool,
    /// Whether the message had failed during an outage of its topic.
    pub(crate) is_topic_down: bool,
    pub(crate) candidacy: Candidacy,
}

#[derive(Debug, Default)]
pub(crate) struct FailureHistory(Mutex<Records>);

#[derive(Debug, Default)]
struct Records {
    /// The failures by offset, each with its message's timestamp. The timestamp detects a topic
    /// that was recreated while another member owned the queue.
    failures: BTreeMap<Offset, (Option<i64>, PastFailure)>,
    /// The position that each epoch had reached, and when it ended. Both are in ascending order.
    reached: Vec<(Position, Instant)>,
    /// The first unfinished message of each orderly batch that was being split.
    split: BTreeSet<Offset>,
}

impl FailureHistory {
    pub(crate) fn save(&self, message: &Message, failure: PastFailure) {
        self.0.lock().failures.insert(message.offset(), (message.timestamp_ms(), failure));
    }

    /// Removes and returns the message's record. From then on, the message's tag tracks the age.
    pub(crate) fn take(&self, message: &Message) -> Option<PastFailure> {
        let (timestamp, failure) = self.0.lock().failures.remove(&message.offset())?;
        (timestamp == message.timestamp_ms()).then_some(failure)
    }

    pub(crate) fn save_split(&self, first: &Message) {
        self.0.lock().split.insert(first.offset());
    }

    /// Returns whether an earlier epoch ended while it was splitting a batch with one of these
    /// messages.
    pub(crate) fn was_split(&self, batch: &[Message]) -> bool {
        let split = &self.0.lock().split;
        batch.iter().any(|message| split.contains(&message.offset()))
    }

    /// Records the end of an epoch that has admitted the messages below `position`.
    pub(crate) fn record_end(&self, position: Position, now: Instant) {
        let reached = &mut self.0.lock().reached;
        if reached.last().is_none_or(|(last, _)| *last < position) {
            reached.push((position, now));
        }
    }

    /// Returns the end time of the first epoch that admitted the message at `offset`.
    pub(crate) fn fetched_by(&self, offset: Offset) -> Option<Instant> {
        let reached = &self.0.lock().reached;
        let index = reached.partition_point(|(end, _)| *end <= Position::from(offset));
        reached.get(index).map(|(_, at)| *at)
    }

    /// Drops the records of the messages below `start`, which are finished.
    pub(crate) fn forget_below(&self, start: Position) {
        let Records { failures, reached, split } = &mut *self.0.lock();
        failures.retain(|offset, _| Position::from(*offset) >= start);
        split.retain(|offset| Position::from(*offset) >= start);
        reached.retain(|(end, _)| *end > start);
    }
}
