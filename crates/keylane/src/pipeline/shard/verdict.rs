//! Verdicts: the engine's form of the listener's result for each message of a call.
//!
//! Some verdicts come only from an *orderly listener*, which has RocketMQ's orderly interface. It
//! gets the messages of one lane per call, and can suspend them. With auto-commit off, it also
//! commits them or rolls them back itself.

use std::collections::HashSet;
use std::error::Error;
use std::sync::Arc;
use std::time::{Duration, Instant};

use keylane_source::{DeadLetterReason, Message, Offset, Output};

use super::call::Call;
use crate::marked::Mark;
use crate::outcome::{BatchOutcome, BoxError, Handled, Outcome, TicketId};
use crate::pipeline::flow::admission::RETRY_AFTER_MAX;
use crate::pipeline::flow::cancel::CancelReason;
use crate::pipeline::shared::chunk::{LaneId, LaneName, Tag};
use crate::pipeline::shared::epoch::Epoch;
use crate::pipeline::shared::gate::Gate;
use crate::pipeline::shared::outputs::{self, Declined};
use crate::text::{capped, error_chain};

const NO_OUTPUTS: &str = "the listener has returned outputs, but the source stores none; Kafka \
    needs `enable_outputs`, or in a service the setting kafka.enable_outputs";

/// The result for one message of a call.
#[derive(Debug)]
pub(crate) enum Verdict {
    /// The message succeeded.
    Done,
    /// The message succeeded, and produced these outputs.
    DoneWith(Vec<Output>),
    /// The message is skipped for this reason, and counts as finished.
    Skip(String),
    /// The attempt failed. `requested_delay` is the retry delay that the listener requested, if
    /// any.
    Failed {
        error: Arc<str>,
        requested_delay: Option<Duration>,
        panicked: bool,
    },
    /// The message failed after its call was cancelled. It is redelivered, and no attempt is
    /// counted.
    Cancelled {
        error: Arc<str>,
        panicked: bool,
    },
    /// The listener returned a success after it had seen that the queue was lost, so it may have
    /// skipped its work. This counts as a stale result, and is no evidence that the downstream
    /// service works.
    Stale,
    /// The message failed during an outage, as flow control has determined in `review.rs`. It is
    /// retried, and no attempt is counted.
    Excused {
        error: Arc<str>,
        requested_delay: Option<Duration>,
        panicked: bool,
    },
    /// The message has not failed, and is redelivered after the delay.
    Postponed(Duration),
    /// Like `Postponed`, but the other messages of this scope also wait for the delay.
    Held(Scope, Duration),
    /// The downstream service did not accept the message. It is retried, and no attempt is counted.
    Refused(Refusal),
    /// The listener rejected the message. It is dead-lettered if the dead-letter budget allows
    /// that, and otherwise [refused](Self::Refused).
    Rejected(Arc<str>),
    /// The message cannot be decoded. It is dead-lettered once the dead-letter budget allows that.
    Malformed(Arc<str>),
    DeadLetter(DeadLetterReason),
    /// The consumer stops, and the message stays unfinished.
    Stop(String),
    /// The listener will report the result later, through this ticket.
    Deferred(TicketId),
    /// The message's future is pending, or its listener hangs, so it continues in a separate call.
    Continues,
    /// The message was not delivered, or its result is ignored. It is redelivered, and no attempt
    /// is counted.
    Returned,
    /// The message's batch failed as a whole, and is [split](super::settle::split). No attempt is
    /// counted.
    Split,
    /// An orderly listener, which handles one lane per call, has suspended the batch that starts
    /// with this message. The lane waits for the delay, and the batch is then retried one message
    /// at a time. No attempt is counted.
    Suspended {
        error: Arc<str>,
        delay: Duration,
    },
    /// The message succeeded with auto-commit off. It is finished once the listener commits its
    /// lane.
    Keep,
    /// The message succeeded. The earlier messages that its lane has [kept](Self::Keep) are
    /// committed too.
    Commit,
    /// This message is redelivered after the delay, together with its lane's earlier uncommitted
    /// messages. No attempt is counted.
    Rollback(Duration),
}

