//! A group's consumer of one topic.
//!
//! Other threads reach the source only through its [`Inbox`]; the source owns all other state. Only
//! `poll` and `close` block, each up to its timeout. A seek is recorded and resolved by the next
//! `poll`, and a commit is handed to the log's background thread.
//!
//! Invariants:
//!
//! 1. `ready` lists, once each, the queues that may yield an event at the next `poll`; `is_ready`
//!    marks them. A queue leaves the list when it is exhausted, and returns on an append, a seek or a
//!    resume. The cost of a poll therefore depends on the data fetched, not on the number of queues.
//! 2. A position is between the queue's start and end offsets, or else causes a reset event.
//! 3. A partly read block is cached with its queue, so that small fetches do not read and verify it
//!    again. These blocks use at most 32 MiB in total.

mod fetch;
pub(crate) mod timestamp;
mod topics;

pub use topics::LogTopicsSource;

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use keylane_source::{
    Commit, DefaultOrder, Emptied, EndOffset, FetchLimits, Message, MessageTracer, OutputBatch,
    OutputCheck, OutputSink, Preparation, QueueId, QueueInfo, QueueLocks, ResetCause, SeekTo,
    Source, SourceError, SourceEvent, SourceInfo, SourceStatus, SourceWaker, Traffic, Transactions,
};

use crate::Error;
use crate::background::{Operation, Request, to_committed};
use crate::block::Block;
use crate::error::Kind;
use crate::groups::in_use;
use crate::inbox::{Inbox, Notifications};
use crate::inspect::at;
use crate::outputs::{Destinations, OUTPUT_MAX, OutputWriter};
use crate::shared::{Core, Shared};
use crate::state;
use crate::store::Change;
use crate::topic::{Topic, check_name};

/// The maximum size of a commit's metadata.
const METADATA_BYTES_MAX: usize = 64 << 10;

/// A group's source for one topic, created by [`Log::source`].
///
/// It is the group's only member: its first poll assigns it every queue. A position outside a queue
/// causes [`ResetCause::OutOfRange`]. A damaged record is a fatal error of its queue; the other
/// queues continue.
///
/// The log's background thread writes commits. An acknowledged commit is as durable as a record:
/// see [`Fsync`](crate::Fsync). Any watermark is accepted, even one below the previous commit.
///
/// A listener's outputs go to other topics of the same log, at least once and before their messages
/// are committed.
///
/// [`Log::source`]: crate::Log::source
#[derive(Debug)]
pub struct LogSource {
    shared: Arc<Shared>,
    topic: Arc<Topic>,
    group: Arc<str>,
    inbox: Arc<Inbox>,
    queues: Vec<QueueState>,
    ready: VecDeque<u32>,
    /// Queues with a pending lookup of their committed offset.
    look_ups: Vec<u32>,
    /// Queues whose commits have crossed an offset gap, so that their end offset must be reported
    /// again.
    crossed_gap: Vec<u32>,
    is_assigned: bool,
    pending_requests: usize,
    cached_bytes: usize,
    closed: bool,
    /// Recycled message vectors, which later fetches reuse.
    emptied: Emptied,
    outputs: OutputWriter,
}

