//! A fast in-memory source, for benchmarks.
//!
//! Fetching takes no lock, and allocates only the fetch's vector: a message is cloned (shared
//! bytes) or generated from its queue and offset. A poll's cost does not grow with the number of
//! queues, because it takes a few readable ones in round-robin order.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use keylane_source::wrapper::{EmptySource, Wrapper};
use keylane_source::{
    Commit, Committed, Emptied, EndOffset, Fetch, FetchLimits, Message, Offset, Position, QueueId,
    ResetCause, SeekTo, SourceError, SourceEvent, SourceWaker, Watermark,
};
use parking_lot::{Condvar, Mutex};

#[cfg(test)]
mod tests;

/// The maximum number of queues that one poll reads. Queues take turns, which keeps each poll
/// short.
const QUEUES_PER_POLL: usize = 8;
/// The value of `Stock::committed` before the first commit. It exceeds every valid watermark.
const NOT_COMMITTED: u64 = u64::MAX;

/// Generates all messages of a fetch directly into its vector, with one dynamic call per fetch.
type Generator = dyn Fn(QueueId, Range<u64>, FetchLimits, &mut Vec<Message>) + Send + Sync;

/// An in-memory topic, with one group's committed offsets. Clones share the topic.
///
/// ```
/// use keylane_source::{Message, Offset, QueueId};
/// use keylane_harness::memory::MemoryTopic;
///
/// let topic = MemoryTopic::generate("numbers", 4, 1_000, |queue, offset| {
///     Message::new(queue, offset).with_key(format!("key-{}", offset.get() % 10))
/// });
/// let source = topic.source(); // give it to a consumer
/// # drop(source);
/// assert_eq!(topic.messages(), 4_000);
/// assert!(!topic.is_committed());
/// ```
#[derive(Clone)]
pub struct MemoryTopic(Arc<Topic>);

struct Topic {
    queues: Vec<Stock>,
    index: HashMap<QueueId, usize>,
    generator: Option<Box<Generator>>,
}

/// One queue of the topic: its stored messages, or the range of offsets for which to generate
/// messages.
struct Stock {
    queue: QueueId,
    messages: Vec<Message>,
    offsets: Range<u64>,
    committed: AtomicU64,
    fetched: AtomicU64,
}

impl MemoryTopic {
    /// Creates a topic from messages, and puts each message into the queue that it names.
    ///
    /// # Panics
    ///
    /// When the offsets of a queue do not ascend.
    pub fn from_messages(messages: impl IntoIterator<Item = Message>) -> Self {
        let mut by_queue: BTreeMap<QueueId, Vec<Message>> = BTreeMap::new();
        for message in messages {
            by_queue.entry(message.queue()).or_default().push(message);
        }
        Self::from_queues(by_queue)
    }

    /// Creates a topic from queues and their messages. A queue may be empty.
    ///
    /// # Panics
    ///
    /// When the offsets of a queue do not ascend.
    pub fn from_queues(queues: impl IntoIterator<Item = (QueueId, Vec<Message>)>) -> Self {
        let stock = |(queue, messages): (QueueId, Vec<Message>)| {
            let ascends = messages.windows(2).all(|pair| pair[0].offset() < pair[1].offset());
            assert!(ascends, "{queue}: offsets do not ascend");
            let begin = messages.first().map_or(0, |first| first.offset().get());
            let end = messages.last().map_or(0, |last| last.offset().next().get());
            Stock::new(queue, messages, begin..end)
        };
        Self::new(queues.into_iter().map(stock).collect(), None)
    }

    /// Creates a topic with the given number of queues and messages per queue. Offsets start at
    /// zero. The `make` function generates each message when it is read. It must use the queue and
    /// offset that it is given.
    pub fn generate(
        topic: &str,
        queues: u32,
        messages: u64,
        make: impl Fn(QueueId, Offset) -> Message + Send + Sync + 'static,
    ) -> Self {
        Self::generate_sized(topic, &vec![messages; queues as usize], make)
    }

    /// Like [`generate`](Self::generate), but `messages` gives the length of each queue.
    pub fn generate_sized(
        topic: &str,
        messages: &[u64],
        make: impl Fn(QueueId, Offset) -> Message + Send + Sync + 'static,
    ) -> Self {
        let stock = |(index, messages): (u32, &u64)| {
            Stock::new(QueueId::new(topic, index), Vec::new(), 0..*messages)
        };
        let fetch = move |queue, offsets: Range<u64>, limits, taken: &mut Vec<Message>| {
            let offsets = offsets.filter_map(Offset::new);
            fill(taken, limits, offsets.map(|offset| make(queue, offset)));
        };
        Self::new((0..).zip(messages).map(stock).collect(), Some(Box::new(fetch)))
    }

