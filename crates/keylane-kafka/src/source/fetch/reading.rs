//! Moves messages from librdkafka's queue into the backlogs, and from the backlogs to the engine.

use std::time::Instant;

use keylane_source::{EndOffset, Fetch, FetchLimits, Position, ResetCause, SourceEvent};

use crate::native::Tail;
use crate::source::KafkaSource;

impl KafkaSource {
    pub(crate) fn deliver_messages(&mut self, limits: FetchLimits, events: &mut Vec<SourceEvent>) {
        let client = &self.client;
        let mut given = Vec::new();
        self.queues.deliver(limits, |queue, portion| {
            // Use the higher end: prefetched messages can be older than the last lookup, and a
            // failed fetch erases librdkafka's end offset.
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
        }
    }

    /// Plans the next fetches and collects newly arrived messages. This happens only once all
    /// earlier messages have been read.
    pub(crate) fn plan_fetches(&mut self, now: Instant) {
        if self.fetching.has_unread() {
            return;
        }
        // librdkafka fetches nothing during a revoke, so every planned fetch would time out.
        if self.revoke.is_some() || self.closed {
            self.fetching.suspend();
        } else {
            let plan = self.fetching.plan(&mut self.queues, &self.client, &self.leaders, now);
            if !plan.lookups.is_empty() {
                self.request_ends(plan.lookups);
            }
            for queue in plan.truncated {
                self.refetch(queue);
                self.signal.activity();
            }
        }
        self.fetching.collect();
    }

    pub(crate) fn read(&mut self, limits: FetchLimits, now: Instant) {
        let mut runs = std::mem::take(&mut self.runs);
        self.reader.read(limits.messages, &mut runs);
        // Run another round, because librdkafka raises no signal for messages that are already
        // queued.
        self.signal.activity();
        for run in runs.drain(..) {
            let (end, fetch_error) = match run.tail {
                None => (None, None),
                Some(Tail::End(end)) => (Some(end), None),
                Some(Tail::Error(fetch_error)) => (None, Some(fetch_error)),
            };
            let fetching = self.queues.get_mut(run.queue).filter(|state| state.is_fetching());
            let diverges_at = fetching.and_then(|state| {
                if let Some(end) = end.and_then(Position::from_i64) {
                    state.history.on_end_reached(end);
                }
                let last = run.messages.last()?.offset();
                state.leader_epochs.record(last.next(), run.leader_epoch);
                state.history.on_messages(run.messages[0].offset(), last, run.leader_epoch)
            });
            if let Some(to) = diverges_at {
                self.report_reset(run.queue, ResetCause::Truncated { to });
            }
            self.queues.read(run.queue, run.messages, end);
            self.check_end(run.queue);
            if let Some(fetch_error) = fetch_error {
                self.on_partition_error(run.queue, &fetch_error);
            }
        }
        self.runs = runs;
        self.fetching.compress(&mut self.queues, now);
    }
}
