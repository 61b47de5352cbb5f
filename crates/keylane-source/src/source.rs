//! The trait that an adaptor implements.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crate::{
    DefaultOrder, Message, MessageTracer, OutputSink, Position, Preparation, QueueId, QueueInfo,
    QueueLocks, SourceError, SourceEvent, SourceInfo, Transactions, Watermark,
};

/// The engine's interface to a message broker.
///
/// One thread owns a source and calls it (`&mut self`), as broker clients require. Rules:
///
/// 1. **Only three calls block**: [`poll`](Self::poll), for at most `wait`,
///    [`prepare`](Self::prepare) and [`close`](Self::close). The others record the request and
///    return; its result arrives as an event of a later `poll`.
/// 2. **A queue starts with a seek.** After `Assigned` nothing is fetched until the engine calls
///    [`seek`](Self::seek).
/// 3. **`poll` is called continuously**, even under backpressure, because heartbeats and group
///    membership depend on it. A paused queue returns no messages, and loses none.
/// 4. **Order.** A queue's messages arrive in ascending order of offset. The engine drops and
///    counts duplicates from overlapping fetches.
/// 5. **No queue is dropped silently.** An assignment ends with `Revoking` and `release`, or with
///    `Lost`.
///
/// The conformance suite in `keylane-testkit` tests each of these.
///
/// Only methods whose omission is harmless have a default. So a wrapper around another source cannot
/// forget to forward, for example, its [`locks`](Self::locks).
pub trait Source: Send {
    /// Called once while the consumer starts, before the first poll.
    ///
    /// If the start position is [`SeekTo::Latest`], the source notes where its queues end now, and
    /// uses those ends in [`settle_start`](Self::settle_start). No message that is sent after the
    /// consumer's start is then skipped. A source that reads topics by a pattern omits
    /// [`own_topics`](Preparation::own_topics).
    fn prepare(&mut self, preparation: &Preparation);

    /// Waits up to `wait` for events, and appends them to `events`.
    ///
    /// Returns at once if events are pending or the [waker](Self::waker) was used since the last
    /// call. It may return fetches of several queues, each of about `limits` at most; the engine
    /// buffers any excess.
    ///
    /// # Errors
    ///
    /// Fails only if the whole source has failed. A failure of one queue is reported as
    /// [`SourceEvent::QueueError`]. After a retryable error the engine backs off and polls again. A
    /// fatal error stops the consumer.
    fn poll(
        &mut self,
        limits: FetchLimits,
        wait: Duration,
        events: &mut Vec<SourceEvent>,
    ) -> Result<(), SourceError>;

    /// Continues reading the queue at this position, and drops its prefetched messages.
    fn seek(&mut self, queue: QueueId, to: SeekTo);

    /// Stops fetching this queue until [`resume`](Self::resume). Idempotent. A fetch in flight may
    /// still arrive, and the engine keeps its messages. The source keeps reporting the queue's end,
    /// within 15 s of a change.
    fn pause(&mut self, queue: QueueId);

    /// Ends [`pause`](Self::pause), and continues after the last message that was returned.
    fn resume(&mut self, queue: QueueId);

    /// Stores a watermark for the group. The result is a [`SourceEvent::CommitResult`]. The engine
    /// has at most one commit in flight per queue. A source that has stored only the watermark
    /// returns the commit with empty metadata.
    ///
    /// The engine periodically repeats an acknowledged commit, because brokers can lose or expire
    /// offsets. The repetition must not undo an operator's reset: the source compares first, and
    /// reports [`ResetCause::Moved`](crate::ResetCause::Moved).
    fn commit(&mut self, commit: Commit);

    /// Requests the group's committed offset; the response is [`SourceEvent::LookedUp`].
    fn look_up_committed(&mut self, queue: QueueId);

    /// Returns the source's limits and defaults. They may change, so the engine calls this often.
    fn info(&self) -> SourceInfo;

    /// Returns what the source knows about an assigned queue's positions.
    fn queue_info(&self, queue: QueueId) -> QueueInfo;

