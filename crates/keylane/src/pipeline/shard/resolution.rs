//! The final result of one message, which comes from a call, a future or a ticket.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use keylane_source::{DeadLetterReason, Message, Offset, Output};

use crate::marked::Mark;
use crate::outcome::{Handled, Outcome, TicketId};
use crate::pipeline::flow::admission::RETRY_AFTER_MAX;
use crate::pipeline::shared::chunk::Tag;
use crate::pipeline::shared::epoch::Epoch;
use crate::pipeline::shared::outputs::{self, Declined};
use crate::text::{capped, error_chain};

const NO_OUTPUTS: &str = "the listener has returned outputs, but the source stores none; in a \
    test, wrap the source with the test kit's `MemoryOutputs`";

/// A listener's result for one message, before its outputs are buffered.
#[derive(Debug)]
pub(crate) enum Reply {
    Final(Resolution),
    /// The message succeeded, and produced these outputs.
    DoneWith(Vec<Output>),
}

/// The result of one delivery of a message.
#[derive(Debug)]
pub(crate) enum Resolution {
    /// The message succeeded.
    Done,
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
    /// The message cannot be decoded. It is dead-lettered once the dead-letter budget allows that.
    Malformed(Arc<str>),
    DeadLetter(DeadLetterReason),
    /// The consumer stops, and the message stays unfinished.
    Stop(String),
}

/// Which other messages are delayed together with a message whose resolution is
/// [`Held`](Resolution::Held).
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
    /// The listener rejected the message. The review turns this into a dead letter, unless the
    /// dead-letter budget is used up.
    Rejected,
}

impl Reply {
    /// Converts the listener's result for one message, or returns the ticket that will have it.
    pub(crate) fn of(handled: Handled) -> Result<Self, TicketId> {
        let retry = |delay| Resolution::failed("the listener requested a retry", delay);
        let resolution = match handled {
            Ok(Outcome::Deferred(deferred)) => return Err(deferred.0),
            Ok(Outcome::DoneWith(outputs)) => return Ok(Self::DoneWith(outputs)),
            Ok(Outcome::Done) => Resolution::Done,
            Ok(Outcome::Retry) => retry(None),
            Ok(Outcome::RetryAfter(delay)) => retry(Some(delay)),
            Ok(Outcome::DeadLetter(reason)) => {
                Resolution::DeadLetter(DeadLetterReason::Listener(capped(reason).into()))
            }
            Ok(Outcome::TryLater(delay)) => Resolution::Postponed(delay),
            Ok(Outcome::HoldTenant(delay)) => Resolution::Held(Scope::Tenant, delay),
            Ok(Outcome::Throttled(delay)) => Resolution::Held(Scope::Unknown, delay),
            Ok(Outcome::HoldAll(delay)) => Resolution::Held(Scope::All, delay),
            Ok(Outcome::Reject(reason)) => {
                Resolution::refused(capped(reason).into(), Cause::Rejected)
            }
            Ok(Outcome::Malformed(reason)) => Resolution::Malformed(capped(reason).into()),
            Ok(Outcome::Unavailable(error)) => Resolution::of_error(&error),
            Ok(Outcome::Skip(reason)) => Resolution::Skip(capped(reason)),
            Ok(Outcome::Stop(reason)) => Resolution::Stop(capped(reason)),
            Err(error) => Resolution::of_error(&*error),
        };
        Ok(Self::Final(resolution))
    }

    /// Converts the result of a ticket or a future, neither of which may defer the message.
    pub(crate) fn from_final_result(handled: Handled) -> Self {
        Self::of(handled).unwrap_or_else(|_| {
            Resolution::failed("a message cannot be deferred twice", None).into()
        })
    }

    /// Discards a result that would finish the message, if the listener has read
    /// [`CancelReason::Lost`](crate::CancelReason::Lost) for it.
    pub(crate) fn unless_lost(self, epoch: &Epoch, offset: Offset) -> Self {
        let finishes =
            matches!(self, Self::DoneWith(_) | Self::Final(Resolution::Done | Resolution::Skip(_)));
        if !finishes || !epoch.reported_losses.contains(offset) {
            return self;
        }
        if !epoch.phase().counts_results() {
            return Resolution::Stale.into();
        }
        let error = "the result came after the listener had seen that the queue was lost";
        Resolution::Cancelled { error: error.into(), panicked: false }.into()
    }

