//! A message's failure state, and the only function that changes it: [`FailureState::next`]. A
//! state machine without clock or I/O.
//!
//! ```text
//! call ─► flow control ── Observed ─► state ◄─ Failed, Refused, Malformed, … ── shard
//!         (reports facts)               │
//!                                       ▼
//!                   Retry::Again, or Retry::Exhausted ─► flow control ── Judged ─► state
//! ```
//!
//! Flow control gets a copy of what it needs to know, a [`Suspicion`], and changes no message.
//! A *suspect* is a message that has failed while the downstream service was working. An outage
//! refunds the attempts and the time of every other message, and only pauses a suspect's time.

use std::sync::Arc;
use std::time::{Duration, Instant};

mod input;
pub(crate) mod retry;

pub(crate) use input::{
    Candidacy, Exhaustion, Input, Limits, Observation, Reported, Restored, Suspicion,
};

use self::retry::{Retry, malformed_delay};

/// What is known about a message's failures in this epoch. The count of its attempts is kept in its
/// tag instead, because the fast path reads it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct FailureState {
    error: Option<Arc<str>>,
    last_result: LastResult,
    /// When the first counted attempt failed, moved forward by the time that does not count.
    failed_at: Option<Instant>,
    /// How long the consumer's breaker had been open in total when `failed_at` was last set.
    outage_time: Duration,
    /// When the listener first postponed or rolled back the message since its last failure.
    postponed_at: Option<Instant>,
    /// Since when the message has been malformed while the dead-letter budget was used up.
    malformed_since: Option<Instant>,
    suspicion: Suspicion,
    /// Whether the message gets no further attempt, unless an outage explains its failures.
    is_exhausted: bool,
    /// Whether the listener chose the retry delay. If so, the end of an outage must not shorten it.
    keeps_delay: bool,
    /// Whether the message was last postponed by throttling.
    is_throttled: bool,
}

/// The kinds of failure that health reports describe specially.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LastResult {
    Other,
    /// The message was rejected while the dead-letter budget was used up.
    Rejected,
    /// An orderly listener has suspended the batch that began with the message.
    Suspended,
}

impl FailureState {
    /// The state of a message that has neither failed nor been postponed.
    pub(crate) const NONE: Self = Self {
        error: None,
        last_result: LastResult::Other,
        failed_at: None,
        outage_time: Duration::ZERO,
        postponed_at: None,
        malformed_since: None,
        suspicion: Suspicion::NONE,
        is_exhausted: false,
        keeps_delay: false,
        is_throttled: false,
    };

    /// Applies an input to the state and to the count of failed `attempts`. An input that has
    /// [`Limits`] returns what follows, and the others return `None`.
    pub(crate) fn next(&mut self, attempts: &mut u32, input: Input<'_>) -> Option<Retry> {
        match input {
            Input::Failed { error, requested_delay, earlier_attempts, limits } => {
                *attempts += 1;
                let failing_for = self.count_time(&limits);
                self.note_error(error, LastResult::Other);
                let all = earlier_attempts.saturating_add(*attempts);
                let retry = limits.policy.next(all, failing_for, requested_delay, limits.random);
                return Some(if self.is_exhausted { Retry::Exhausted } else { retry });
            }
            Input::Refused { error, is_rejected, is_excused, limits } => {
                let failing_for =
                    if is_excused { Duration::ZERO } else { self.count_time(&limits) };
                let result = if is_rejected { LastResult::Rejected } else { LastResult::Other };
                self.note_error(error, result);
                if !is_rejected {
                    self.suspicion.candidacy = Candidacy::Exempt;
                }
                if !is_rejected && !is_excused && self.has_waited_enough(failing_for, &limits) {
                    *attempts += 1;
                    return Some(Retry::Exhausted);
                }
                self.is_exhausted = false;
                return Some(Retry::Again(limits.policy.delay_after(failing_for, limits.random)));
            }
            Input::Malformed { error, limits } => {
                let failing_for = self.count_time(&limits);
                self.note_error(error, LastResult::Other);
                self.malformed_since.get_or_insert(limits.now);
                return Some(Retry::Again(malformed_delay(failing_for, limits.random)));
            }
            Input::Excused(error) => {
                self.note_error(error, LastResult::Other);
                self.is_exhausted = false;
            }
            Input::Suspended(error) => {
                // The breaker has counted a failure of this key, but any message of the batch may
                // have caused it.
                self.suspicion.first_failure = None;
                self.note_error(error, LastResult::Suspended);
            }
            Input::Postponed { is_throttled, now } => {
                self.postponed_at.get_or_insert(now);
                self.is_throttled = is_throttled;
            }
            Input::RolledBack(now) => _ = self.postponed_at.get_or_insert(now),
            Input::Dismissed => *attempts += 1,
            Input::Crashed { error, crashes } => {
                *attempts += crashes;
                self.note_error(error, LastResult::Other);
            }
            Input::LetterRefused(error) => self.note_error(error, LastResult::Other),
            Input::Probes { fetched_at } => self.suspicion.fetched_at = Some(fetched_at),
            Input::Observed(observation) => self.observe(attempts, observation),
            Input::Outage => self.refund(attempts),
            Input::Judged(exhaustion, error) => self.judge(attempts, exhaustion, error),
            Input::Restored(restored) => self.restore(restored),
        }
        None
    }