#[derive(Debug)]
struct QueueState {
    id: QueueId,
    reading: Reading,
    is_paused: bool,
    is_ready: bool,
    /// The latest commit or seek position. All offsets below it count as finished.
    finished: u64,
    /// The queue's end when a fetch or an event last reported it.
    reported_end: u64,
    /// The partly read block that contains the position, if it is cached.
    block: Option<Block>,
    not_before: Option<Instant>,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Reading {
    /// The queue has no position: it awaits its first seek, or a seek after a reset or a fatal
    /// error.
    Idle,
    /// A seek was requested, and the next poll resolves it to an offset.
    Seeking(SeekTo),
    /// A timestamp search is in progress, and continues at offset `from`.
    Searching { timestamp_ms: i64, from: u64 },
    /// The next offset to read.
    At(u64),
    /// The consumer has released the queue.
    Released,
}

impl LogSource {
    pub(crate) fn open(shared: &Arc<Shared>, topic: &str, group: &str) -> Result<Self, Error> {
        let doing = || format!("consume topic {topic:?} as group {group:?}");
        check_name("group", group).map_err(|error| error.context(doing()))?;
        let core = &shared.core;
        let topic = core.topic(topic)?;
        let group: Arc<str> = group.into();
        {
            let mut live = core.live.lock();
            if topic.deleted.load(Ordering::Acquire) {
                return Err(Error::new(Kind::NotFound, "the topic was deleted").context(doing()));
            }
            if !live.insert((topic.number, Arc::clone(&group))) {
                return Err(in_use(&group, &topic.name));
            }
        }
        let inbox = Arc::new(Inbox::new(&group, topic.queues.len()));
        let queue = |queue: &crate::topic::Queue| QueueState {
            id: queue.id,
            reading: Reading::Idle,
            is_paused: false,
            is_ready: false,
            finished: 0,
            reported_end: 0,
            block: None,
            not_before: None,
        };
        // From here on, dropping the source removes the group from `live`, also if this function
        // fails.
        let source = Self {
            shared: Arc::clone(shared),
            queues: topic.queues.iter().map(queue).collect(),
            topic: Arc::clone(&topic),
            group,
            inbox: Arc::clone(&inbox),
            ready: VecDeque::new(),
            look_ups: Vec::new(),
            crossed_gap: Vec::new(),
            is_assigned: false,
            pending_requests: 0,
            cached_bytes: 0,
            closed: false,
            emptied: Emptied::default(),
            outputs: OutputWriter::default(),
        };
        topic.subscribers.lock().push(inbox);
        // Wait for any commits that an earlier consumer of the group has left pending.
        core.background.drain();
        source.register().map_err(|error| error.context(doing()))?;
        Ok(source)
    }

    /// Registers the group with the topic, so that retention keeps its uncommitted records.
    fn register(&self) -> Result<(), Error> {
        let core = self.core();
        let key = state::group_key(self.topic.number, &self.group);
        core.change(|| match core.store.has(&key) {
            true => Ok(Change::default()),
            false => Ok(Change::default().put(&key, &[])),
        })
    }

    fn core(&self) -> &Core {
        &self.shared.core
    }

    /// The name of the source's consumer group.
    pub fn group(&self) -> &str {
        &self.group
    }

    /// The name of the topic that the source consumes.
    pub fn topic(&self) -> &str {
        &self.topic.name
    }

    /// Submits a request to the background thread. The response arrives in the inbox.
    fn submit(&mut self, operation: Operation) {
        self.pending_requests += 1;
        let request = Request::new(&self.topic, &self.group, operation, &self.inbox);
        self.core().background.submit(request);
    }

    fn queue(&mut self, id: QueueId) -> Option<(u32, &mut QueueState)> {
        let index = id.index();
        let queue = self.queues.get_mut(index as usize)?;
        let is_ours = queue.id == id && queue.reading != Reading::Released;
        is_ours.then_some((index, queue))
    }

    fn make_ready(&mut self, index: u32) {
        let queue = &mut self.queues[index as usize];
        let may_have_events = match queue.reading {
            Reading::Idle | Reading::Released => false,
            Reading::Seeking(_) | Reading::Searching { .. } | Reading::At(_) => true,
        };
        if may_have_events && !std::mem::replace(&mut queue.is_ready, true) {
            self.ready.push_back(index);
        }
    }

    /// Returns the end offset to report: the queue's end, minus the holes after the `finished`
    /// offset. Lag that is computed from this value then counts only real records.
    fn end(&self, index: u32) -> EndOffset {
        let end = self.topic.queues[index as usize].end();
        let finished = self.queues[index as usize].finished.min(end);
        let distance = self.core().store.distance(self.topic.number, index, finished, end);
        EndOffset::At(at(finished + distance))
    }

    fn drop_block(&mut self, index: u32) {
        if let Some(block) = self.queues[index as usize].block.take() {
            self.cached_bytes -= block.bytes_left();
        }
    }

    /// Emits the results of pending committed-offset lookups. The first call assigns every queue
    /// instead.
    fn look_up(&mut self, events: &mut Vec<SourceEvent>) {
        let is_assigned = std::mem::replace(&mut self.is_assigned, true);
        let due = if is_assigned {
            std::mem::take(&mut self.look_ups)
        } else {
            self.queues.iter().map(|queue| queue.id.index()).collect()
        };
        for index in due {
            let queue = self.queues[index as usize].id;
            let committed = self.core().committed(&self.topic, &self.group, index);
            let committed = to_committed(committed);
            events.push(match is_assigned {
                true => SourceEvent::looked_up(queue, committed),
                false => SourceEvent::assigned(queue, committed),
            });
        }
    }