    fn new(queues: Vec<Stock>, generator: Option<Box<Generator>>) -> Self {
        let index = queues.iter().enumerate().map(|(index, stock)| (stock.queue, index)).collect();
        Self(Arc::new(Topic { queues, index, generator }))
    }

    /// Creates a source that is assigned all queues, at their committed offsets. Use only one
    /// source of a topic at a time.
    pub fn source(&self) -> MemorySource {
        let queues = self.0.queues.len();
        MemorySource {
            topic: self.clone(),
            cursors: std::iter::repeat_with(Cursor::default).take(queues).collect(),
            ready: VecDeque::new(),
            told: Vec::new(),
            emptied: Emptied::default(),
            assigned: false,
            wakes: Arc::default(),
            empty: EmptySource,
        }
    }

    /// The queues, in order.
    pub fn queues(&self) -> impl Iterator<Item = QueueId> {
        self.0.queues.iter().map(|stock| stock.queue)
    }

    /// Returns the total number of messages in all queues.
    pub fn messages(&self) -> u64 {
        self.0.queues.iter().map(|stock| stock.messages_left(stock.offsets.start)).sum()
    }

    /// Returns the queue's committed watermark, if it has one.
    pub fn committed(&self, queue: QueueId) -> Option<Watermark> {
        self.stock(queue)?.committed()
    }

    /// Returns the queue's end position, or `None` if the topic has no such queue.
    pub fn end(&self, queue: QueueId) -> Option<Position> {
        Position::new(self.stock(queue)?.offsets.end)
    }

    /// Whether every message has been fetched.
    pub fn is_fetched(&self) -> bool {
        self.0.queues.iter().all(|s| s.fetched.load(Ordering::Acquire) >= s.offsets.end)
    }

    /// Whether every queue has been committed up to its end.
    pub fn is_committed(&self) -> bool {
        let at_end = |s: &Stock| s.committed().is_some_and(|mark| mark.get() >= s.offsets.end);
        self.0.queues.iter().all(|stock| at_end(stock) || stock.offsets.is_empty())
    }

    fn stock(&self, queue: QueueId) -> Option<&Stock> {
        self.0.index.get(&queue).map(|index| &self.0.queues[*index])
    }
}

impl fmt::Debug for MemoryTopic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "MemoryTopic({} queues, {} messages)", self.0.queues.len(), self.messages())
    }
}

impl Stock {
    fn new(queue: QueueId, messages: Vec<Message>, offsets: Range<u64>) -> Self {
        let fetched = AtomicU64::new(offsets.start);
        Self { queue, messages, offsets, committed: AtomicU64::new(NOT_COMMITTED), fetched }
    }

    fn committed(&self) -> Option<Watermark> {
        Watermark::new(self.committed.load(Ordering::Acquire))
    }

    /// Returns the number of messages at or after the offset `from`.
    fn messages_left(&self, from: u64) -> u64 {
        if self.messages.is_empty() {
            return self.offsets.end.saturating_sub(from);
        }
        (self.messages.len() - self.index_of(from)) as u64
    }

    fn index_of(&self, from: u64) -> usize {
        self.messages.partition_point(|message| message.offset().get() < from)
    }

    /// Resolves a seek target to an offset, which may be out of range.
    fn locate(&self, generator: Option<&Generator>, to: SeekTo) -> u64 {
        let Range { start: begin, end } = self.offsets;
        match to {
            SeekTo::Position(position) => position.get(),
            SeekTo::Earliest => begin,
            SeekTo::TimestampMs(from) => {
                let late = |message: &Message| message.timestamp_ms().is_some_and(|at| at >= from);
                let all = FetchLimits::new(usize::MAX, usize::MAX);
                let mut messages = Vec::new();
                self.read(generator, begin, all, &mut messages);
                messages.iter().find(|m| late(m)).map_or(end, |message| message.offset().get())
            }
            // `Latest`, and any variant that is added later.
            _ => end,
        }
    }

