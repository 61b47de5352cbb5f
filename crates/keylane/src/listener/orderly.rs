//! A listener modelled on RocketMQ's `MessageListenerOrderly`, for both ordered modes.
//!
//! A message is *kept* if it has been handled with `auto_commit` off, and is not committed yet.
//!
//! | status | `auto_commit` on | `auto_commit` off |
//! | --- | --- | --- |
//! | `Success` | the batch and all kept messages are finished | the batch is kept until a later `Commit` |
//! | `Commit` | as `Success` | the batch and all kept messages are finished |
//! | `Rollback` | as with `auto_commit` off, or as `Success` with `rollback_acknowledges` | this batch and all kept messages are redelivered |
//! | `SuspendCurrentQueueAMoment`, panic | this batch is redelivered; a message that was alone in it uses an attempt | as with `auto_commit` on; kept messages stay kept |
//!
//! Messages are redelivered after the suspend time. Until then their lane is blocked: the key in
//! key-sharded mode, the queue in queue-locked mode. Unlike in the Java client, `Rollback`
//! redelivers with `auto_commit` on, and a suspended batch is retried one message at a time.

use std::fmt;
use std::ops::Range;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use keylane_source::{Message, Offset, QueueId};

use super::message_trace::Tracing;
use super::{Env, Tracer, Work};
use crate::marked::Mark;
use crate::outcome::BoxError;
use crate::pipeline::{Call, CancelReason, CancelSignal, Verdict, Verdicts};
#[cfg(feature = "opentelemetry")]
use crate::telemetry::{Traced, Traces};
use crate::text::error_chain;

/// The bounds of the suspend time, which are those of RocketMQ.
const SUSPEND_MIN: Duration = Duration::from_millis(10);
const SUSPEND_MAX: Duration = Duration::from_secs(30);
/// The default of RocketMQ's `suspendCurrentQueueTimeMillis`.
pub(super) const SUSPEND_DEFAULT: Duration = Duration::from_secs(1);

/// The result of an [`OrderlyListener`]'s call.
#[must_use]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OrderlyStatus {
    /// The messages are handled. With `auto_commit` off, they stay uncommitted and count against
    /// the budget until a later `Commit`.
    Success,
    /// The messages are handled, and are committed together with the earlier uncommitted messages
    /// of their key, or of their queue in queue-locked mode.
    Commit,
    /// The lane's uncommitted messages are redelivered, in order. No attempt is counted.
    ///
    /// With `auto_commit` on, Java acknowledges the messages instead: see
    /// [`rollback_acknowledges`](super::listen::Orderly::rollback_acknowledges).
    Rollback,
    /// These messages are redelivered after the suspend time, one at a time. An attempt is counted
    /// only for a message that is suspended alone, so a bad message does not use up the attempts of
    /// the other messages in its batch.
    SuspendCurrentQueueAMoment,
}

/// A listener that handles the messages of one lane at a time: of one key in key-sharded mode, of
/// one queue in queue-locked mode. `start` rejects it in concurrent mode.
///
/// Use it with [`listen::per_shard`](super::listen::per_shard); for a closure, see
/// [`listen::orderly`](super::listen::orderly). See [`Listener`](super::Listener) about threads,
/// state and panics.
pub trait OrderlyListener: Send + 'static {
    /// Handles the messages, at most `batch_max` of them, in order of offset.
    fn consume(&mut self, messages: &[Message], context: &mut OrderlyContext) -> OrderlyStatus;

    /// Called when a queue's epoch has ended. See
    /// [`Listener::on_revoked`](super::Listener::on_revoked).
    ///
    /// Implement it if you turn auto-commit off. An instance that has left messages of another
    /// queue uncommitted is not replaced, because that would lose their work.
    fn on_revoked(&mut self, queue: QueueId) {
        let _ = queue;
        super::per_shard::default_hook();
    }

    /// Called when the consumer stops. See [`Listener::on_stop`](super::Listener::on_stop).
    fn on_stop(&mut self) {}
}

/// The context of an orderly call. Its settings apply to that call only.
pub struct OrderlyContext {
    auto_commit: bool,
    suspend: Duration,
    queue: QueueId,
    /// The offset of the first message.
    offset: Offset,
    attempt: u32,
    deadline: Option<Instant>,
    error: Option<String>,
    mark: Option<Mark>,
    /// The call's cancellation signal; `None` in unit tests. A panic cannot leave it half updated,
    /// so the context stays unwind-safe.
    signal: Option<AssertUnwindSafe<CancelSignal>>,
}