/// Which other messages are delayed together with a message whose verdict is
/// [`Held`](Verdict::Held).
#[derive(Debug, Clone, Copy)]
pub(crate) enum Scope {
    /// Only the message's key. Flow control extends the delay to the tenant or the consumer if
    /// other keys are throttled too.
    Unknown,
    Tenant,
    All,
}

/// A failure that does not count as an attempt.
#[derive(Debug)]
pub(crate) struct Refusal {
    pub(super) error: Arc<str>,
    pub(super) cause: Cause,
    /// A circuit breaker is open and paces the retry, so no backoff is needed.
    pub(super) is_excused: bool,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Cause {
    Unavailable {
        retry_after: Option<Duration>,
    },
    /// The listener rejected the message, and the dead-letter budget is used up.
    OverBudget,
}

impl Verdict {
    /// Converts the listener's result for one message.
    pub(crate) fn of(handled: Handled) -> Self {
        match handled {
            Ok(Outcome::Done) => Self::Done,
            Ok(Outcome::DoneWith(outputs)) => Self::DoneWith(outputs),
            Ok(Outcome::Retry) => Self::failed("the listener requested a retry", None),
            Ok(Outcome::RetryAfter(delay)) => {
                Self::failed("the listener requested a retry", Some(delay))
            }
            Ok(Outcome::DeadLetter(reason)) => {
                Self::DeadLetter(DeadLetterReason::Listener(capped(reason).into()))
            }
            Ok(Outcome::TryLater(delay)) => Self::Postponed(delay),
            Ok(Outcome::HoldTenant(delay)) => Self::Held(Scope::Tenant, delay),
            Ok(Outcome::Throttled(delay)) => Self::Held(Scope::Unknown, delay),
            Ok(Outcome::HoldAll(delay)) => Self::Held(Scope::All, delay),
            Ok(Outcome::Reject(reason)) => Self::Rejected(capped(reason).into()),
            Ok(Outcome::Malformed(reason)) => Self::Malformed(capped(reason).into()),
            Ok(Outcome::Unavailable(error)) => Self::of_error(&error),
            Ok(Outcome::Skip(reason)) => Self::Skip(capped(reason)),
            Ok(Outcome::Stop(reason)) => Self::Stop(capped(reason)),
            Ok(Outcome::Deferred(deferred)) => Self::Deferred(deferred.0),
            Err(error) => Self::of_error(&*error),
        }
    }