    /// Appends a fetch of messages to `taken`, starting at `from`. Returns the next read position.
    fn read(
        &self,
        generator: Option<&Generator>,
        from: u64,
        limits: FetchLimits,
        taken: &mut Vec<Message>,
    ) -> u64 {
        let offsets = from..self.offsets.end;
        match generator {
            None => fill(taken, limits, self.messages[self.index_of(from)..].iter().cloned()),
            Some(make) => make(self.queue, offsets, limits, taken),
        }
        taken.last().map_or(self.offsets.end, |last| last.offset().next().get())
    }
}

/// Appends as many messages to `taken` as the limits allow, but at least one.
fn fill(taken: &mut Vec<Message>, limits: FetchLimits, messages: impl Iterator<Item = Message>) {
    let most = limits.messages.max(1);
    taken.reserve(messages.size_hint().1.map_or(most, |left| left.min(most)));
    let mut bytes = 0_usize;
    for message in messages.take(most) {
        bytes = bytes.saturating_add(message.size());
        if bytes > limits.bytes && !taken.is_empty() {
            break;
        }
        taken.push(message);
    }
}

/// The source of a [`MemoryTopic`].
#[derive(Debug)]
pub struct MemorySource {
    topic: MemoryTopic,
    cursors: Vec<Cursor>,
    /// The round-robin list of queues that have messages to read. A queue appears at most once.
    ready: VecDeque<usize>,
    told: Vec<SourceEvent>,
    /// Recycled message vectors, which later fetches reuse.
    emptied: Emptied,
    assigned: bool,
    wakes: Arc<Wakes>,
    empty: EmptySource,
}

/// The source's read state for one queue.
#[derive(Debug, Default)]
struct Cursor {
    /// The next offset to read. `None` before the first seek, and after the queue is released.
    next: Option<u64>,
    paused: bool,
    /// Whether the queue is in `MemorySource::ready`.
    in_line: bool,
}

#[derive(Debug, Default)]
struct Wakes {
    woken: Mutex<bool>,
    changed: Condvar,
}

impl MemorySource {
    fn index(&self, queue: QueueId) -> Option<usize> {
        self.topic.0.index.get(&queue).copied()
    }

    fn assign(&mut self) {
        for stock in &self.topic.0.queues {
            let committed = stock.committed().map_or(Committed::None, Committed::at);
            self.told.push(SourceEvent::assigned(stock.queue, committed));
        }
    }

    /// Appends the queue to `ready` if it has unread messages, is not paused, and is not listed
    /// already.
    fn line_up(&mut self, index: usize) {
        let end = self.topic.0.queues[index].offsets.end;
        let cursor = &mut self.cursors[index];
        let readable = !cursor.paused && cursor.next.is_some_and(|next| next < end);
        if readable && !cursor.in_line {
            cursor.in_line = true;
            self.ready.push_back(index);
        }
    }

    fn fetch(&mut self, index: usize, limits: FetchLimits) -> Option<SourceEvent> {
        let topic = Arc::clone(&self.topic.0);
        let stock = &topic.queues[index];
        let cursor = &mut self.cursors[index];
        cursor.in_line = false;
        let from = cursor.next.filter(|next| !cursor.paused && *next < stock.offsets.end)?;
        let mut messages = self.emptied.take();
        let next = stock.read(topic.generator.as_deref(), from, limits, &mut messages);
        cursor.next = Some(next);
        stock.fetched.fetch_max(next, Ordering::AcqRel);
        self.line_up(index);
        let position = Position::new(next)?;
        let end = EndOffset::At(Position::new(stock.offsets.end)?);
        Some(SourceEvent::Fetched(Fetch::new(stock.queue, messages, position, end)))
    }

    /// Appends the pending events and a few fetches to `events`. Returns `false` if there were
    /// none.
    fn bring(&mut self, limits: FetchLimits, events: &mut Vec<SourceEvent>) -> bool {
        let before = events.len();
        events.append(&mut self.told);
        let mut fetches = 0;
        // Visit only the queues that are ready now. A second fetch of a queue would exceed the
        // poll's limits.
        for _ in 0..self.ready.len() {
            if fetches == QUEUES_PER_POLL {
                break;
            }
            // A queue that was paused while in `ready` yields no fetch, and drops out of the list.
            let next = self.ready.pop_front();
            if let Some(fetched) = next.and_then(|index| self.fetch(index, limits)) {
                events.push(fetched);
                fetches += 1;
            }
        }
        events.len() > before
    }