    /// Resolves the start position of a queue that the group has never committed. The response is
    /// [`SourceEvent::LookedUp`], with the watermark to start at.
    ///
    /// The start is resolved once per topic. A topic that the group has never read starts at
    /// `start` in all its queues, whichever members own them; the source stores that for the group
    /// before it responds. A queue that was added later starts at its first message, even if no
    /// member was running. After [`Committed::Failed`](crate::Committed::Failed) the engine
    /// retries.
    ///
    /// A source may instead only repeat the lookup. A new group can then start only at the first
    /// message: with another start position, the engine reports a failed lookup.
    fn settle_start(&mut self, queue: QueueId, start: SeekTo);

    /// Returns how messages are ordered, unless the consumer sets `route_by` or `order_by`. The
    /// engine calls this once, before the first poll. `None` orders them by the bytes of
    /// their keys.
    fn default_order(&self) -> Option<Arc<dyn DefaultOrder>>;

    /// Returns whether a consumer that stops at the end of its queues may stop now. It may stop if
    /// the reported end offsets are complete, and no queue with unread messages is about to be
    /// assigned to this member. The engine calls this method repeatedly while every assigned queue
    /// is finished. The method must not block.
    ///
    /// # Errors
    ///
    /// The end cannot be established, for example because no topic matches the subscription. The
    /// consumer stops with this error if it persists.
    fn confirm_end(&mut self) -> Result<bool, SourceError>;

    /// The state of the source as a whole. The engine reads the status after each
    /// [`poll`](Self::poll), so a source should update it during `poll`. This method must not
    /// block.
    fn status(&self) -> SourceStatus;

    /// Asks for time to hand over a revoked queue. `wanted` is the duration that the engine needs.
    /// Returns how long the source will wait before it reports the queue as lost. The engine calls
    /// this for each [`SourceEvent::Revoking`]. A source without a limit returns `wanted`.
    fn revoke_time(&mut self, wanted: Duration) -> Duration;

    /// Completes a [`SourceEvent::Revoking`]: the queue is drained and its last commit has a
    /// result, so another member may take it. The engine also calls it for a queue that has failed,
    /// and after [`QueueLocks::leave_group`].
    fn release(&mut self, queue: QueueId);

    /// Returns a handle that wakes a blocked [`poll`](Self::poll) from any thread.
    fn waker(&self) -> SourceWaker;

    /// Hands the emptied vector of a fetch back to the source for reuse. The default drops it.
    ///
    /// This matters at millions of messages per second, because a recently filled vector is still
    /// in the source thread's CPU cache. Not every vector is returned. [`Emptied`](crate::Emptied)
    /// pools them.
    fn recycle(&mut self, emptied: Vec<Message>) {
        drop(emptied);
    }

    /// Returns a source-specific fix to include in the engine's warning about a symptom. Not a
    /// stable API. Default: `None`.
    #[doc(hidden)]
    fn advice(&self, _symptom: crate::advice::Symptom) -> Option<&'static str> {
        None
    }

    /// The bytes fetched and discarded since the source was created. The engine calls this method
    /// after each [`poll`](Self::poll). The method must not block. A source that does not count
    /// returns zeros.
    fn traffic(&self) -> Traffic;

    /// Returns the interface to the broker's queue locks, if it has any.
    fn locks(&mut self) -> Option<&mut dyn QueueLocks>;

    /// Returns the interface that commits a listener's outputs atomically with its offsets, if the
    /// broker has transactions.
    fn transactions(&mut self) -> Option<&mut dyn Transactions>;

    /// Returns the interface that stores a listener's outputs at least once, before their messages
    /// are committed. It is used only if the source has no [transactions](Self::transactions).
    fn output_sink(&mut self) -> Option<&mut dyn OutputSink>;

    /// Returns an observer of listener calls, if the broker records which messages were consumed.
    /// The engine calls this once, before the first poll.
    fn tracer(&self) -> Option<Arc<dyn MessageTracer>>;

    /// Waits up to `timeout` for pending commits, then leaves the group and closes connections.
    /// Appends the remaining events, especially commit results, to `events`.
    ///
    /// Called once, as the last call. It must return within `timeout` even if the broker is
    /// unavailable, and must leave the group even if a commit failed.
    ///
    /// # Errors
    ///
    /// Describes what failed, by queue if known.
    fn close(
        &mut self,
        timeout: Duration,
        events: &mut Vec<SourceEvent>,
    ) -> Result<(), SourceError>;
}

