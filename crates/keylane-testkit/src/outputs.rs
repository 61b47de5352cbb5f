//! Outputs in memory, to test a listener that returns them without a broker.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use keylane_source::{
    Commit, FetchLimits, Message, MessageTracer, Output, Position, QueueId, QueueLocks, SeekTo,
    Source, SourceError, SourceEvent, SourceStatus, SourceWaker, Transactions,
};
use parking_lot::Mutex;

/// The maximum size of an output in bytes, equal to a Kafka source's default.
const OUTPUT_MAX: usize = 1_000_000;

/// Stores outputs when the commit that carries them succeeds. Clones share the outputs.
#[derive(Debug, Clone, Default)]
pub struct MemoryOutputs(Arc<Mutex<Vec<Output>>>);

impl MemoryOutputs {
    /// Creates an empty store.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds transactions to a source that has none, such as a [script](crate::script).
    pub fn on<S: Source>(&self, source: S) -> impl Source + use<S> {
        Transactional { source, stored: self.clone(), pending: HashMap::new() }
    }

    /// Returns the committed outputs, in the order of their commits.
    pub fn outputs(&self) -> Vec<Output> {
        self.0.lock().clone()
    }
}

struct Transactional<S> {
    source: S,
    stored: MemoryOutputs,
    /// The outputs of the commits in flight, by queue and tag.
    pending: HashMap<(QueueId, u64), Vec<Output>>,
}

impl<S> Transactional<S> {
    fn settle(&mut self, events: &[SourceEvent]) {
        for event in events {
            if let SourceEvent::CommitResult { commit, result } = event
                && let Some(outputs) = self.pending.remove(&(commit.queue, commit.tag.0))
                && result.is_ok()
            {
                self.stored.0.lock().extend(outputs);
            }
        }
    }
}

impl<S: Source> Transactions for Transactional<S> {
    fn output_max(&self) -> usize {
        OUTPUT_MAX
    }

    fn commit(&mut self, commit: Commit, outputs: Vec<Output>) {
        self.pending.insert((commit.queue, commit.tag.0), outputs);
        self.source.commit(commit);
    }
}

#[deny(clippy::missing_trait_methods, reason = "a default would hide the source's own method")]
impl<S: Source> Source for Transactional<S> {
    fn poll(
        &mut self,
        limits: FetchLimits,
        wait: Duration,
        events: &mut Vec<SourceEvent>,
    ) -> Result<(), SourceError> {
        let before = events.len();
        let polled = self.source.poll(limits, wait, events);
        self.settle(&events[before..]);
        polled
    }

    fn seek(&mut self, queue: QueueId, to: SeekTo) {
        self.source.seek(queue, to);
    }

    fn pause(&mut self, queue: QueueId) {
        self.source.pause(queue);
    }

    fn resume(&mut self, queue: QueueId) {
        self.source.resume(queue);
    }

    fn commit(&mut self, commit: Commit) {
        self.source.commit(commit);
    }

    fn look_up_committed(&mut self, queue: QueueId) {
        self.source.look_up_committed(queue);
    }

    fn settle_start(&mut self, queue: QueueId, start: SeekTo) {
        self.source.settle_start(queue, start);
    }

    fn default_start(&self) -> SeekTo {
        self.source.default_start()
    }

    fn default_order(&self) -> Option<Arc<dyn keylane_source::DefaultOrder>> {
        self.source.default_order()
    }

    fn confirm_end(&mut self) -> Result<bool, SourceError> {
        self.source.confirm_end()
    }

    fn status(&self) -> SourceStatus {
        self.source.status()
    }

    fn revoke_time(&mut self, wanted: Duration) -> Duration {
        self.source.revoke_time(wanted)
    }

    fn revoke_time_max(&self) -> Option<(Duration, &'static str)> {
        self.source.revoke_time_max()
    }

    fn release(&mut self, queue: QueueId) {
        self.source.release(queue);
    }

    fn waker(&self) -> SourceWaker {
        self.source.waker()
    }

    fn recycle(&mut self, emptied: Vec<Message>) {
        self.source.recycle(emptied);
    }

    fn metadata_max(&self) -> usize {
        self.source.metadata_max()
    }

    fn final_metadata_max(&self) -> usize {
        self.source.final_metadata_max()
    }

    fn advice(&self, symptom: keylane_source::advice::Symptom) -> Option<&'static str> {
        self.source.advice(symptom)
    }

    fn metadata_option(&self) -> Option<&'static str> {
        self.source.metadata_option()
    }

    fn due_position(&self, queue: QueueId) -> Option<Position> {
        self.source.due_position(queue)
    }

    fn begin_position(&self, queue: QueueId) -> Option<Position> {
        self.source.begin_position(queue)
    }

    fn traffic(&self) -> keylane_source::Traffic {
        self.source.traffic()
    }

    fn end_position(&self, queue: QueueId) -> Option<Position> {
        self.source.end_position(queue)
    }

    fn locks(&mut self) -> Option<&mut dyn QueueLocks> {
        self.source.locks()
    }

    fn tracer(&self) -> Option<Arc<dyn MessageTracer>> {
        self.source.tracer()
    }

    fn transactions(&mut self) -> Option<&mut dyn Transactions> {
        Some(self)
    }

    fn close(
        &mut self,
        timeout: Duration,
        events: &mut Vec<SourceEvent>,
    ) -> Result<(), SourceError> {
        let before = events.len();
        let closed = self.source.close(timeout, events);
        self.settle(&events[before..]);
        closed
    }
}
