//! Infrequent events that a consumer reports, their log levels, and the observer that receives
//! them.

use std::time::Duration;

use keylane_source::{Offset, Position, QueueId, ResetCause, SeekTo, SourceError, Watermark};

use crate::control::Action;
use crate::report::ShownKey;

mod text;

/// Receives every [`Event`].
///
/// It runs on the thread that emits the event, and must not block. A panic is caught and logged.
/// Events are also logged, with repeated ones summarised.
pub trait Observer: Send + Sync {
    /// Handles an event.
    fn event(&self, event: &Event);
}

impl<F: Fn(&Event) + Send + Sync> Observer for F {
    fn event(&self, event: &Event) {
        self(event);
    }
}

/// An event for the [`Observer`] and the log. `Display` is the log line, except that the log
/// omits keys unless [`log_keys`](crate::ConsumerBuilder::log_keys) is set.
#[derive(Debug, Clone)]
#[non_exhaustive]
#[expect(
    missing_docs,
    reason = "the fields are named after what they are; each variant is described"
)]
pub enum Event {
    /// The consumer is ready: [`Health::ready`](crate::Health::ready) has become true.
    Ready,
    /// The consumer is no longer ready, for this reason.
    #[non_exhaustive]
    NotReady { why: &'static str },
    /// The consumer starts to read a queue. `position` is `None` if the source resolves it: to the
    /// first message, the end, or a time.
    #[non_exhaustive]
    Started { queue: QueueId, epoch: u64, position: Option<Position> },
    /// The lookup of a queue's committed offset failed; it will be retried.
    #[non_exhaustive]
    LookUpFailed { queue: QueueId, error: SourceError, failures: u32, again_in: Duration },
    /// An assigned queue has waited longer than `stall_after` for its lock or its committed offset.
    /// The event is repeated while the queue waits. `error` says why the lock was not granted.
    #[non_exhaustive]
    NotRead {
        queue: QueueId,
        waits_for: &'static str,
        waiting: Duration,
        error: Option<SourceError>,
    },
    /// Another member holds the queue's lock, or the lock request failed.
    #[non_exhaustive]
    LockRefused { queue: QueueId, error: Option<SourceError> },
    /// A queue's lock or membership lease is gone: nothing more is delivered from it.
    #[non_exhaustive]
    LockLost { queue: QueueId },
    /// A rebalance is revoking a queue. The queue is levelled, and its running calls and hooks are
    /// awaited.
    #[non_exhaustive]
    Revoking { queue: QueueId },
    /// A queue was revoked. Everything below `watermark` is finished; `committed` is lower if the
    /// last commit timed out. `unfinished` counts the fetched messages that are redelivered to the
    /// next owner.
    #[non_exhaustive]
    Revoked {
        queue: QueueId,
        watermark: Option<Watermark>,
        committed: Option<Watermark>,
        unfinished: u64,
    },
    /// This call was still running when a revocation, a queue's pause or a seek stopped waiting for
    /// it. Its result is ignored, and it may overlap with the queue's next owner.
    #[non_exhaustive]
    RevokeTimedOut { queue: QueueId, shard: usize, offset: Offset, key: ShownKey },
    /// A queue was lost without a final commit; see [`Revoked`](Self::Revoked) for `unfinished`.
    #[non_exhaustive]
    Lost { queue: QueueId, unfinished: u64 },
    /// A queue's position was reset, which ends its epoch.
    #[non_exhaustive]
    Reset { queue: QueueId, cause: ResetCause },
    /// A fatal error on one queue; the others continue.
    #[non_exhaustive]
    QueueFailed { queue: QueueId, error: SourceError },
    /// A transient error on one queue.
    #[non_exhaustive]
    QueueTrouble { queue: QueueId, error: SourceError },
    /// This message stalls its queue. `lag` is the number of later messages, if known. The event is
    /// repeated while the stall lasts.
    #[non_exhaustive]
    Held {
        queue: QueueId,
        by: HeldBy,
        offset: Offset,
        key: Option<ShownKey>,
        lag: Option<u64>,
        lasting: Duration,
    },
    /// A listener call failed; the message's lane waits.
    #[non_exhaustive]
    Failed {
        queue: QueueId,
        offset: Offset,
        key: ShownKey,
        shard: usize,
        attempts: u32,
        error: String,
        panicked: bool,
        again_in: Option<Duration>,
    },
    /// A batch failed as a whole. Unless the circuit breaker is open, it is retried in smaller
    /// batches, or one by one if it has at most 32 messages.
    #[non_exhaustive]
    BatchFailed { shard: usize, messages: usize, error: String, panicked: bool },
    /// A message was skipped and counts as finished.
    #[non_exhaustive]
    Skipped { queue: QueueId, offset: Offset, key: ShownKey, attempts: u32, reason: String },
    /// A message is in the dead-letter sink.
    #[non_exhaustive]
    DeadLettered { queue: QueueId, offset: Offset, key: ShownKey, attempts: u32, reason: String },
    /// The sink failed to store a dead letter. A transient error is retried; otherwise
    /// `refused_letters` applies.
    #[non_exhaustive]
    DeadLetterFailed {
        queue: QueueId,
        offset: Offset,
        key: ShownKey,
        error: SourceError,
        again_in: Option<Duration>,
    },
    /// A listener call (or a ticket) has been running for longer than the option `stall_after`.
    #[non_exhaustive]
    Stalled {
        queue: QueueId,
        offset: Offset,
        key: ShownKey,
        shard: usize,
        running_for: Duration,
        is_ticket: bool,
    },
    /// A listener's factory or one of its hooks has been running for longer than the option
    /// `stall_after`. Its shard's thread waits for it.
    #[non_exhaustive]
    HookStalled { what: &'static str, shard: usize, running_for: Duration },
    /// A commit failed or timed out, and will be retried.
    #[non_exhaustive]
    CommitFailed { queue: QueueId, watermark: Watermark, error: SourceError, failures: u32 },
    /// This queue's commits succeed again.
    #[non_exhaustive]
    CommitRecovered { queue: QueueId, watermark: Watermark },
    /// The broker is unavailable or rejects this client. The event is repeated while the problem
    /// lasts.
    #[non_exhaustive]
    SourceTrouble { error: SourceError, lasting: Duration },
    /// The source has recovered.
    #[non_exhaustive]
    SourceRecovered { lasted: Duration },
    /// This member awaits its assignment. The event is repeated while the member waits.
    #[non_exhaustive]
    Joining { lasting: Duration },
    /// This member has joined its group, but other members have all queues.
    Idle,
    /// Counts, per queue, the messages that finished after their epoch ended and will be
    /// redelivered. Reported at most once per second.
    #[non_exhaustive]
    StaleCompletions { queues: Vec<(QueueId, u64)> },
    /// The listener's factory failed or panicked. It is retried after a backoff, while the shard's
    /// messages wait.
    #[non_exhaustive]
    NoListener { shard: usize, error: String, failures: u32, again_in: Duration },
    /// A listener's hook or destructor panicked. An observer's panic is only logged.
    #[non_exhaustive]
    HookPanicked { what: &'static str, error: String },
    /// The consumer is stopping, for this reason.
    #[non_exhaustive]
    Stopping { reason: String },
    /// The consumer has stopped. Like the log, `summary` omits keys by default.
    #[non_exhaustive]
    Stopped { summary: String },
    /// A cancelled call failed. No attempt is used up, and the message is redelivered.
    #[non_exhaustive]
    Cancelled { queue: QueueId, offset: Offset, key: ShownKey, error: String, panicked: bool },
    /// The listener returned [`Outcome::TryLater`](crate::Outcome::TryLater).
    #[non_exhaustive]
    Postponed { queue: QueueId, offset: Offset, key: ShownKey, delay: Duration },
    /// A call failed while the circuit breaker was open. No attempt is used up.
    #[non_exhaustive]
    Excused { queue: QueueId, offset: Offset, key: ShownKey, error: String, panicked: bool },
    /// A message is exhausted, rejected or malformed, but the dead-letter budget is used up, so the
    /// message is kept.
    #[non_exhaustive]
    OverBudget { queue: QueueId, offset: Offset, key: ShownKey, again_in: Duration, error: String },
    /// The circuit breaker has opened; `error` is that of the last failed call.
    #[non_exhaustive]
    BreakerOpened { error: String },
    /// The circuit breaker has closed: a call succeeded, or no message is left.
    #[non_exhaustive]
    BreakerClosed { open_for: Duration },
    /// The circuit breaker has exceeded its `open_time_max`, or the dead-letter budget was lifted: the
    /// failure policy applies again.
    #[non_exhaustive]
    BreakerExpired { open_for: Duration },
    /// A tenant's circuit breaker has opened.
    #[non_exhaustive]
    TenantFailing { tenant: ShownKey, error: String },
    /// A tenant's circuit breaker has closed.
    #[non_exhaustive]
    TenantRecovered { tenant: ShownKey, open_for: Duration },
    /// The listener has requested a hold: no call starts during the `delay` for this tenant, or for
    /// any message if `tenant` is `None`.
    #[non_exhaustive]
    HoldStarted { tenant: Option<ShownKey>, delay: Duration },
    /// An operator has ended a hold early.
    #[non_exhaustive]
    HoldReleased { tenant: Option<ShownKey> },
    /// The consumer has started with rules, or its rules have changed. `summary` describes the
    /// first few.
    #[non_exhaustive]
    RulesChanged { rules: usize, summary: String },
    /// Commit metadata exceeds the source's `limit` of characters. Finished messages from this
    /// position on would be redelivered after a restart, and their outputs wait. Emitted at most
    /// every five minutes.
    #[non_exhaustive]
    MetadataTruncated { queue: QueueId, from: Position, limit: usize },
    /// Commit metadata was written under a different routing configuration and is ignored. The
    /// messages that it lists as finished are redelivered.
    #[non_exhaustive]
    RoutingChanged { queue: QueueId },
    /// A backfill that was set to start from a timestamp resumes at the group's committed offsets
    /// instead. Emitted once per topic.
    #[non_exhaustive]
    StartIgnored { topic: &'static str },
    /// The source thread has used a whole core for ten seconds, so it limits throughput.
    /// `is_routing` is whether that thread also runs `route_by`. The `route_threads` option can
    /// move `route_by` to other threads. Emitted at most once an hour.
    #[non_exhaustive]
    SourceThreadSaturated { is_routing: bool },
    /// The spill file is full or failing.
    #[non_exhaustive]
    SpillFailed { error: String },
    /// An operator's action applies to this many messages of a blocked key.
    #[non_exhaustive]
    Unblocked { queue: QueueId, offset: Offset, key: ShownKey, action: Action, messages: u64 },
    /// The application has paused a queue.
    #[non_exhaustive]
    QueuePaused { queue: QueueId },
    /// The application has resumed a queue.
    #[non_exhaustive]
    QueueResumed { queue: QueueId },
    /// A requested seek has taken effect.
    #[non_exhaustive]
    Sought { queue: QueueId, to: SeekTo },
    /// The application has paused the consumer. Repeated while the pause lasts.
    #[non_exhaustive]
    Paused { lasting: Duration },
    /// The application has resumed the consumer.
    #[non_exhaustive]
    Resumed { lasted: Duration },
    /// The listener has kept postponing or rolling back messages for longer than `stall_after`.
    /// `keys` is the number of affected keys, and the event names the message that has waited
    /// longest. The event is repeated while this lasts.
    #[non_exhaustive]
    StillPostponed { queue: QueueId, offset: Offset, key: ShownKey, keys: u64, lasting: Duration },
    /// The queue's last owner did not release it, which suggests a crash. `crashes` is the number
    /// of consecutive owners that ended this way. Emitted only with
    /// [`isolate_crashes`](crate::ConsumerBuilder::isolate_crashes).
    #[non_exhaustive]
    CrashDetected { queue: QueueId, crashes: u32 },
    /// This message was running in two crashes. It is tried once more, alone.
    #[non_exhaustive]
    CrashSuspected { queue: QueueId, offset: Offset, key: ShownKey },
    /// This message was running alone in two crashes. The failure policy applies, without a call.
    #[non_exhaustive]
    CrashBlamed { queue: QueueId, offset: Offset, key: ShownKey },
    /// A revoked queue is released although this shard's `on_revoked` has not returned.
    #[non_exhaustive]
    HookTimedOut { queue: QueueId, shard: usize },
    /// A revocation waits for running calls only for the `allowed` duration, which is less than
    /// `call_timeout`. To avoid overlapping calls, increase the option that `setting` names.
    /// Emitted once, at startup.
    #[non_exhaustive]
    RevokeWaitTooShort { call_timeout: Duration, allowed: Duration, setting: &'static str },
    /// This message was handled with auto-commit off, and its key has had no `Commit` since. The
    /// message keeps its queue's committed offset from advancing. The event is repeated while this
    /// lasts.
    #[non_exhaustive]
    Uncommitted { queue: QueueId, offset: Offset, key: ShownKey, lasting: Duration },
    /// The last commit of a revoked queue, or of a stop, does not cover this many finished
    /// messages. If `is_bound` is true, the number is only an upper bound. `option` names the
    /// source's option that would have stored their offsets.
    #[non_exhaustive]
    WillRedeliver {
        queue: Option<QueueId>,
        messages: u64,
        is_bound: bool,
        option: Option<&'static str>,
    },
    /// A stop has taken several seconds. `remaining` is the time left until its deadline. The event
    /// is repeated until the stop completes.
    #[non_exhaustive]
    StopWaiting { waits_for: String, remaining: Duration },
    /// The stop's deadline has passed before this shard's `on_stop` has returned.
    #[non_exhaustive]
    StopHookTimedOut { shard: usize },
    /// The wait for a queue's running calls has timed out. `setting` names the option that limits
    /// the wait. [`RevokeTimedOut`](Self::RevokeTimedOut) follows for each shard that still has a
    /// running call.
    #[non_exhaustive]
    RevokeWaitEnded { queue: QueueId, setting: &'static str },
    /// Other members have held the locks of this many assigned queues for some seconds. `advice` is
    /// the fix that the source suggests. The event is repeated every few minutes while the wait
    /// lasts.
    #[non_exhaustive]
    WaitingForLocks { queues: usize, lasting: Duration, advice: Option<&'static str> },
    /// Most messages of a topic have no key, or its keys do not repeat. `what` says which, and
    /// names the fix. Each of the two cases is reported at most once an hour for each topic.
    #[non_exhaustive]
    UnsuitableKeys { topic: &'static str, what: String },
}

/// A hold at least this long is logged as a warning and reported as a health problem.
pub(crate) const LONG_HOLD: Duration = Duration::from_secs(10);

/// The cause of a queue's backpressure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum HeldBy {
    /// The queue's in-flight messages or bytes have reached the budget.
    Budget,
    /// The first unfinished message has failed, and waits for its next attempt or for the
    /// dead-letter sink. Later messages have filled the budget or the span.
    Failure,
    /// The first unfinished message has `span_max` messages behind it.
    Span,
    /// Messages that succeeded but were never committed fill the budget. A listener with
    /// auto-commit off must return `Commit` periodically.
    Uncommitted,
    /// No message of this queue is in flight, but its next message is larger than the budget that
    /// other queues leave free. A message larger than the whole budget waits until nothing is in
    /// flight in any queue, or for two seconds if no other large message exceeds the budget.
    Size,
    /// One key's backlog has reached a limit while workers are idle: head-of-line blocking.
    Key,
    /// This message is a [barrier](crate::ConsumerBuilder::barrier), or a barrier waits for this
    /// message.
    Barrier,
    /// A RocketMQ queue changes between messages with and without a sharding key, and the later
    /// ones wait for this message.
    ShardingChange,
}

/// How long the budget, the span or a barrier may stall a queue before that is logged as a warning.
const NEWS: Duration = Duration::from_secs(30);

/// The start of the reason for skipping a message that is out of attempts.
pub(crate) const EXHAUSTED: &str = "attempts exhausted";

/// The start of the reason for skipping a message whose dead letter cannot be stored.
pub(crate) const REFUSED: &str = "the dead-letter sink refused it";

impl Event {
    /// Returns the event's log level. A loss is an error. A failure that a retry may cure is a
    /// warning, and the source loop logs an error if it lasts.
    pub(crate) fn level(&self) -> log::Level {
        match self {
            Self::Ready
            | Self::NotReady { .. }
            | Self::Started { .. }
            | Self::Revoking { .. }
            | Self::QueuePaused { .. }
            | Self::QueueResumed { .. }
            | Self::Resumed { .. }
            | Self::MetadataTruncated { .. }
            | Self::Revoked { .. }
            | Self::CommitRecovered { .. }
            | Self::SourceRecovered { .. }
            | Self::Idle
            | Self::BreakerClosed { .. }
            | Self::TenantRecovered { .. }
            | Self::RulesChanged { .. }
            | Self::HoldReleased { .. }
            | Self::Stopping { .. }
            | Self::Stopped { .. } => log::Level::Info,
            Self::Joining { lasting } | Self::Paused { lasting } if lasting.is_zero() => {
                log::Level::Info
            }
            Self::HoldStarted { delay, .. } if *delay < LONG_HOLD => log::Level::Info,
            Self::Skipped { reason, .. } if reason.is_empty() => log::Level::Debug,
            // Any other skip was requested by the listener or an operator.
            Self::Skipped { reason, .. }
                if reason.starts_with(EXHAUSTED) || reason.starts_with(REFUSED) =>
            {
                log::Level::Error
            }
            Self::Reset { cause: ResetCause::Moved { .. }, .. } => log::Level::Warn,
            // `WaitingForLocks` summarises these.
            Self::LockRefused { error: None, .. } => log::Level::Debug,
            // Brief backpressure from a slow listener is normal.
            Self::Held {
                by: HeldBy::Budget | HeldBy::Span | HeldBy::Barrier | HeldBy::ShardingChange,
                lasting,
                ..
            } if *lasting < NEWS => log::Level::Debug,
            Self::QueueFailed { .. }
            | Self::Reset { .. }
            | Self::DeadLettered { .. }
            | Self::UnsuitableKeys { .. }
            | Self::RevokeTimedOut { .. }
            | Self::RevokeWaitEnded { .. }
            | Self::HookTimedOut { .. }
            | Self::StopHookTimedOut { .. }
            | Self::NoListener { .. }
            | Self::CrashSuspected { .. }
            | Self::CrashBlamed { .. }
            | Self::BreakerExpired { .. }
            | Self::HookPanicked { .. }
            | Self::DeadLetterFailed { again_in: None, .. } => log::Level::Error,
            Self::Cancelled { panicked: false, .. } | Self::Postponed { .. } => log::Level::Debug,
            _ => log::Level::Warn,
        }
    }
}