    /// Returns the earliest time at which a queue is retried after a read error.
    fn retry_at(&self) -> Option<Instant> {
        let ready = self.ready.iter();
        ready.filter_map(|index| self.queues[*index as usize].not_before).min()
    }

    /// Returns whether every ready queue is backing off. Any other ready queue, such as a queue in
    /// a timestamp search, has work to do now.
    fn may_block(&self) -> bool {
        self.ready.iter().all(|index| self.queues[*index as usize].not_before.is_some())
    }

    /// Drains the inbox: appends the responses to `events`, and returns the other notifications.
    fn drain_inbox(&mut self, events: &mut Vec<SourceEvent>) -> Notifications {
        let before = events.len();
        let notifications = self.inbox.take(events);
        self.pending_requests -= events.len() - before;
        // For a released queue, drop lookup results and report only commit results.
        events.retain(|event| match event {
            // The list can also hold the events of another topic's source.
            SourceEvent::LookedUp { queue, .. } if queue.topic() == self.topic() => {
                self.queues[queue.index() as usize].reading != Reading::Released
            }
            _ => true,
        });
        notifications
    }

    /// Emits all events that are available without blocking. Returns whether the waker was called.
    fn step(&mut self, limits: FetchLimits, events: &mut Vec<SourceEvent>) -> bool {
        let notifications = self.drain_inbox(events);
        for index in notifications.grown {
            self.make_ready(index);
        }
        self.look_up(events);
        for (index, to) in notifications.moved {
            let queue = &mut self.queues[index as usize];
            if queue.reading != Reading::Released {
                queue.reading = Reading::Idle;
                let (queue, cause) = (queue.id, ResetCause::moved(to));
                events.push(SourceEvent::reset(queue, cause));
                self.drop_block(index);
            }
        }
        for index in std::mem::take(&mut self.crossed_gap) {
            events.push(SourceEvent::end(self.queues[index as usize].id, self.end(index)));
        }
        self.fetch(limits, events);
        notifications.woken
    }

    fn unsubscribe(&mut self) {
        self.topic.subscribers.lock().retain(|inbox| !Arc::ptr_eq(inbox, &self.inbox));
        if !std::mem::replace(&mut self.closed, true) {
            self.core().live.lock().remove(&(self.topic.number, Arc::clone(&self.group)));
        }
    }
}

impl Source for LogSource {
    fn poll(
        &mut self,
        limits: FetchLimits,
        wait: Duration,
        events: &mut Vec<SourceEvent>,
    ) -> Result<(), SourceError> {
        let limits = FetchLimits::new(limits.messages.max(1), limits.bytes.max(1));
        let before = events.len();
        let mut deadline = None;
        loop {
            if self.step(limits, events) || events.len() > before || wait.is_zero() {
                return Ok(());
            }
            let now = Instant::now();
            // Cap the wait at one day, so that the deadline cannot overflow.
            let day = Duration::from_secs(86_400);
            let deadline = *deadline.get_or_insert_with(|| now + wait.min(day));
            let until = self.retry_at().map_or(deadline, |retry| retry.min(deadline));
            if until > now && self.may_block() {
                self.inbox.wait(until);
            } else if deadline <= now {
                return Ok(());
            }
        }
    }

    fn seek(&mut self, queue: QueueId, to: SeekTo) {
        let Some((index, state)) = self.queue(queue) else { return };
        state.reading = Reading::Seeking(to);
        state.not_before = None;
        self.drop_block(index);
        self.make_ready(index);
    }

    fn pause(&mut self, queue: QueueId) {
        if let Some((_, state)) = self.queue(queue) {
            state.is_paused = true;
        }
    }

    fn resume(&mut self, queue: QueueId) {
        let Some((index, state)) = self.queue(queue) else { return };
        state.is_paused = false;
        self.make_ready(index);
    }