    fn of_error(error: &(dyn Error + 'static)) -> Self {
        match Mark::of(error) {
            Some(mark) => Self::marked(mark, error_chain(error).into()),
            None => Self::failed(&error_chain(error), None),
        }
    }

    fn marked(mark: Mark, error: Arc<str>) -> Self {
        match mark {
            Mark::Permanent => Self::Malformed(error),
            Mark::Unavailable { retry_after } => {
                let retry_after = retry_after.map(|delay| delay.min(RETRY_AFTER_MAX));
                Self::refused(error, Cause::Unavailable { retry_after })
            }
            Mark::Throttled(delay) => Self::Held(Scope::Unknown, delay),
        }
    }

    /// Converts the result of a ticket or a future, neither of which may defer the message.
    pub(crate) fn from_final_result(handled: Handled) -> Self {
        match Self::of(handled) {
            Self::Deferred(_) => Self::failed("a message cannot be deferred twice", None),
            verdict => verdict,
        }
    }

    pub(crate) fn failed(error: &str, requested_delay: Option<Duration>) -> Self {
        Self::Failed { error: error.into(), requested_delay, panicked: false }
    }

    pub(super) fn refused(error: Arc<str>, cause: Cause) -> Self {
        Self::Refused(Refusal { error, cause, is_excused: false })
    }

    pub(crate) fn panicked(error: &str) -> Self {
        Self::Failed { error: error.into(), requested_delay: None, panicked: true }
    }

    /// Discards a result that would finish the message, if the listener has read
    /// [`CancelReason::Lost`] for it.
    pub(crate) fn unless_lost(self, epoch: &Epoch, offset: Offset) -> Self {
        let finishes = matches!(self, Self::Done | Self::DoneWith(_) | Self::Skip(_));
        if !finishes || !epoch.reported_losses.contains(offset) {
            return self;
        }
        if !epoch.phase().counts_results() {
            return Self::Stale;
        }
        let error = "the result came after the listener had seen that the queue was lost";
        Self::Cancelled { error: error.into(), panicked: false }
    }

    /// Turns the failure of a cancelled call into a redelivery that does not count as an attempt.
    /// The verdict becomes `Cancelled`, or `Returned` for a failed batch.
    pub(crate) fn cancel(&mut self) {
        match self {
            Self::Failed { error, panicked, .. } => {
                *self = Self::Cancelled { error: Arc::clone(error), panicked: *panicked };
            }
            Self::Refused(Refusal { error, .. }) | Self::Suspended { error, .. } => {
                *self = Self::Cancelled { error: Arc::clone(error), panicked: false };
            }
            Self::Split => *self = Self::Returned,
            _ => {}
        }
    }

    /// Buffers the message's outputs in the epoch, and returns the resulting verdict.
    pub(super) fn keep_outputs(self, message: &Message, tag: &Tag, epoch: &Epoch) -> Self {
        let Self::DoneWith(outputs) = self else { return self };
        let key = match epoch.outputs.is_transactional() {
            true => tag.listed_name(message, epoch).stable_hash(epoch.salt),
            false => 0,
        };
        let cause = outputs::Cause { offset: message.offset(), key, size: message.size() };
        match epoch.outputs.keep(cause, outputs) {
            Ok(()) => Self::Done,
            // No retry can succeed, and the failure policy would give up valid messages.
            Err(Declined::Unsupported) => Self::Stop(NO_OUTPUTS.to_owned()),
            Err(Declined::Undecided(delay)) => Self::Postponed(delay),
            Err(Declined::Unstorable(error)) => Self::failed(&error, None),
        }
    }

    pub(super) fn is_success(&self) -> bool {
        matches!(self, Self::Done | Self::Keep | Self::Commit)
    }

    /// Returns whether idle flow control can ignore this result.
    pub(super) fn is_routine(&self) -> bool {
        self.is_success()
            || matches!(self, Self::Skip(_) | Self::Deferred(_) | Self::Continues | Self::Returned)
    }

    /// Returns whether the message itself may have caused this failure. If so, the next batch that
    /// contains the message would fail too.
    pub(super) fn may_be_own_fault(&self) -> bool {
        matches!(
            self,
            Self::Failed { .. }
                | Self::Refused(Refusal { cause: Cause::OverBudget, is_excused: false, .. })
                | Self::Rejected(_)
                | Self::Malformed(_)
                | Self::DeadLetter(_)
        )
    }

    /// Returns whether later messages of the lane have to wait.
    fn blocks_lane(&self) -> bool {
        match self {
            Self::Done | Self::DoneWith(_) | Self::Skip(_) | Self::Keep | Self::Commit => false,
            Self::Failed { .. }
            | Self::Cancelled { .. }
            | Self::Stale
            | Self::Excused { .. }
            | Self::Postponed(_)
            | Self::Held(..)
            | Self::Refused(_)
            | Self::Rejected(_)
            | Self::Malformed(_)
            | Self::DeadLetter(_)
            | Self::Stop(_)
            | Self::Deferred(_)
            | Self::Continues
            | Self::Returned
            | Self::Split
            | Self::Suspended { .. }
            | Self::Rollback(_) => true,
        }
    }
}

/// The verdicts for a call's messages, in order. Nothing is stored while every verdict is `Done`,
/// which is the case for nearly every call.
#[derive(Debug, Default)]
pub(crate) struct Verdicts {
    pub(super) all: Vec<Verdict>,
    blocked: Option<Box<Blocked>>,
    /// Set if the call failed as a whole: the error, and whether it was a panic.
    pub(super) whole: Option<(Arc<str>, bool)>,
    /// When the async runtime began to run the call, which may be well after the shard started it.
    pub(crate) begun_at: Option<Instant>,
    /// The call's future was pending at least once.
    pub(crate) has_waited: bool,
}

/// The lanes and keys whose later messages in the call are blocked by an earlier verdict.
#[derive(Debug, Default)]
struct Blocked {
    lanes: HashSet<LaneId>,
    /// Keys with an open ticket or a pending future. These are blocked in all queues.
    keys: HashSet<LaneName>,
}

impl Verdicts {
    pub(crate) fn all_done(&self) -> bool {
        self.all.is_empty()
    }

