//! A group's consumer of several topics: one [`LogSource`] per topic, behind a common inbox.

use std::sync::Arc;
use std::time::{Duration, Instant};

use keylane_source::{
    Commit, DefaultOrder, FetchLimits, Message, MessageTracer, OutputSink, Preparation, QueueId,
    QueueInfo, QueueLocks, SeekTo, Source, SourceError, SourceEvent, SourceInfo, SourceStatus,
    SourceWaker, Traffic, Transactions,
};

use super::{LogSource, METADATA_BYTES_MAX};
use crate::Error;
use crate::inbox::Inbox;
use crate::shared::Shared;

/// Caps a wait, so that its deadline cannot overflow.
const WAIT_MAX: Duration = Duration::from_secs(86_400);

/// A group's source for several topics, created by [`Log::topics_source`]. It reads each of them as
/// a [`LogSource`] does.
///
/// [`Log::topics_source`]: crate::Log::topics_source
#[derive(Debug)]
pub struct LogTopicsSource {
    /// The first source is polled first. The order rotates, so that no topic starves.
    sources: Vec<LogSource>,
    /// Receives the wake-ups, and is notified whenever the inbox of a topic is.
    inbox: Arc<Inbox>,
}

impl LogTopicsSource {
    pub(crate) fn open(
        shared: &Arc<Shared>,
        topics: &[impl AsRef<str>],
        group: &str,
    ) -> Result<Self, Error> {
        if topics.is_empty() {
            return Err(Error::invalid(format!("consume as group {group:?}: there is no topic")));
        }
        let inbox = Arc::new(Inbox::new(&group.into(), 1));
        let mut sources = Vec::new();
        for topic in topics {
            let source = LogSource::open(shared, topic.as_ref(), group)?;
            source.inbox.report_to(&inbox);
            sources.push(source);
        }
        Ok(Self { sources, inbox })
    }

    /// Returns the source of the queue's topic. For a foreign queue it returns any source, which
    /// treats the queue as not assigned.
    fn source_of(&mut self, queue: QueueId) -> &mut LogSource {
        let index = self.sources.iter().position(|source| source.topic() == queue.topic());
        &mut self.sources[index.unwrap_or(0)]
    }

    /// Emits the available events, until the fetches reach the limits.
    fn step(&mut self, limits: FetchLimits, events: &mut Vec<SourceEvent>) {
        let mut messages = 0;
        let mut bytes = 0;
        for _ in 0..self.sources.len() {
            let before = events.len();
            self.sources[0].step(limits, events);
            self.sources.rotate_left(1);
            for event in &events[before..] {
                if let SourceEvent::Fetched(fetch) = event {
                    messages += fetch.messages.len();
                    bytes += fetch.messages.iter().map(Message::size).sum::<usize>();
                }
            }
            if messages >= limits.messages || bytes >= limits.bytes {
                return;
            }
        }
    }
}

impl Source for LogTopicsSource {
    fn poll(
        &mut self,
        limits: FetchLimits,
        wait: Duration,
        events: &mut Vec<SourceEvent>,
    ) -> Result<(), SourceError> {
        let limits = FetchLimits::new(limits.messages.max(1), limits.bytes.max(1));
        let before = events.len();
        let deadline = Instant::now() + wait.min(WAIT_MAX);
        loop {
            // Empty the common inbox first, so that a notification during the step ends the wait.
            let is_woken = self.inbox.take(events).woken;
            self.step(limits, events);
            if is_woken || events.len() > before || deadline <= Instant::now() {
                return Ok(());
            }
            if self.sources.iter().all(LogSource::may_block) {
                let retries = self.sources.iter().filter_map(LogSource::retry_at);
                self.inbox.wait(retries.fold(deadline, Instant::min));
            }
        }
    }

    fn seek(&mut self, queue: QueueId, to: SeekTo) {
        self.source_of(queue).seek(queue, to);
    }

    fn pause(&mut self, queue: QueueId) {
        self.source_of(queue).pause(queue);
    }

    fn resume(&mut self, queue: QueueId) {
        self.source_of(queue).resume(queue);
    }

    fn commit(&mut self, commit: Commit) {
        self.source_of(commit.queue).commit(commit);
    }

    fn look_up_committed(&mut self, queue: QueueId) {
        self.source_of(queue).look_up_committed(queue);
    }

    fn prepare(&mut self, preparation: &Preparation) {
        for source in &mut self.sources {
            source.prepare(preparation);
        }
    }

    fn settle_start(&mut self, queue: QueueId, start: SeekTo) {
        self.source_of(queue).settle_start(queue, start);
    }

    fn status(&self) -> SourceStatus {
        self.sources[0].status()
    }

    fn release(&mut self, queue: QueueId) {
        self.source_of(queue).release(queue);
    }

    fn waker(&self) -> SourceWaker {
        let inbox = Arc::clone(&self.inbox);
        SourceWaker::new(move || inbox.wake())
    }

    /// Always returns the same source, so that all outputs share one thread and its syncs.
    fn output_sink(&mut self) -> Option<&mut dyn OutputSink> {
        let writer = self.sources.iter_mut().min_by_key(|source| source.topic.number)?;
        Some(writer)
    }

    fn recycle(&mut self, emptied: Vec<Message>) {
        self.sources[0].recycle(emptied);
    }

    fn close(
        &mut self,
        timeout: Duration,
        events: &mut Vec<SourceEvent>,
    ) -> Result<(), SourceError> {
        let deadline = Instant::now() + timeout.min(WAIT_MAX);
        let mut result = Ok(());
        for source in &mut self.sources {
            let closed = source.close(deadline.saturating_duration_since(Instant::now()), events);
            result = result.and(closed);
        }
        result
    }

    fn info(&self) -> SourceInfo {
        let mut info = SourceInfo::default();
        info.metadata_max = METADATA_BYTES_MAX;
        info
    }

    fn queue_info(&self, queue: QueueId) -> QueueInfo {
        let mut infos = self.sources.iter().map(|source| source.queue_info(queue));
        infos.find(|info| info.end.is_some()).unwrap_or_default()
    }

    fn default_order(&self) -> Option<Arc<dyn DefaultOrder>> {
        None
    }

    fn confirm_end(&mut self) -> Result<bool, SourceError> {
        Ok(true)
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

    fn tracer(&self) -> Option<Arc<dyn MessageTracer>> {
        None
    }
}
