//! Finds the *remainder* of a backlog: bad messages that have outlasted its successes.
//!
//! A key with bad messages is slower than the others, so most successes of a backlog can come while
//! the dead-letter budget is still full. If no traffic follows, nothing
//! refills it. A remainder may therefore use the successes that the budget has forgotten.
//!
//! A sudden fault must not spend them, so the consumer has to be stalled, and in addition:
//!
//! | in | the unfinished messages of a queue are a remainder if |
//! | --- | --- |
//! | a backfill | all queues are read to their end |
//! | any other consumer | all fetched messages are admitted, most of those above the watermarks are finished, the others wait only for tokens, and the queue has admitted nothing since its topic's last success |
//!
//! Outside a backfill, it may use only the successes since about the admission of the oldest
//! unfinished message.

use keylane_source::{Position, QueueId};

use super::SourceLoop;
use crate::pipeline::pull::queue::Queue;
use crate::pipeline::pull::tracker::Tracker;
use crate::pipeline::shared::epoch::Epoch;

/// The finished messages above the watermarks for each unfinished one. A fault that begins within a
/// backlog leaves fewer, because it stops all keys at about the same offset.
const FINISHED_PER_UNFINISHED: u64 = 2;

/// Notices that no message has finished between two periodic checks.
#[derive(Debug, Default)]
pub(super) struct RemainderWatch {
    finished: u64,
    /// How far each queue was admitted when successes last expired.
    admitted: Vec<(QueueId, Position)>,
}

impl RemainderWatch {
    /// Records the count of finished messages, and returns whether it is unchanged.
    fn record(&mut self, finished: u64) -> bool {
        std::mem::replace(&mut self.finished, finished) == finished
    }
}

impl SourceLoop {
    /// Checks a consumer that is no backfill for a remainder.
    pub(super) fn check_remainder(&mut self) {
        let is_stalled = self.remainder.record(self.counters.finished);
        let applies = self.config.flow.dead_letter_budget.is_some() && !self.config.stop_at_end;
        if !applies {
            return;
        }
        self.expire_successes();
        if !is_stalled || self.queues.have_backlogs() {
            return;
        }
        let has_remainder = |queue: &Queue| {
            let Some(reading) = queue.reading() else { return false };
            reading.tracker.as_ref().is_some_and(|tracker| self.outlasts(&reading.epoch, tracker))
        };
        // A stuck key keeps successes from expiring, however old they are.
        let only_awaits_tokens =
            || self.shards.iter().all(|cell| cell.shard.lock().only_awaits_tokens());
        if self.queues.iter().any(has_remainder)
            && only_awaits_tokens()
            && self.is_mostly_finished()
        {
            self.extend_remainders(|epoch, tracker| self.outlasts(epoch, tracker));
        }
    }

    /// Lets successes expire once the messages that were admitted among them are all finished.
    fn expire_successes(&mut self) {
        let mut admitted = Vec::new();
        for reading in self.queues.iter_mut().filter_map(Queue::reading_mut) {
            let Some(tracker) = &mut reading.tracker else { continue };
            let queue = reading.epoch.queue;
            let before = self.remainder.admitted.binary_search_by_key(&queue, |(queue, _)| *queue);
            let watermark = Position::from(tracker.watermark());
            if before.is_ok_and(|index| watermark < self.remainder.admitted[index].1) {
                return;
            }
            admitted.push((queue, tracker.position()));
        }
        admitted.sort_unstable();
        self.remainder.admitted = admitted;
        self.flow().expire_successes();
    }

    /// Returns whether invalid messages of the queue's topic wait for tokens, and the topic has
    /// worked since the queue's last message was admitted.
    fn outlasts(&self, epoch: &Epoch, tracker: &Tracker) -> bool {
        let Some(topic) = self.flow().topic_of_queue(epoch) else { return false };
        let [of_topic, _] = topic.waiters();
        of_topic.waiting() > 0
            && tracker.last_registered_at().is_some_and(|at| topic.has_worked_since(at))
    }

    fn is_mostly_finished(&mut self) -> bool {
        let mut span = 0;
        let mut unfinished = 0;
        for reading in self.queues.iter_mut().filter_map(Queue::reading_mut) {
            let Some(tracker) = &mut reading.tracker else { continue };
            tracker.watermark(); // Updates the span.
            span += tracker.span();
            unfinished += tracker.unfinished();
        }
        span >= (FINISHED_PER_UNFINISHED + 1) * unfinished
    }

    /// Makes the admitted messages of the selected queues a remainder, and ends their waits for the
    /// budget.
    pub(super) fn extend_remainders(&self, is_selected: impl Fn(&Epoch, &Tracker) -> bool) {
        let mut has_grown = false;
        for reading in self.queues.iter().filter_map(Queue::reading) {
            if let Some(tracker) = &reading.tracker
                && is_selected(&reading.epoch, tracker)
            {
                has_grown |= reading.epoch.extend_remainder(tracker.position());
            }
        }
        if !has_grown {
            return;
        }
        // A shard that is settling a call has either seen the remainder, or has requeued its message
        // by the time its mutex is taken here.
        for cell in self.shards.iter() {
            if cell.shard.lock().retry_over_budget(false) > 0 {
                cell.notify();
            }
        }
    }
}
