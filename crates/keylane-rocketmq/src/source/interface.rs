//! Passes the engine's calls to the member, through the handover if there is a state topic.

use std::sync::Arc;
use std::time::{Duration, Instant};

use keylane_source::advice::Symptom;
use keylane_source::{
    Commit, DefaultOrder, FetchLimits, MessageTracer, OutputSink, Preparation, QueueId, QueueInfo,
    QueueLocks, SeekTo, Source, SourceError, SourceEvent, SourceInfo, SourceStatus, SourceWaker,
    Traffic, Transactions,
};

use super::handover::{FINAL_METADATA_MAX, Handover, METADATA_MAX};
use super::{Member, RocketMqSource};
use crate::trace::Trace;

impl Source for RocketMqSource {
    fn poll(
        &mut self,
        limits: FetchLimits,
        wait: Duration,
        events: &mut Vec<SourceEvent>,
    ) -> Result<(), SourceError> {
        if let (None, Some(topic)) = (&self.handover, &self.member.config.state_topic) {
            let Member { client, config, locks, fetcher, .. } = &*self.member;
            let witnesses = fetcher.witnesses.clone();
            let handover =
                Handover::start(client, config, topic, self.waker(), locks.holds(), witnesses)?;
            self.handover = Some(Box::new(handover));
        }
        let before = events.len();
        let result = match &mut self.handover {
            Some(handover) => handover.poll(&mut self.member, limits, wait, events),
            None => self.member.poll(limits, wait, events),
        };
        self.outputs.take_results(events);
        self.queue_keys.observe(&events[before..], self.order.as_deref());
        self.filters.observe(&events[before..], |queue| self.member.fetcher.first_offset(queue));
        self.report_impairments();
        result
    }

    fn seek(&mut self, queue: QueueId, to: SeekTo) {
        if let Some(handover) = &mut self.handover {
            handover.seek(queue, to);
        }
        self.filters.on_seek(queue, to);
        self.member.seek(queue, to);
    }

    fn pause(&mut self, queue: QueueId) {
        if let Some(queue) = self.member.queues.get_mut(&queue) {
            queue.pause(Instant::now());
        }
    }

    fn resume(&mut self, queue: QueueId) {
        if let Some(known) = self.member.queues.get_mut(&queue) {
            known.resume(Instant::now());
            self.member.schedule(queue);
        }
    }

    fn commit(&mut self, commit: Commit) {
        match &mut self.handover {
            Some(handover) => handover.commit(&self.member, commit),
            None => self.member.commit(commit),
        }
    }

    fn look_up_committed(&mut self, queue: QueueId) {
        if let Some(handover) = &mut self.handover {
            handover.expect_lookup(queue, self.member.locks.was_requested());
        }
        self.member.look_up_committed(queue);
    }

    fn prepare(&mut self, preparation: &Preparation) {
        self.problems.connect(&preparation.problems);
        if preparation.start == Some(SeekTo::Latest) {
            self.member.note_ends(preparation.timeout);
        }
    }

    fn settle_start(&mut self, queue: QueueId, start: SeekTo) {
        if let Some(handover) = &mut self.handover {
            handover.expect_lookup(queue, self.member.locks.was_requested());
        }
        self.member.settle_start(queue, start);
    }

    fn default_order(&self) -> Option<Arc<dyn DefaultOrder>> {
        Some(self.order.clone()?)
    }

    fn status(&self) -> SourceStatus {
        match self.member.status() {
            SourceStatus::Working if !self.impairments.is_empty() => SourceStatus::Impaired,
            status => status,
        }
    }

    fn advice(&self, symptom: Symptom) -> Option<&'static str> {
        // The engine asks for a key-related fix only if it orders messages by the source's keys.
        if matches!(symptom, Symptom::NoKeys) {
            self.queue_keys.mark_keys_used();
        }
        if matches!(symptom, Symptom::RefusedLock) && self.member.are_queues_kept() {
            return Some("while the state topic's broker is away, members keep their queues");
        }
        super::advice::advice(symptom)
    }

    fn confirm_end(&mut self) -> Result<bool, SourceError> {
        match self.member.group.missing_topic() {
            // A degraded member may be missing the queues of a broker that is down.
            None => Ok(self.member.worst_error().is_none()),
            Some(topic) => Err(SourceError::retryable(format!(
                "no name server knows topic {topic}: it does not exist, or its brokers are down"
            ))),
        }
    }

    fn release(&mut self, queue: QueueId) {
        if let Some(handover) = &mut self.handover {
            handover.release(queue);
        }
        self.filters.on_removed(queue);
        self.member.release(queue);
    }

    fn waker(&self) -> SourceWaker {
        self.member.source_waker()
    }

    fn locks(&mut self) -> Option<&mut dyn QueueLocks> {
        Some(self.member.locks.calls())
    }

    fn output_sink(&mut self) -> Option<&mut dyn OutputSink> {
        Some(&mut *self.outputs)
    }

    fn tracer(&self) -> Option<Arc<dyn MessageTracer>> {
        self.member.trace.as_ref().map(Trace::tracer)
    }

    fn close(
        &mut self,
        timeout: Duration,
        events: &mut Vec<SourceEvent>,
    ) -> Result<(), SourceError> {
        // End the outputs first, because the next owner may start once this member has left.
        let start = Instant::now();
        let outputs = self.outputs.close(super::after(start, timeout / 4));
        self.outputs.take_results(events);
        let timeout = timeout.saturating_sub(start.elapsed());
        let closed = match &mut self.handover {
            Some(handover) => handover.close(&mut self.member, timeout, events),
            None => self.member.close(timeout, events),
        };
        closed.and(outputs.map_err(SourceError::from))
    }

    fn info(&self) -> SourceInfo {
        let mut info = SourceInfo::default();
        // Without room for metadata, the engine drains a revoked queue to a single offset, and
        // reports the messages that will be redelivered.
        if self.member.config.state_topic.is_some()
            && self.handover.as_deref().is_none_or(Handover::is_storing)
        {
            info.metadata_max = METADATA_MAX;
            info.final_metadata_max = Some(FINAL_METADATA_MAX);
        }
        info.metadata_option = self.member.config.state_topic.is_none().then_some("state_topic");
        info
    }

    fn queue_info(&self, queue: QueueId) -> QueueInfo {
        let mut info = QueueInfo::default();
        info.begin = self.member.fetcher.first_offset(queue);
        info
    }

    fn revoke_time(&mut self, wanted: Duration) -> Duration {
        wanted
    }

    fn traffic(&self) -> Traffic {
        Traffic::default()
    }

    fn transactions(&mut self) -> Option<&mut dyn Transactions> {
        None
    }
}