    fn commit(&mut self, commit: Commit) {
        let ours = self.queue(commit.queue).is_some();
        let refusal = if !ours {
            Some("the queue is not assigned".to_owned())
        } else if self.inbox.is_moving(commit.queue.index()) {
            Some("the group's offset has been moved meanwhile".to_owned())
        } else if commit.metadata.len() > METADATA_BYTES_MAX {
            Some(format!("{} bytes of metadata are too many", commit.metadata.len()))
        } else {
            None
        };
        if let Some(why) = refusal {
            let error = SourceError::retryable(format!(
                "commit {} at {} for group {:?}: {why}",
                commit.queue, commit.watermark, self.group
            ));
            self.pending_requests += 1;
            self.inbox.result(SourceEvent::commit_result(commit, Err(error)));
            return;
        }
        let index = commit.queue.index();
        let before = self.end(index);
        self.queues[index as usize].finished = commit.watermark.get();
        if self.end(index) != before {
            self.crossed_gap.push(index);
        }
        self.submit(Operation::Commit(commit));
    }

    fn look_up_committed(&mut self, queue: QueueId) {
        if let Some((index, _)) = self.queue(queue) {
            self.look_ups.push(index);
        }
    }

    fn prepare(&mut self, preparation: &Preparation) {
        if preparation.start == Some(SeekTo::Latest) {
            let core = self.core();
            let written =
                crate::groups::settle_start(core, &self.topic, &self.group, SeekTo::Latest);
            // After a failure, the engine finds no offsets. It calls `settle_start`, which reports
            // the error if it persists.
            drop(written.and_then(|written| core.acknowledge(written)));
        }
    }

    fn settle_start(&mut self, queue: QueueId, start: SeekTo) {
        if self.queue(queue).is_some() {
            self.submit(Operation::SettleStart { queue, start });
        }
    }

    fn status(&self) -> SourceStatus {
        match self.core().store.current_error() {
            None => SourceStatus::Working,
            Some(error) => SourceStatus::Trouble(error.to_source_error()),
        }
    }

    fn release(&mut self, queue: QueueId) {
        let Some((index, state)) = self.queue(queue) else { return };
        state.reading = Reading::Released;
        self.drop_block(index);
        self.look_ups.retain(|asked| *asked != index);
    }

    fn waker(&self) -> SourceWaker {
        let inbox = Arc::clone(&self.inbox);
        SourceWaker::new(move || inbox.wake())
    }

    fn output_sink(&mut self) -> Option<&mut dyn OutputSink> {
        Some(self)
    }

    fn recycle(&mut self, emptied: Vec<Message>) {
        self.emptied.put(emptied);
    }

    fn close(
        &mut self,
        timeout: Duration,
        events: &mut Vec<SourceEvent>,
    ) -> Result<(), SourceError> {
        let deadline = Instant::now() + timeout.min(Duration::from_secs(86_400));
        loop {
            self.drain_inbox(events);
            if self.pending_requests == 0 || !self.inbox.wait(deadline) {
                break;
            }
        }
        self.unsubscribe();
        if self.pending_requests == 0 {
            return Ok(());
        }
        Err(SourceError::retryable(format!(
            "close the consumer of topic {:?} in group {:?}: {} commits timed out after \
             {timeout:?}",
            self.topic.name, self.group, self.pending_requests
        )))
    }

    fn info(&self) -> SourceInfo {
        let mut info = SourceInfo::default();
        info.metadata_max = METADATA_BYTES_MAX;
        info
    }

    fn queue_info(&self, queue: QueueId) -> QueueInfo {
        let mut info = QueueInfo::default();
        if let Some(bounds) = self.topic.queues.get(queue.index() as usize)
            && bounds.id == queue
        {
            info.begin = Some(at(bounds.begin()));
            info.end = Some(at(bounds.end()));
        }
        info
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

impl OutputSink for LogSource {
    fn output_max(&self) -> usize {
        OUTPUT_MAX
    }

    fn output_check(&mut self) -> Option<Arc<dyn OutputCheck>> {
        Some(Arc::new(Destinations(Arc::downgrade(&self.shared.core))))
    }

    fn send(&mut self, batch: OutputBatch) {
        self.pending_requests += 1;
        self.outputs.send(batch, &self.shared, &self.inbox);
    }
}

impl Drop for LogSource {
    fn drop(&mut self) {
        self.unsubscribe();
    }
}
