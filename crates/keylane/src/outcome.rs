//! The result types of listeners.

use std::error::Error;
use std::fmt;
use std::time::Duration;

use keylane_source::Output;

use crate::marked::Unavailable;

/// Any error. `?` converts into it.
pub type BoxError = Box<dyn Error + Send + Sync>;

/// What a listener returns for one message. An error is a failed attempt, and so is a panic.
pub type Handled = Result<Outcome, BoxError>;

/// What a batch listener returns. An error fails the whole batch.
pub type BatchHandled = Result<BatchOutcome, BoxError>;

/// What happens to a message.
#[must_use]
#[derive(Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Outcome {
    /// The message is finished, so its effects must be durable. It also counts as proof that the
    /// downstream service works: return [`Skip`](Self::Skip) for a message that you ignore.
    Done,
    /// The message is finished and has produced these *outputs*, which the source stores in order
    /// per key. No commit covers the message without them.
    ///
    /// Each output is stored at least once, or with Kafka's option `exactly_once` only once. If a
    /// source of your own stores no outputs, the consumer stops.
    DoneWith(Vec<Output>),
    /// The attempt failed. The message is redelivered after the delay of the failure policy, and
    /// later messages of its key wait.
    Retry,
    /// The attempt failed. The message is redelivered after this delay.
    RetryAfter(Duration),
    /// The message goes to the dead-letter sink with this reason, and is finished once the sink has
    /// stored it. Without a sink, this is a failed attempt. This outcome ignores the dead-letter
    /// budget, so prefer [`Reject`](Self::Reject) or [`Malformed`](Self::Malformed).
    DeadLetter(String),
    /// The message is skipped for this reason, and counts as finished. A warning is logged unless
    /// the reason is empty, so use an empty reason for filtering.
    Skip(String),
    /// The consumer stops for this reason. The message stays unfinished, and the consumer's error
    /// names it.
    Stop(String),
    /// A [`Ticket`](crate::Ticket) will complete the message, from any thread. Made by
    /// [`Context::defer`](crate::Context::defer).
    Deferred(Deferred),
    /// The message is redelivered after this delay, at least 1 ms, and later messages of its key
    /// wait. This is not a failure: no attempt is counted, and no warning is logged. For an HTTP
    /// 429, see [`Throttled`](Self::Throttled).
    #[doc(alias = "postpone")]
    TryLater(Duration),
    /// The downstream service has rejected the message, as with an HTTP 400.
    ///
    /// The message is dead-lettered without retries, within the [dead-letter
    /// budget](crate::DeadLetterBudget). Beyond the budget it is retried, so a service that rejects
    /// everything cannot cause the whole topic to be dead-lettered. Without a budget this is
    /// [`DeadLetter`](Self::DeadLetter).
    Reject(String),
    /// The payload cannot be decoded.
    ///
    /// The message is dead-lettered without retries while other messages of its topic succeed.
    /// Otherwise the format may have changed: the [dead-letter budget](crate::DeadLetterBudget)
    /// allows one burst of dead letters, and the other messages wait. Without a budget this is
    /// [`DeadLetter`](Self::DeadLetter).
    ///
    /// To get the same effect with `?`, use [`Permanent`](crate::Permanent).
    Malformed(String),
    /// The downstream service is unavailable, which is not the message's fault. Made by
    /// [`unavailable`](Self::unavailable). With `?`, use [`Unavailable`] as the error.
    Unavailable(Unavailable),
    /// Like [`TryLater`](Self::TryLater), but also starts no call for the message's tenant during
    /// the delay, at most a day. Without tenants this is [`HoldAll`](Self::HoldAll).
    #[doc(alias = "Retry-After")]
    HoldTenant(Duration),
    /// Like [`TryLater`](Self::TryLater), but the consumer also starts no call during the delay, at
    /// most a day. [`Consumer::release_holds`](crate::Consumer::release_holds) ends a hold early.
    HoldAll(Duration),
    /// The downstream service has requested this delay without specifying its scope, as with an
    /// HTTP 429 and `Retry-After`.
    ///
    /// This is [`TryLater`](Self::TryLater) as long as other calls succeed. Once the first calls of
    /// three keys in a row are throttled, only a few of the tenant's calls start, as probes. If the
    /// probes are throttled too, the tenant is [held](Self::HoldTenant) for the rest of the delay.
    ///
    /// To get the same effect with `?`, use [`Throttled`](crate::Throttled).
    Throttled(Duration),
}