    pub(crate) fn clear(&mut self) {
        self.all.clear();
        self.blocked = None;
        self.whole = None;
        self.begun_at = None;
        self.has_waited = false;
    }

    pub(super) fn take(&mut self, index: usize) -> Verdict {
        std::mem::replace(&mut self.all[index], Verdict::Done)
    }

    /// Keeps only the verdict at `index`, for a call that was cut down to that message.
    pub(super) fn keep_only(&mut self, index: usize) {
        if !self.all.is_empty() {
            self.all.swap(0, index);
            self.all.truncate(1);
        }
    }

    /// Returns whether the message may be delivered. If an earlier message of the same lane is
    /// blocking, marks this message as returned instead. Must be called in order of index.
    #[inline]
    pub(crate) fn admits(&mut self, call: &Call, index: usize) -> bool {
        self.blocked.is_none() || self.check_blocked(call, index)
    }

    #[cold]
    fn check_blocked(&mut self, call: &Call, index: usize) -> bool {
        let Some(blocked) = &self.blocked else { return true };
        let lane = call.lane(index);
        if !blocked.lanes.contains(&lane) && !blocked.keys.contains(&lane.name) {
            return true;
        }
        self.all[index] = Verdict::Returned;
        false
    }

    /// Records a message's verdict. Must be called in order of index, and only for
    /// [admitted](Self::admits) messages.
    pub(crate) fn decide(&mut self, call: &Call, index: usize, mut verdict: Verdict) {
        if matches!(verdict, Verdict::DoneWith(_)) {
            let epoch = &call.run(index).epoch;
            verdict = verdict.keep_outputs(&call.messages[index], &call.tags[index], epoch);
        }
        if matches!(verdict, Verdict::Done) {
            return;
        }
        if self.all.is_empty() {
            self.all.resize_with(call.len(), || Verdict::Done);
            call.progress.forbid_cut();
        }
        if verdict.blocks_lane() && index + 1 < call.len() {
            let blocked = self.blocked.get_or_insert_default();
            let lane = call.lane(index);
            // An unordered message has a unique lane name, so it blocks no other message.
            if matches!(verdict, Verdict::Deferred(_) | Verdict::Continues) {
                blocked.keys.insert(lane.name.clone());
            }
            blocked.lanes.insert(lane);
        }
        self.all[index] = verdict;
    }

    /// [Turns](Verdict::cancel) the failures of cancelled messages into redeliveries that do not
    /// count as attempts. A batch is cancelled as a whole.
    pub(crate) fn excuse_cancelled(&mut self, call: &Call, gate: &Gate, per_message: bool) {
        if self.all_done() || call.cancel_reason(gate).is_none() {
            return;
        }
        self.whole.take_if(|(_, panicked)| !*panicked);
        for (index, verdict) in self.all.iter_mut().enumerate() {
            if !per_message || CancelReason::of(gate, &call.run(index).epoch).is_some() {
                verdict.cancel();
            }
        }
    }

    /// Marks the message at index `from` and all later messages as returned.
    pub(crate) fn return_from(&mut self, call: &Call, from: usize) {
        for index in from..call.len() {
            self.decide(call, index, Verdict::Returned);
        }
    }

    /// Records a failure of the call as a whole. If the call has a single message, an attempt is
    /// counted. A batch is split instead.
    pub(crate) fn failed_whole(&mut self, call: &Call, error: &str, panicked: bool) {
        if call.len() == 1 {
            let error = error.into();
            return self.decide(
                call,
                0,
                Verdict::Failed { error, requested_delay: None, panicked },
            );
        }
        self.whole = Some((error.into(), panicked));
        for index in 0..call.len() {
            self.decide(call, index, Verdict::Split);
        }
    }