/// The state of a source as a whole, apart from its queues.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub enum SourceStatus {
    /// The broker responds, and this member belongs to its group. A member that has no queue is
    /// idle, but still counts as working.
    #[default]
    Working,
    /// The broker responds, and this member awaits its assignment.
    Joining,
    /// The broker is unreachable, times out or rejects this client; the error says which, with the
    /// address. This lasts until the status changes.
    Trouble(SourceError),
    /// The source works, but needs an operator's attention. Health lists the error, and the
    /// consumer stays ready. The source logs the error itself.
    Degraded(SourceError),
    /// The source works, but a condition that it has reported as a
    /// [`Hazard::Impairment`](crate::Hazard::Impairment) has not ended. Health lists each of those
    /// reports, and the consumer stays ready. As with `Degraded`, the change to `Working` counts as
    /// a recovery.
    Impaired,
}

/// Counters of the bytes that a source has downloaded. Both are monotonic.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Traffic {
    /// The size of the broker's fetch responses, before decompression.
    pub fetched_bytes: u64,
    /// The size of prefetched messages that were dropped before the engine got them, after
    /// decompression.
    pub discarded_bytes: u64,
}

/// The size limits of one fetch from one queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct FetchLimits {
    /// The maximum number of messages, which is at least 1.
    pub messages: usize,
    /// The maximum total size of keys, payloads and headers in bytes. The first message is returned
    /// even if it is larger.
    pub bytes: usize,
}

impl FetchLimits {
    /// Creates limits of this many messages and bytes.
    pub const fn new(messages: usize, bytes: usize) -> Self {
        Self { messages, bytes }
    }
}

/// The target of a seek.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum SeekTo {
    /// At this position. A position outside the queue causes
    /// [`ResetCause::OutOfRange`](crate::ResetCause::OutOfRange).
    Position(Position),
    /// At the first message that the broker has.
    Earliest,
    /// After the last message.
    Latest,
    /// At the first message with this timestamp or a later one, in milliseconds since 1970 (UTC).
    /// If there is no such message, the seek goes to the queue's end.
    TimestampMs(i64),
}

/// A commit request. [`SourceEvent::CommitResult`] returns it together with the result.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Commit {
    /// The queue.
    pub queue: QueueId,
    /// The next offset to read after a restart. All messages below it are finished.
    pub watermark: Watermark,
    /// Stored with the watermark and returned at the next assignment, if the broker supports that.
    /// It may be empty.
    pub metadata: String,
    /// Correlates the commit with its result.
    pub tag: CommitTag,
}

impl Commit {
    /// Creates a commit request.
    pub fn new(queue: QueueId, watermark: Watermark, metadata: String, tag: CommitTag) -> Self {
        Self { queue, watermark, metadata, tag }
    }
}

/// A number, chosen by the engine, that correlates a commit with its result.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct CommitTag(pub u64);

/// Wakes a blocked [`Source::poll`] from any thread.
///
/// A wake-up is never lost: if no `poll` is waiting, the next one returns at once.
///
/// ```
/// use keylane_source::SourceWaker;
/// use std::sync::atomic::{AtomicBool, Ordering};
/// use std::sync::Arc;
///
/// let woken = Arc::new(AtomicBool::new(false));
/// let waker = SourceWaker::new({
///     let woken = woken.clone();
///     move || woken.store(true, Ordering::Release)
/// });
/// waker.clone().wake();
/// assert!(woken.load(Ordering::Acquire));
/// ```
#[derive(Clone)]
pub struct SourceWaker(Arc<dyn Fn() + Send + Sync>);

impl SourceWaker {
    /// Creates a waker that calls `wake`, which must not block.
    pub fn new(wake: impl Fn() + Send + Sync + 'static) -> Self {
        Self(Arc::new(wake))
    }

    /// Creates a waker that does nothing, for a source whose `poll` never blocks.
    pub fn noop() -> Self {
        Self::new(|| {})
    }

    /// Makes the current `poll` return, or the next one if none is blocked.
    pub fn wake(&self) {
        (self.0)();
    }
}

impl fmt::Debug for SourceWaker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SourceWaker")
    }
}

/// How many messages below a commit the engine may read again, to check the commit's metadata.
#[doc(hidden)]
pub const COMMIT_LOOKBACK: u64 = 512;
