//! The source for the models, and the state that it shares with their listeners.

use std::collections::VecDeque;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use keylane_source::{
    Commit, Committed, DefaultOrder, EndOffset, Fetch, FetchLimits, Message, MessageTracer,
    OutputSink, Position, QueueId, QueueInfo, QueueLocks, SeekTo, Source, SourceError, SourceEvent,
    SourceInfo, SourceStatus, SourceWaker, Traffic, Transactions,
};
use loom::thread;

use super::counts::{offset, queue};
use crate::pipeline::shared::Shared;
use crate::sync::{AtomicBool, AtomicU64, Ordering};

/// The listener's progress, which the source checks commits and releases against.
#[derive(Default)]
pub(super) struct Work {
    /// The number of consecutive messages handled, from offset 0.
    pub(super) done: AtomicU64,
    pub(super) is_running: AtomicBool,
    /// Whether the queue has been released.
    pub(super) is_released: AtomicBool,
    /// Whether a call began when it must not, such as after the release.
    pub(super) is_late: AtomicBool,
    /// The last committed offset.
    pub(super) committed: AtomicU64,
}

/// A source with one queue, whose polls wait until they are woken and never time out.
pub(super) struct ModelSource {
    pub(super) produced: u64,
    /// Whether to request a stop once all messages are committed.
    pub(super) stops: bool,
    pub(super) work: Arc<Work>,
    pub(super) shared: Arc<OnceLock<Arc<Shared>>>,
    next: Option<u64>,
    is_paused: bool,
    events: VecDeque<SourceEvent>,
    woken: Arc<AtomicBool>,
}

impl ModelSource {
    pub(super) fn new(produced: u64, work: &Arc<Work>) -> Self {
        let assigned = SourceEvent::assigned(queue(), Committed::None);
        Self {
            produced,
            stops: true,
            work: Arc::clone(work),
            shared: Arc::default(),
            next: None,
            is_paused: false,
            events: VecDeque::from([assigned]),
            woken: Arc::new(AtomicBool::new(false)),
        }
    }

    fn fetch(&mut self, limits: FetchLimits, events: &mut Vec<SourceEvent>) -> bool {
        let Some(next) = self.next.filter(|next| *next < self.produced && !self.is_paused) else {
            return false;
        };
        let end = self.produced.min(next + limits.messages as u64);
        let messages = (next..end).map(|at| Message::new(queue(), offset(at))).collect();
        let position = Position::from(offset(end));
        let fetch = Fetch::new(queue(), messages, position, EndOffset::At(position));
        events.push(SourceEvent::Fetched(fetch));
        self.next = Some(end);
        true
    }

    /// Makes the next poll report a revocation of the queue.
    pub(super) fn revoke(&mut self) {
        self.events.push_back(SourceEvent::revoking(queue()));
    }

    fn end(&self) {
        if let Some(shared) = self.shared.get() {
            shared.request_stop("the model is at its end");
        }
    }
}

impl Source for ModelSource {
    fn prepare(&mut self, _: &keylane_source::Preparation) {}

    fn poll(
        &mut self,
        limits: FetchLimits,
        wait: Duration,
        events: &mut Vec<SourceEvent>,
    ) -> Result<(), SourceError> {
        loop {
            if !self.events.is_empty() {
                events.extend(self.events.drain(..));
                return Ok(());
            }
            if self.fetch(limits, events) || self.woken.swap(false, Ordering::SeqCst) {
                return Ok(());
            }
            if wait.is_zero() {
                return Ok(());
            }
            thread::yield_now();
        }
    }

    fn seek(&mut self, _queue: QueueId, to: SeekTo) {
        self.next = Some(match to {
            SeekTo::Position(position) => position.get(),
            _ => 0,
        });
    }

    fn pause(&mut self, _queue: QueueId) {
        self.is_paused = true;
    }

    fn resume(&mut self, _queue: QueueId) {
        self.is_paused = false;
    }

    fn commit(&mut self, commit: Commit) {
        let (watermark, done) = (commit.watermark.get(), self.work.done.load(Ordering::Relaxed));
        assert!(watermark <= done, "a commit at {watermark}, and {done} are done");
        self.work.committed.store(watermark, Ordering::Relaxed);
        if watermark == self.produced && self.stops {
            self.end();
        }
        self.events.push_back(SourceEvent::commit_result(commit, Ok(())));
    }

    fn look_up_committed(&mut self, _queue: QueueId) {}

    fn settle_start(&mut self, _queue: QueueId, _start: SeekTo) {}

    fn release(&mut self, _queue: QueueId) {
        assert!(!self.work.is_running.load(Ordering::SeqCst), "released under a call");
        self.work.is_released.store(true, Ordering::SeqCst);
    }

    fn waker(&self) -> SourceWaker {
        let woken = Arc::clone(&self.woken);
        SourceWaker::new(move || woken.store(true, Ordering::SeqCst))
    }

    fn close(
        &mut self,
        _timeout: Duration,
        events: &mut Vec<SourceEvent>,
    ) -> Result<(), SourceError> {
        events.extend(self.events.drain(..));
        Ok(())
    }

    fn info(&self) -> SourceInfo {
        let mut info = SourceInfo::default();
        info.metadata_max = 4_096;
        info
    }

    fn queue_info(&self, _: QueueId) -> QueueInfo {
        QueueInfo::default()
    }

    fn default_order(&self) -> Option<Arc<dyn DefaultOrder>> {
        None
    }

    fn confirm_end(&mut self) -> Result<bool, SourceError> {
        Ok(true)
    }

    fn status(&self) -> SourceStatus {
        SourceStatus::Working
    }

    fn revoke_time(&mut self, wanted: Duration) -> Duration {
        wanted
    }

    fn traffic(&self) -> Traffic {
        Traffic::default()
    }

    fn locks(&mut self) -> Option<&mut dyn QueueLocks> {
        None
    }

    fn transactions(&mut self) -> Option<&mut dyn Transactions> {
        None
    }

    fn output_sink(&mut self) -> Option<&mut dyn OutputSink> {
        None
    }

    fn tracer(&self) -> Option<Arc<dyn MessageTracer>> {
        None
    }
}