    /// Records an error that a batch listener has returned.
    pub(crate) fn batch_error(&mut self, call: &Call, error: BoxError) {
        match Mark::of(&*error) {
            Some(mark) => self.marked_whole(call, mark, &error_chain(&*error)),
            None => self.failed_whole(call, &error_chain(&*error), false),
        }
    }

    /// Records a marked error of the call as a whole. A permanent one splits a batch, to find the
    /// message at fault. The others are no message's fault, and apply to all.
    pub(crate) fn marked_whole(&mut self, call: &Call, mark: Mark, error: &str) {
        if mark == Mark::Permanent && call.len() > 1 {
            return self.failed_whole(call, error, false);
        }
        let error: Arc<str> = error.into();
        for index in 0..call.len() {
            if !self.admits(call, index) {
                continue;
            }
            self.decide(call, index, Verdict::marked(mark, Arc::clone(&error)));
        }
    }

    /// Records that the call's messages, all of one lane, are to be redelivered after the delay. As
    /// in [`failed_whole`](Self::failed_whole), an attempt is counted only for a single message.
    pub(crate) fn suspend(&mut self, call: &Call, error: &str, delay: Duration, panicked: bool) {
        let error: Arc<str> = error.into();
        if call.len() == 1 {
            return self.decide(
                call,
                0,
                Verdict::Failed { error, requested_delay: Some(delay), panicked },
            );
        }
        self.whole = Some((Arc::clone(&error), panicked));
        self.decide(call, 0, Verdict::Suspended { error, delay });
        for index in 1..call.len() {
            self.decide(call, index, Verdict::Split);
        }
    }

    pub(super) fn is_suspension(&self) -> bool {
        matches!(self.all.first(), Some(Verdict::Suspended { .. }))
    }

    /// Records the `last` verdict for the last message. The `all` closure supplies the verdict for
    /// each other message.
    pub(crate) fn decide_all(&mut self, call: &Call, all: impl Fn() -> Verdict, last: Verdict) {
        for index in 0..call.len() - 1 {
            self.decide(call, index, all());
        }
        self.decide(call, call.len() - 1, last);
    }

    /// Discards the results of a batch whose listener has read [`CancelReason::Lost`]. Only a
    /// request to stop still applies.
    #[cold]
    fn discard_batch(&mut self, call: &Call, outcome: BatchOutcome) {
        self.return_from(call, 0);
        let BatchOutcome::Each(each) = outcome else { return };
        for (verdict, handled) in self.all.iter_mut().zip(each) {
            if let Ok(Outcome::Stop(reason)) = handled {
                *verdict = Verdict::Stop(capped(reason));
                return;
            }
        }
    }

    /// Records the outcome that a batch listener has returned.
    pub(crate) fn batch(&mut self, call: &Call, outcome: BatchOutcome) {
        if call.has_reported_any_loss() {
            return self.discard_batch(call, outcome);
        }
        let messages = call.len();
        match outcome {
            BatchOutcome::Done => {}
            BatchOutcome::TryLater(delay) => {
                let each = (0..messages).map(|_| Ok(Outcome::TryLater(delay)));
                self.batch(call, BatchOutcome::Each(each.collect()));
            }
            BatchOutcome::DoneFirst(done) if (1..=messages).contains(&done) => {
                self.return_from(call, done);
            }
            BatchOutcome::FailedAt { index, error } if index < messages => {
                self.decide(call, index, Verdict::of(Err(error)));
                self.return_from(call, index + 1);
            }
            BatchOutcome::DoneFirst(done) => {
                let error = format!("the listener finished {done} of {messages} messages");
                self.failed_whole(call, &error, false);
            }
            BatchOutcome::FailedAt { index, .. } => {
                let error = format!("the listener named index {index} of {messages} messages");
                self.failed_whole(call, &error, false);
            }
            BatchOutcome::Each(each) if each.len() == messages => {
                for (index, handled) in each.into_iter().enumerate() {
                    if self.admits(call, index) {
                        self.decide(call, index, Verdict::of(handled));
                    }
                }
            }
            BatchOutcome::Each(each) => {
                let results = each.len();
                let error =
                    format!("the listener returned {results} results for {messages} messages");
                self.failed_whole(call, &error, false);
            }
        }
    }
}