    fn wait(&self, wait: Duration) {
        let deadline = Instant::now().checked_add(wait);
        let mut woken = self.wakes.woken.lock();
        while !*woken {
            match deadline {
                Some(at) if self.wakes.changed.wait_until(&mut woken, at).timed_out() => break,
                Some(_) => {}
                None => self.wakes.changed.wait(&mut woken),
            }
        }
        *woken = false;
    }
}

impl Wrapper for MemorySource {
    type Inner = EmptySource;

    fn inner(&self) -> &EmptySource {
        &self.empty
    }

    fn inner_mut(&mut self) -> &mut EmptySource {
        &mut self.empty
    }

    fn wrap_poll(
        &mut self,
        limits: FetchLimits,
        wait: Duration,
        events: &mut Vec<SourceEvent>,
    ) -> Result<(), SourceError> {
        if !self.assigned {
            self.assigned = true;
            self.assign();
        }
        if !self.bring(limits, events) && !wait.is_zero() {
            self.wait(wait);
            self.bring(limits, events);
        }
        Ok(())
    }

    fn wrap_seek(&mut self, queue: QueueId, to: SeekTo) {
        let Some(index) = self.index(queue) else { return };
        let stock = &self.topic.0.queues[index];
        let (begin, end) = (stock.offsets.start, stock.offsets.end);
        let target = stock.locate(self.topic.0.generator.as_deref(), to);
        if (begin..=end).contains(&target) {
            self.cursors[index].next = Some(target);
            self.line_up(index);
            if let Some(position) = Position::new(end).filter(|_| target == end) {
                let end = EndOffset::At(position);
                self.told.push(match to {
                    SeekTo::Position(_) | SeekTo::Earliest => SourceEvent::end(queue, end),
                    _ => SourceEvent::Fetched(Fetch::new(queue, Vec::new(), position, end)),
                });
            }
            return;
        }
        self.cursors[index].next = None;
        let at = |offset| Position::new(offset).unwrap_or(Position::ZERO);
        let (asked, begin, end) = (at(target), at(begin), at(end));
        let cause = ResetCause::out_of_range(asked, begin, end);
        self.told.push(SourceEvent::reset(queue, cause));
    }

    fn wrap_pause(&mut self, queue: QueueId) {
        if let Some(index) = self.index(queue) {
            self.cursors[index].paused = true;
        }
    }

    fn wrap_resume(&mut self, queue: QueueId) {
        if let Some(index) = self.index(queue) {
            self.cursors[index].paused = false;
            self.line_up(index);
        }
    }

    fn wrap_commit(&mut self, commit: Commit) {
        let result = match self.topic.stock(commit.queue) {
            Some(stock) => {
                stock.committed.store(commit.watermark.get(), Ordering::Release);
                Ok(())
            }
            None => {
                let error = format!("commit {}: there is no such queue", commit.queue);
                Err(SourceError::fatal(error))
            }
        };
        self.told.push(SourceEvent::commit_result(commit, result));
    }

    fn wrap_look_up_committed(&mut self, queue: QueueId) {
        let committed = self.topic.committed(queue).map_or(Committed::None, Committed::at);
        self.told.push(SourceEvent::looked_up(queue, committed));
    }

    fn wrap_settle_start(&mut self, queue: QueueId, start: SeekTo) {
        let stocks = &self.topic.0.queues;
        let is_new = stocks.iter().all(|stock| stock.committed().is_none());
        let start = if is_new { start } else { SeekTo::Earliest };
        for stock in stocks.iter().filter(|stock| stock.committed().is_none()) {
            let offset = stock.locate(self.topic.0.generator.as_deref(), start);
            stock.committed.store(offset, Ordering::Release);
        }
        self.wrap_look_up_committed(queue);
    }

    fn wrap_release(&mut self, queue: QueueId) {
        if let Some(index) = self.index(queue) {
            self.cursors[index] =
                Cursor { in_line: self.cursors[index].in_line, ..Cursor::default() };
        }
    }

    fn wrap_waker(&self) -> SourceWaker {
        let wakes = Arc::clone(&self.wakes);
        SourceWaker::new(move || {
            *wakes.woken.lock() = true;
            wakes.changed.notify_all();
        })
    }

    fn wrap_recycle(&mut self, emptied: Vec<Message>) {
        self.emptied.put(emptied);
    }

    fn wrap_close(
        &mut self,
        _timeout: Duration,
        events: &mut Vec<SourceEvent>,
    ) -> Result<(), SourceError> {
        events.append(&mut self.told);
        self.ready.clear();
        Ok(())
    }
}

#[cfg(test)]
mod conformance;
