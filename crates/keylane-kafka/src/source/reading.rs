//! Moves messages from the shared queue into the backlogs, and from those to the engine.

use std::time::Instant;

use keylane_source::{EndOffset, Fetch, FetchLimits, Position, QueueId, SourceEvent};

use super::KafkaSource;
use super::queues::{Portion, Room};
use crate::native::{Run, Tail};

impl KafkaSource {
    pub(super) fn give_out(&mut self, limits: FetchLimits, events: &mut Vec<SourceEvent>) {
        let mut given = Vec::new();
        self.queues.give(limits, |queue, portion| given.push((queue, portion)));
        for (queue, Portion { messages, position, end }) in given {
            // Prefetched messages can be older than the last lookup. A failed fetch erases the end.
            let high = self.high_watermark(queue);
            let end = high.max(end).map_or(EndOffset::Unknown, EndOffset::At);
            events.push(SourceEvent::Fetched(Fetch { queue, messages, position, end }));
            self.queues.get_mut(queue).into_iter().for_each(|it| it.high = high.or(it.high));
            self.report_gap_if_drained(queue);
        }
    }

    /// The end of a partition as its last fetch reported it, on either client.
    pub(super) fn high_watermark(&self, queue: QueueId) -> Option<Position> {
        match self.queues.get(queue) {
            Some(state) if state.takes_turns() => state.high,
            _ => self.client.end_of(queue).and_then(Position::from_i64),
        }
    }

    pub(super) fn read_if_wanted(&mut self, limits: FetchLimits, now: Instant) {
        let is_backed_up = match self.queues.may_read(self.options.prefetch) {
            Room::NotWanted => false,
            Room::Free => {
                self.read_shared(limits.messages);
                !self.reader.take_drained()
            }
            Room::Full => true,
        };
        let since = &mut self.queues.catch_up.backed_up_since;
        *since = is_backed_up.then(|| since.unwrap_or(now));
    }

    /// Reads up to `max` messages from the shared queue, and returns their number.
    pub(super) fn read_shared(&mut self, max: usize) -> usize {
        let mut runs = std::mem::take(&mut self.runs);
        self.reader.read(max, &mut runs);
        if !runs.is_empty() {
            // There may be more, of which no flag will be raised: not to be slept on, also where
            // nothing of this is given out.
            self.signal.activity();
        }
        let count = runs.iter().map(|run| run.messages.len()).sum();
        for run in runs.drain(..) {
            match self.queues.get_mut(run.queue).filter(|state| state.takes_turns()) {
                // It is paused here, but librdkafka still validates its old position.
                Some(state) => state.broken |= run.has_stopped_fetcher(),
                None => self.take_run(run),
            }
        }
        self.runs = runs;
        count
    }

    pub(super) fn take_run(&mut self, run: Run) {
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
}
