//! Records successful calls as evidence that the service works. If a later call has succeeded, an
//! earlier call's failure or slowness is attributed to that call alone. A state machine without
//! clock or I/O.
//!
//! Successes are recorded at three levels. The consumer's record is used by its breaker and its
//! adaptive limit. Each tenant's record is used by that tenant's breaker. A third record covers all
//! tenants, and identifies those that are down or slow.

use std::time::{Duration, Instant};

/// A call is *overdue* after this multiple of the usual duration, but no earlier than
/// `OVERDUE_MIN`.
pub(super) const OVERDUE_MULTIPLE: u32 = 4;
pub(super) const OVERDUE_MIN: Duration = Duration::from_millis(250);

/// The usual duration is a moving estimate. The weight given to each new success shrinks until
/// there have been this many successes, and then stays constant.
const MEMORY: u32 = 64;

/// A call or a ticket that has not ended.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RunningCall {
    pub(crate) started: Instant,
    /// When the call's message first failed, if this call is a retry.
    pub(crate) failed_at: Option<Instant>,
}

/// The usual duration and the latest start times of a service's successful calls.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct SuccessHistory {
    /// The usual call duration: a moving estimate of the 20th percentile of successful calls.
    usual: Option<Duration>,
    successes: u32,
    /// The latest start of a call that has succeeded.
    worked_at: Option<Instant>,
    /// The latest start of a call that has succeeded without becoming overdue.
    timely_at: Option<Instant>,
}

impl SuccessHistory {
    /// Returns the usual call duration, or zero before the first success.
    pub(super) fn usual(&self) -> Duration {
        self.usual.unwrap_or_default()
    }

    pub(super) fn overdue_after(&self) -> Duration {
        OVERDUE_MIN.max(self.usual() * OVERDUE_MULTIPLE)
    }

    pub(super) fn worked_at(&self) -> Option<Instant> {
        self.worked_at
    }

    pub(super) fn has_worked_since(&self, start: Instant) -> bool {
        self.worked_at.is_some_and(|at| at > start)
    }

    pub(super) fn timely_at(&self) -> Option<Instant> {
        self.timely_at
    }

    fn was_timely_since(&self, start: Instant) -> bool {
        self.timely_at.is_some_and(|at| at > start)
    }

    /// Resets the usual duration, so that the next success defines it.
    pub(super) fn forget_durations(&mut self) {
        (self.usual, self.successes) = (None, 0);
    }

    /// Records a success without updating the usual duration.
    pub(super) fn record_outlier(&mut self, started: Instant) {
        self.worked_at = self.worked_at.max(Some(started));
    }

    pub(super) fn record_success(&mut self, started: Instant, took: Duration) {
        self.worked_at = self.worked_at.max(Some(started));
        self.successes = MEMORY.min(self.successes + 1);
        let usual = self.usual.unwrap_or(took).max(OVERDUE_MIN / OVERDUE_MULTIPLE);
        let step = usual / (self.successes + 8);
        self.usual = Some(if took < usual {
            took.max(usual - 4 * step)
        } else if took < self.overdue_after() || self.was_timely_since(started) {
            took.min(usual + step)
        } else {
            usual + (took - usual) / 16 // The whole service may have become slower.
        });
        if took < self.overdue_after() {
            self.timely_at = self.timely_at.max(Some(started));
        }
    }

    fn is_overdue(&self, call: RunningCall, now: Instant) -> bool {
        now >= call.started + self.overdue_after()
    }

    /// Returns whether the call is *overtaken*: it is overdue, but a later call has succeeded in
    /// time. Its slowness then does not indicate an overload.
    pub(super) fn is_overtaken(&self, call: RunningCall, now: Instant) -> bool {
        self.is_overdue(call, now) && self.was_timely_since(call.failed_at.unwrap_or(call.started))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::Clock;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn a_later_success_overtakes_an_overdue_call_even_after_a_slow_success() {
        let (mut evidence, start) = (SuccessHistory::default(), Clock.now());
        let call = RunningCall { started: start + MS, failed_at: None };
        evidence.record_success(start, 100 * MS);
        assert!(!evidence.is_overtaken(call, start + 500 * MS));
        evidence.record_success(start + 2 * MS, 100 * MS);
        evidence.record_success(start, 16_000 * MS);
        assert_eq!(
            [300, 500].map(|age| evidence.is_overtaken(call, start + age * MS)),
            [false, true]
        );
    }
}