impl OrderlyContext {
    pub(super) fn new(call: &Call, env: Env<'_>, suspend: Duration) -> Self {
        Self {
            auto_commit: true,
            suspend,
            queue: call.messages[0].queue(),
            offset: call.messages[0].offset(),
            attempt: call.attempt(0),
            deadline: call.deadline(),
            error: None,
            mark: None,
            signal: Some(AssertUnwindSafe(CancelSignal::new(env.shared, &call.runs[0].epoch))),
        }
    }

    /// Returns whether `Success` commits. Default: `true`.
    pub fn auto_commit(&self) -> bool {
        self.auto_commit
    }

    /// Sets whether `Success` commits.
    ///
    /// With order per key, every key needs its own `Commit`. A key without a `Commit` blocks its
    /// queue's offset, which [`Event::Uncommitted`](crate::Event::Uncommitted) reports. A consumer
    /// that never commits stalls at its in-flight limit, and reports
    /// [`HeldBy::Uncommitted`](crate::status::HeldBy).
    pub fn set_auto_commit(&mut self, auto_commit: bool) {
        self.auto_commit = auto_commit;
    }

    /// Returns how long the lane waits if this call suspends it. Default: 1 s, or the time that the
    /// listener was created with.
    pub fn suspend_current_queue_time(&self) -> Duration {
        self.suspend
    }

    /// Sets the suspend time of this call, clamped to between 10 ms and 30 s.
    pub fn set_suspend_current_queue_time(&mut self, suspend: Duration) {
        self.suspend = suspend.clamp(SUSPEND_MIN, SUSPEND_MAX);
    }

    /// Sets the reason for a
    /// [`SuspendCurrentQueueAMoment`](OrderlyStatus::SuspendCurrentQueueAMoment) from this call.
    /// Logs, health and the dead letter show it. Other statuses ignore it. A
    /// [`Permanent`](crate::Permanent) error dead-letters its message instead of suspending the
    /// key. [`Unavailable`](crate::Unavailable) and [`Throttled`](crate::Throttled) also have their
    /// usual effects.
    pub fn set_error(&mut self, error: impl Into<BoxError>) {
        let error = error.into();
        self.error = Some(error_chain(&*error));
        self.mark = Mark::of(&*error);
    }

    /// Returns the queue of the messages.
    pub fn queue(&self) -> QueueId {
        self.queue
    }

    /// Returns the number of this attempt for the first message, starting at 1.
    pub fn attempt(&self) -> u32 {
        self.attempt
    }

    /// Returns whether the call [is cancelled](crate::Context::is_cancelled). Suspending then does
    /// not count as an attempt, except after a timeout.
    pub fn is_cancelled(&self) -> bool {
        self.signal.as_ref().is_some_and(|signal| signal.is_cancelled(self.deadline))
    }

    /// Returns why the call [is cancelled](Self::is_cancelled), if it is.
    pub fn cancel_reason(&self) -> Option<CancelReason> {
        self.signal.as_ref()?.report(self.offset, self.deadline)
    }
}

impl fmt::Debug for OrderlyContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OrderlyContext")
            .field("queue", &self.queue)
            .field("auto_commit", &self.auto_commit)
            .field("suspend", &self.suspend)
            .finish_non_exhaustive()
    }
}

/// What `Rollback` means while auto-commit is on. All instances of a listener share it.
pub(super) struct AutoCommitRollback {
    acknowledges: bool,
    has_warned: AtomicBool,
}

impl AutoCommitRollback {
    pub(super) fn new(acknowledges: bool) -> Arc<Self> {
        Arc::new(Self { acknowledges, has_warned: AtomicBool::new(false) })
    }

    /// Returns the status that `Rollback` is treated as, and logs a warning the first time.
    fn resolve(&self, first: &Message) -> OrderlyStatus {
        let (status, effect) = match self.acknowledges {
            true => {
                (OrderlyStatus::Success, "rollback_acknowledges is set, so it is not redelivered")
            }
            false => (
                OrderlyStatus::Rollback,
                "it is redelivered without an attempt limit, and blocks later messages of its key. \
                 RocketMQ's Java client acknowledges it; rollback_acknowledges(true) does the same",
            ),
        };
        if !self.has_warned.swap(true, Ordering::Relaxed) {
            log::warn!(
                target: "keylane",
                "the listener returned Rollback with auto-commit on for {} at {}: {effect}. This is \
                 logged once",
                first.queue(),
                first.offset()
            );
        }
        status
    }
}

