//! Moves messages from librdkafka's queue into the backlogs, and from those to the engine.

use std::time::Instant;

use keylane_source::{EndOffset, Fetch, FetchLimits, Position, QueueId, SourceEvent};

use super::queues::{Queue, Room};
use super::{BLOCKED_MAX, KafkaSource};
use crate::native::Tail;

impl KafkaSource {
    pub(super) fn give_out(&mut self, limits: FetchLimits, events: &mut Vec<SourceEvent>) {
        let client = &self.client;
        let mut given = Vec::new();
        self.queues.give(limits, |queue, portion| {
            // Prefetched messages can be older than the last lookup. A failed fetch erases the end.
            let high = client.end_of(queue).and_then(Position::from_i64);
            let end = high.max(portion.end);
            let end = end.map_or(EndOffset::Unknown, EndOffset::At);
            let (messages, position) = (portion.messages, portion.position);
            events.push(SourceEvent::Fetched(Fetch { queue, messages, position, end }));
            given.push((queue, high));
        });
        for (queue, high) in given {
            self.queues.get_mut(queue).into_iter().for_each(|it| it.high = high.or(it.high));
            self.report_gap_if_drained(queue);
            self.fetch_again(queue);
        }
    }

    pub(super) fn read_if_wanted(&mut self, limits: FetchLimits, now: Instant) {
        match self.queues.may_read(self.options.kept_max) {
            Room::NotWanted => self.blocked_since = None,
            Room::Free => {
                self.blocked_since = None;
                self.read(limits);
            }
            Room::Full => {
                let since = *self.blocked_since.get_or_insert(now);
                if now >= since + BLOCKED_MAX {
                    let parked = self.queues.make_room();
                    self.client.pause(&parked, true);
                    self.read(limits);
                }
            }
        }
    }

    fn read(&mut self, limits: FetchLimits) {
        let mut runs = std::mem::take(&mut self.runs);
        self.reader.read(limits.messages, &mut runs);
        if !runs.is_empty() {
            // There may be more, of which no flag will be raised: not to be slept on, also where
            // nothing of this is given out.
            self.signal.activity();
        }
        for run in runs.drain(..) {
            let (end, trouble) = match run.tail {
                None => (None, None),
                Some(Tail::End(end)) => (Some(end), None),
                Some(Tail::Trouble(trouble)) => (None, Some(trouble)),
            };
            let fetching = self.queues.get_mut(run.queue).filter(|state| state.is_fetching());
            if let (Some(state), Some(last)) = (fetching, run.messages.last()) {
                state.leader_epochs.record(last.offset().next(), run.leader_epoch);
            }
            self.queues.read(run.queue, run.messages, end);
            if let Some(trouble) = trouble {
                self.on_queue_trouble(run.queue, &trouble);
            }
        }
        self.runs = runs;
    }

    /// Lets librdkafka fetch a parked queue again, once its backlog is empty.
    pub(super) fn fetch_again(&mut self, queue: QueueId) {
        if self.queues.get(queue).is_some_and(Queue::is_hungry) {
            self.refetch(queue);
        }
    }
}