impl Outcome {
    /// Reports that the downstream service is unavailable: a refused connection, or an HTTP 503.
    ///
    /// The message is retried with backoff, and no attempt is counted. The call counts as a failure
    /// for the circuit breakers. `give_up_after` applies only if other calls of the message's topic
    /// succeed in the meantime.
    ///
    /// `retry_after` is the delay that the service has requested. The delay is capped at 30
    /// seconds. It ends early if another call succeeds, because the request may come from just one
    /// instance behind a load balancer.
    ///
    /// ```
    /// # use std::time::Duration;
    /// let outcome = keylane::Outcome::unavailable("HTTP 503", Some(Duration::from_secs(5)));
    /// assert_eq!(outcome.to_string(), "unavailable: HTTP 503");
    /// ```
    pub fn unavailable(error: impl Into<String>, retry_after: Option<Duration>) -> Self {
        Self::Unavailable(Unavailable::new(error.into()).with_retry_after(retry_after))
    }
}

/// A placeholder for a ticket's result, created by [`Context::defer`](crate::Context::defer).
#[derive(Debug, PartialEq, Eq)]
pub struct Deferred(pub(crate) TicketId);

/// What happens to the messages of a batch. Indexes count from zero. An index outside the batch
/// fails the whole batch, as an `Err` does.
///
/// If a message fails, the batch's results for later messages of its key are ignored, and those
/// messages are redelivered after it.
#[must_use]
#[derive(Debug)]
#[non_exhaustive]
pub enum BatchOutcome {
    /// All messages are finished.
    Done,
    /// This many messages at the start of the batch are finished; at least one. The others are
    /// redelivered at once, and no attempt is counted.
    DoneFirst(usize),
    /// The messages before `index` are finished, the one at `index` failed, and the rest is
    /// redelivered.
    ///
    /// Return it only if the effects of the earlier messages are durable, because they are never
    /// redelivered. If the failure has rolled back the batch's transaction, return `Err` instead.
    FailedAt {
        /// The index of the message that failed.
        index: usize,
        /// The cause of the failure.
        error: BoxError,
    },
    /// A result for each message, in order. Report a success only if its effects are durable: if a
    /// failure has rolled back the batch's transaction, return `Err` instead.
    Each(Vec<Handled>),
    /// [`Outcome::TryLater`] for every message.
    TryLater(Duration),
}

/// Identifies a ticket. Unique within its shard for the life of the consumer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct TicketId {
    /// The [number](crate::pipeline::Call::number) of the call that created the ticket.
    pub(crate) call: u64,
    pub(crate) number: u64,
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Done => f.write_str("done"),
            Self::DoneWith(outputs) => write!(f, "done with {} outputs", outputs.len()),
            Self::Retry => f.write_str("retry"),
            Self::RetryAfter(delay) => write!(f, "retry after {delay:?}"),
            Self::DeadLetter(reason) => write!(f, "dead letter: {reason}"),
            Self::Skip(reason) => write!(f, "skip: {reason}"),
            Self::Stop(reason) => write!(f, "stop: {reason}"),
            Self::TryLater(delay) => write!(f, "try again in {delay:?}"),
            Self::Deferred(_) => f.write_str("deferred"),
            Self::Reject(reason) => write!(f, "rejected: {reason}"),
            Self::Malformed(reason) => write!(f, "malformed: {reason}"),
            Self::Unavailable(error) => write!(f, "unavailable: {error}"),
            Self::HoldTenant(delay) => write!(f, "hold the tenant for {delay:?}"),
            Self::Throttled(delay) => write!(f, "throttled for {delay:?}"),
            Self::HoldAll(delay) => write!(f, "hold all calls for {delay:?}"),
        }
    }
}