pub(crate) struct PerOrderly {
    listener: Box<dyn OrderlyListener>,
    suspend: Duration,
    rollback: Arc<AutoCommitRollback>,
}

impl PerOrderly {
    pub(super) fn new(
        listener: Box<dyn OrderlyListener>,
        suspend: Duration,
        rollback: &Arc<AutoCommitRollback>,
    ) -> Self {
        let suspend = suspend.clamp(SUSPEND_MIN, SUSPEND_MAX);
        Self { listener, suspend, rollback: Arc::clone(rollback) }
    }
}

impl Work for PerOrderly {
    fn run(&mut self, call: &Call, _messages: Range<usize>, env: Env<'_>, verdicts: &mut Verdicts) {
        let mut context = OrderlyContext::new(call, env, self.suspend);
        call.count_delivered(call.len());
        let status = match self.listener.consume(&call.messages, &mut context) {
            OrderlyStatus::Rollback if context.auto_commit => {
                self.rollback.resolve(&call.messages[0])
            }
            status => status,
        };
        settle(call, status, &context, verdicts);
    }

    fn blame(&mut self, call: &Call, error: &str, verdicts: &mut Verdicts) -> Option<usize> {
        verdicts.clear();
        verdicts.suspend(call, error, self.suspend, true);
        None
    }

    fn on_revoked(&mut self, queue: QueueId) {
        self.listener.on_revoked(queue);
    }

    fn on_stop(&mut self) {
        self.listener.on_stop();
    }

    fn with_tracer(self: Box<Self>, tracer: Tracer) -> Box<dyn Work> {
        Box::new(Self { listener: Box::new(Tracing::new(self.listener, tracer)), ..*self })
    }

    #[cfg(feature = "opentelemetry")]
    fn with_spans(self: Box<Self>, traces: Traces) -> Box<dyn Work> {
        Box::new(Self { listener: Box::new(Traced::new(self.listener, traces)), ..*self })
    }
}

/// Converts an orderly call's status into verdicts, according to the table at the top of this file.
pub(crate) fn settle(
    call: &Call,
    status: OrderlyStatus,
    context: &OrderlyContext,
    verdicts: &mut Verdicts,
) {
    if call.has_reported_any_loss() {
        return verdicts.return_from(call, 0);
    }
    let suspend = context.suspend;
    match (status, context.auto_commit) {
        (OrderlyStatus::Success, true) | (OrderlyStatus::Commit, _) => {
            verdicts.decide_all(call, || Verdict::Keep, Verdict::Commit);
        }
        (OrderlyStatus::Success, false) => {
            verdicts.decide_all(call, || Verdict::Keep, Verdict::Keep);
        }
        // This also rolls back the messages that earlier calls kept with auto-commit off.
        (OrderlyStatus::Rollback, _) => {
            verdicts.decide_all(call, || Verdict::Keep, Verdict::Rollback(suspend));
        }
        (OrderlyStatus::SuspendCurrentQueueAMoment, _) => {
            let error = context.error.as_deref().unwrap_or("the listener suspended its lane");
            match context.mark {
                Some(mark) => verdicts.marked_whole(call, mark, error),
                None => verdicts.suspend(call, error, suspend, false),
            }
        }
    }
}

#[cfg(test)]
impl OrderlyContext {
    /// Creates a context with the defaults of a real call.
    pub(crate) fn for_test(queue: QueueId, auto_commit: bool) -> Self {
        Self {
            auto_commit,
            suspend: SUSPEND_DEFAULT,
            queue,
            offset: Offset::new(0).expect("it is in range"),
            attempt: 1,
            deadline: None,
            error: None,
            mark: None,
            signal: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_suspend_time_is_held_to_its_range() {
        let mut context = OrderlyContext::for_test(QueueId::new("orderly", 0), true);
        assert_eq!(context.suspend_current_queue_time(), Duration::from_secs(1));
        for (asked, got) in [(0, 10), (10, 10), (500, 500), (30_000, 30_000), (60_000, 30_000)] {
            context.set_suspend_current_queue_time(Duration::from_millis(asked));
            assert_eq!(context.suspend_current_queue_time(), Duration::from_millis(got));
        }
    }
}