    fn note_error(&mut self, error: Arc<str>, result: LastResult) {
        self.error = Some(error);
        self.last_result = result;
        self.postponed_at = None;
    }

    /// Starts or updates the time that counts towards `give_up_after`, and returns it.
    fn count_time(&mut self, limits: &Limits<'_>) -> Duration {
        let failing_for = self.failing_for(limits.outage_time, limits.now).unwrap_or_default();
        self.failed_at = Some(limits.now - failing_for);
        self.outage_time = limits.outage_time;
        failing_for
    }

    /// Returns whether `give_up_after` has expired for a message whose service is unavailable. This
    /// requires evidence that the service works for other messages.
    fn has_waited_enough(&self, failing_for: Duration, limits: &Limits<'_>) -> bool {
        let is_late = limits.policy.give_up_after.is_some_and(|limit| failing_for >= limit);
        self.suspicion.is_abandoned || (is_late && self.suspicion.fails_alone)
    }

    fn refund(&mut self, attempts: &mut u32) {
        if !self.suspicion.is_suspect {
            self.restart(attempts);
        }
    }

    fn restart(&mut self, attempts: &mut u32) {
        *attempts = 0;
        self.failed_at = None;
        self.is_exhausted = false;
    }

    fn observe(&mut self, attempts: &mut u32, observation: Observation) {
        let Observation { reported, is_refund_due, suspicion, is_last_attempt, restarts } =
            observation;
        // The wait of a malformed message does not count if it now fails for another reason.
        let was_malformed =
            reported != Reported::Suspended && self.malformed_since.take().is_some();
        if restarts {
            self.restart(attempts);
        } else if is_refund_due || was_malformed {
            self.refund(attempts);
        }
        self.keeps_delay = matches!(reported, Reported::FailedWithDelay | Reported::Suspended);
        self.suspicion = suspicion;
        self.is_exhausted |= is_last_attempt;
    }

    fn judge(&mut self, attempts: &mut u32, exhaustion: Exhaustion, error: &Arc<str>) {
        let is_retried = !matches!(exhaustion, Exhaustion::Confirmed | Exhaustion::Undecided(_));
        self.is_exhausted = !is_retried;
        self.keeps_delay = false;
        *attempts = attempts.saturating_sub(is_retried.into());
        match exhaustion {
            Exhaustion::Excused => self.refund(attempts),
            Exhaustion::OverBudget | Exhaustion::TopicDown => {
                self.suspicion.is_topic_down |= exhaustion == Exhaustion::TopicDown;
                self.note_error(Arc::clone(error), LastResult::Other);
            }
            Exhaustion::Confirmed | Exhaustion::Undecided(_) => {}
        }
    }

    fn restore(&mut self, Restored { fetched_at, past, has_opened, outage_time, now }: Restored) {
        // For a message that waited behind its tenant's open breaker, count from its earliest fetch.
        if self.suspicion.fetched_at.is_some() && fetched_at.is_some() {
            self.suspicion.fetched_at = fetched_at;
        }
        if let Some(past) = past {
            self.suspicion.candidacy = self.suspicion.candidacy.merge(past.candidacy);
        }
        let Some(past) = past.filter(|past| past.is_suspect || !has_opened) else { return };
        self.suspicion.is_suspect |= past.is_suspect;
        self.suspicion.first_failure = past.first_failure;
        self.suspicion.is_topic_down = past.is_topic_down;
        self.failed_at = past.age.map(|age| now.checked_sub(age).unwrap_or(now));
        self.outage_time = outage_time;
        self.postponed_at = None;
    }

    /// Returns the time that counts towards `give_up_after`, or `None` if no failure counts. It
    /// excludes postponements and outages. `outage_time` is how long the consumer's breaker has been
    /// open in total.
    pub(crate) fn failing_for(&self, outage_time: Duration, now: Instant) -> Option<Duration> {
        let age = self.postponed_at.unwrap_or(now).saturating_duration_since(self.failed_at?);
        Some(age.saturating_sub(outage_time.saturating_sub(self.outage_time)))
    }

    /// Returns whether the opening of the breaker ends the message's backoff.
    pub(crate) fn resumes_with_breaker(&self) -> bool {
        self.suspicion.first_failure.is_some() && !self.suspicion.is_suspect && !self.keeps_delay
    }

    pub(crate) fn error(&self) -> Option<&Arc<str>> {
        self.error.as_ref()
    }

    pub(crate) fn last_result(&self) -> LastResult {
        self.last_result
    }

    pub(crate) fn failed_at(&self) -> Option<Instant> {
        self.failed_at
    }

    pub(crate) fn postponed_at(&self) -> Option<Instant> {
        self.postponed_at
    }

    pub(crate) fn malformed_since(&self) -> Option<Instant> {
        self.malformed_since
    }

    pub(crate) fn suspicion(&self) -> Suspicion {
        self.suspicion
    }

    pub(crate) fn is_exhausted(&self) -> bool {
        self.is_exhausted
    }

    pub(crate) fn is_throttled(&self) -> bool {
        self.is_throttled
    }
}

#[cfg(test)]
mod tests;
