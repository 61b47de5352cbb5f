//! The record of successes behind the rule of evidence: if a call that started later has succeeded, the
//! service works, and the trouble is the earlier call's own. A state machine without clock or I/O.
//!
//! Each scope has one record. The consumer's serves its breaker and its adaptive limit, a tenant's its
//! breaker, and that of all tenants identifies those that are down or slow.

use std::time::{Duration, Instant};

/// A call is overdue after this multiple of the usual duration, and no earlier than this.
pub(super) const OVERDUE_MULTIPLE: u32 = 4;
pub(super) const OVERDUE_MIN: Duration = Duration::from_millis(250);

/// After so many successes, each one moves the usual duration by the same small step.
const MEMORY: u32 = 64;

/// A call or a ticket that has not ended.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RunningCall {
    pub(crate) started: Instant,
    /// When the first call of its message failed, if this is a retry.
    pub(crate) failed_at: Option<Instant>,
}

/// What successful calls have shown about a service.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct Evidence {
    /// A moving estimate of the duration that a fifth of the successes stay below.
    usual: Option<Duration>,
    successes: u32,
    /// The latest start of a call that has succeeded.
    worked_at: Option<Instant>,
    /// The same for a call that was not overdue.
    timely_at: Option<Instant>,
}

impl Evidence {
    /// Zero before the first success.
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

    /// The next success defines the usual duration.
    pub(super) fn forget_durations(&mut self) {
        (self.usual, self.successes) = (None, 0);
    }

    /// Records a success whose duration is not typical of the service.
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

    /// Returns whether a call is overdue although the service works, and so says nothing about load.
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
        let (mut evidence, start) = (Evidence::default(), Clock.now());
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