    /// Returns whether the call's later messages must not be delivered, whatever their keys.
    pub(crate) fn affects_others(&self) -> bool {
        matches!(self, Self::Final(Resolution::Stop(_) | Resolution::Held(..)))
    }

    /// See [`Resolution::cancel`].
    pub(crate) fn cancel(&mut self) {
        if let Self::Final(resolution) = self {
            resolution.cancel();
        }
    }

    /// Buffers the message's outputs in the epoch.
    pub(super) fn keep_outputs(self, message: &Message, tag: &Tag, epoch: &Epoch) -> Resolution {
        let outputs = match self {
            Self::Final(resolution) => return resolution,
            Self::DoneWith(outputs) => outputs,
        };
        let key = match epoch.outputs.is_transactional() {
            true => tag.listed_name(message, epoch).stable_hash(epoch.salt),
            false => 0,
        };
        let cause = outputs::Cause { offset: message.offset(), key, size: message.size() };
        match epoch.outputs.keep(cause, outputs) {
            Ok(()) => Resolution::Done,
            // No retry can succeed, and the failure policy would give up valid messages.
            Err(Declined::Unsupported) => Resolution::Stop(NO_OUTPUTS.to_owned()),
            Err(Declined::Undecided(delay)) => Resolution::Postponed(delay),
            Err(Declined::Unstorable(error)) => Resolution::failed(&error, None),
        }
    }
}

impl From<Resolution> for Reply {
    fn from(resolution: Resolution) -> Self {
        Self::Final(resolution)
    }
}

impl Resolution {
    pub(super) fn of_error(error: &(dyn Error + 'static)) -> Self {
        match Mark::of(error) {
            Some(mark) => Self::marked(mark, error_chain(error).into()),
            None => Self::failed(&error_chain(error), None),
        }
    }

    pub(super) fn marked(mark: Mark, error: Arc<str>) -> Self {
        match mark {
            Mark::Permanent => Self::Malformed(error),
            Mark::Unavailable { retry_after } => {
                let retry_after = retry_after.map(|delay| delay.min(RETRY_AFTER_MAX));
                Self::refused(error, Cause::Unavailable { retry_after })
            }
            Mark::Throttled(delay) => Self::Held(Scope::Unknown, delay),
        }
    }

    pub(crate) fn failed(error: &str, requested_delay: Option<Duration>) -> Self {
        Self::Failed { error: error.into(), requested_delay, panicked: false }
    }

    fn refused(error: Arc<str>, cause: Cause) -> Self {
        Self::Refused(Refusal { error, cause, is_excused: false })
    }

    pub(crate) fn panicked(error: &str) -> Self {
        Self::Failed { error: error.into(), requested_delay: None, panicked: true }
    }

    /// Turns the failure of a cancelled call into a redelivery that does not count as an attempt.
    pub(super) fn cancel(&mut self) {
        match self {
            Self::Failed { error, panicked, .. } => {
                *self = Self::Cancelled { error: Arc::clone(error), panicked: *panicked };
            }
            Self::Refused(Refusal { error, cause: Cause::Unavailable { .. }, .. }) => {
                *self = Self::Cancelled { error: Arc::clone(error), panicked: false };
            }
            _ => {}
        }
    }

    /// Attributes a failure to an outage, and returns whether this is one.
    pub(super) fn excuse(&mut self) -> bool {
        match self {
            Self::Failed { error, requested_delay, panicked } => {
                let error = Arc::clone(error);
                *self =
                    Self::Excused { error, requested_delay: *requested_delay, panicked: *panicked };
            }
            Self::Refused(refusal) => refusal.is_excused = true,
            _ => return false,
        }
        true
    }

    pub(super) fn is_success(&self) -> bool {
        matches!(self, Self::Done)
    }

    pub(super) fn finishes_message(&self) -> bool {
        matches!(self, Self::Done | Self::Skip(_))
    }

    /// Returns whether the message's failure history has to be restored.
    pub(super) fn is_failure(&self) -> bool {
        self.may_be_own_fault() || matches!(self, Self::Refused(_))
    }

    /// Returns whether the message itself may have caused this failure. If so, the next batch that
    /// contains the message would fail too.
    pub(super) fn may_be_own_fault(&self) -> bool {
        matches!(
            self,
            Self::Failed { .. }
                | Self::Refused(Refusal { cause: Cause::Rejected, is_excused: false, .. })
                | Self::Malformed(_)
                | Self::DeadLetter(_)
        )
    }
}
