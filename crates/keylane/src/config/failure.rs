//! The failure policy: retries, backoff, and what happens after the last attempt.

use std::num::NonZeroU32;
use std::time::Duration;

use super::{HOUR, MILLISECOND, Shown, within};
use crate::error::Error;
use crate::time::LONGEST;

/// What happens to a message after its last attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
#[cfg_attr(feature = "serde", derive(serde::Deserialize), serde(rename_all = "snake_case"))]
pub enum Exhausted {
    /// The message goes to the dead-letter sink. The default; needs the option `dead_letters`.
    #[default]
    DeadLetter,
    /// The message is dropped, and an event is emitted.
    Skip,
    /// The consumer stops, and the message stays unfinished.
    Stop,
}

/// What happens if the sink permanently rejects a dead letter, by passing a fatal error to
/// [`Ack::failed`](keylane_source::Ack::failed).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
#[cfg_attr(feature = "serde", derive(serde::Deserialize), serde(rename_all = "snake_case"))]
pub enum Refused {
    /// The message's key is blocked until the queue is read again, after a restart or by another
    /// member. Nothing is lost, other keys continue, and health reports the problem. The default.
    #[default]
    Hold,
    /// The message is dropped, and an event is emitted.
    Skip,
    /// The consumer stops, and the message stays unfinished.
    Stop,
}

/// The retry policy: backoff, limits, and what happens when retries are exhausted.
///
/// By default a message is retried until it succeeds. Later messages of the same key wait. Other
/// keys continue until that key's backlog reaches the memory or span limits. A policy that
/// dead-letters or skips messages enables the [`CircuitBreaker`](crate::CircuitBreaker) and the
/// [`DeadLetterBudget`](crate::DeadLetterBudget), so that an outage does not exhaust the retries of
/// healthy messages.
///
/// ```
/// use keylane::FailurePolicy;
/// use std::time::Duration;
///
/// # fn configure(
/// #     builder: keylane::ConsumerBuilder,
/// #     sink: impl keylane::DeadLetterSink + 'static,
/// # ) {
/// let policy = FailurePolicy::default()
///     .backoff(Duration::from_millis(50), Duration::from_secs(5))
///     .give_up_after(Duration::from_secs(600));
/// let builder = builder.failure(policy).dead_letters(sink);
/// # }
/// ```
#[derive(Debug, Clone, Copy, PartialEq)]
#[doc(alias("RetryPolicy"))]
pub struct FailurePolicy {
    pub(crate) backoff_first: Duration,
    pub(crate) backoff_max: Duration,
    pub(crate) jitter: f64,
    pub(crate) attempts_max: Option<u32>,
    pub(crate) give_up_after: Option<Duration>,
    pub(crate) exhausted: Exhausted,
}

impl Default for FailurePolicy {
    /// Retries indefinitely, with a backoff from 100 ms to 30 s and 20 % jitter.
    fn default() -> Self {
        Self {
            backoff_first: Duration::from_millis(100),
            backoff_max: Duration::from_secs(30),
            jitter: 0.2,
            attempts_max: None,
            give_up_after: None,
            exhausted: Exhausted::DeadLetter,
        }
    }
}

impl FailurePolicy {
    /// Sets the delay after the first failure, and the longest delay. The backoff is exponential,
    /// with a factor of 2. Default: 100 ms and 30 s; `1 ms <= first <= max <= 1 h`.
    #[must_use]
    pub fn backoff(mut self, first: Duration, max: Duration) -> Self {
        (self.backoff_first, self.backoff_max) = (first, max);
        self
    }

    /// Sets the random variation of each delay, which spreads retries out. Default: 0.2;
    /// `0.0..=1.0`.
    #[must_use]
    pub fn jitter(mut self, jitter: f64) -> Self {
        self.jitter = jitter;
        self
    }

    /// Sets the maximum number of attempts per message. Attempts in earlier processes count if the
    /// source reports them. Default: no limit; at least 1. Prefer
    /// [`give_up_after`](Self::give_up_after), because five attempts can take less than two
    /// seconds.
    #[must_use]
    #[doc(alias("max_retries", "max_attempts"))]
    pub fn attempts_max(mut self, attempts: u32) -> Self {
        self.attempts_max = Some(attempts);
        self
    }

    /// Sets how long a message is retried after its first failure. The last delay is shortened, so
    /// that the last attempt starts at this deadline. Default: no limit; 1 ms to 100 years.
    ///
    /// Time in earlier processes does not count, and neither does time for which the message was
    /// postponed or the consumer's circuit breaker was open. If nothing succeeds for this long, the
    /// [breaker](crate::CircuitBreaker) lets one message go. A running call is not interrupted.
    #[must_use]
    pub fn give_up_after(mut self, time: Duration) -> Self {
        self.give_up_after = Some(time);
        self
    }

    /// Sets what happens after the last attempt. Default: [`Exhausted::DeadLetter`].
    #[must_use]
    pub fn then(mut self, exhausted: Exhausted) -> Self {
        self.exhausted = exhausted;
        self
    }

    pub(super) fn check(&self, has_sink: bool) -> Result<(), Error> {
        let (first, max) = (Shown(self.backoff_first), Shown(self.backoff_max));
        within("failure.backoff.first", first, Shown(MILLISECOND), Shown(HOUR))?;
        within("failure.backoff.max", max, first, Shown(HOUR))?;
        if !(0.0..=1.0).contains(&self.jitter) {
            return Err(Error::config("failure.jitter", self.jitter, "0.0..=1.0"));
        }
        if let Some(attempts) = self.attempts_max {
            within("failure.attempts_max", attempts, 1, u32::MAX)?;
        }
        if let Some(time) = self.give_up_after {
            within("failure.give_up_after", Shown(time), Shown(MILLISECOND), Shown(LONGEST))?;
        }
        if self.is_limited() && self.exhausted == Exhausted::DeadLetter && !has_sink {
            return Err(Error::config(
                "failure.then",
                "DeadLetter without a dead-letter sink",
                "Skip, Stop, or DeadLetter together with the option dead_letters",
            ));
        }
        Ok(())
    }

    /// Returns whether a message's retries can end.
    pub(crate) fn is_limited(&self) -> bool {
        self.attempts_max.is_some() || self.give_up_after.is_some()
    }

    /// Returns whether a message that keeps failing is dead-lettered or skipped.
    pub(crate) fn gives_up(&self) -> bool {
        self.is_limited() && self.exhausted != Exhausted::Stop
    }

    /// Returns the maximum number of attempts per message, or `None` if there is no limit.
    pub(crate) fn limit(&self) -> Option<NonZeroU32> {
        self.attempts_max.and_then(NonZeroU32::new)
    }
}
