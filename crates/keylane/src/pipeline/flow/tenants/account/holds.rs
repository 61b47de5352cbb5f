//! Starts and ends one tenant's hold, a period in which none of its calls starts.

use std::time::{Duration, Instant};

use super::Account;
use crate::pipeline::flow::limiter::InferredHold;
use crate::pipeline::flow::report::CallReport;

impl Account {
    /// Starts or extends the tenant's hold. Returns the delay if it should be reported.
    pub(in super::super) fn hold(&mut self, delay: Duration, now: Instant) -> Option<Duration> {
        self.notifies_all |= self.limiter.held_until(now).is_none();
        let reported = self.limiter.hold(delay, now);
        if let Some(end) = self.limiter.held_until(now) {
            self.usage.resume_at(end);
        }
        reported
    }

    /// Ends the tenant's hold, and returns whether one was in force.
    pub(in super::super) fn release(&mut self, now: Instant) -> bool {
        let was_held = self.limiter.release(now);
        self.notifies_all |= was_held;
        if was_held {
            self.usage.resume_at(now);
        }
        was_held
    }

    /// Records a call in which no message succeeded. If the call confirms that the whole tenant is
    /// throttled, starts a hold and returns its length.
    pub(in super::super) fn infer_hold(
        &mut self,
        report: &CallReport,
        now: Instant,
    ) -> Option<Duration> {
        let inferred = self.limiter.infer_hold(report.throttled_for, report.started, now)?;
        let begins = if let InferredHold::Begins(delay) = inferred { Some(delay) } else { None };
        self.notifies_all |= begins.is_some();
        self.usage.resume_at(self.limiter.held_until(now)?);
        begins
    }

    /// Records a successful call, which may end a hold that was inferred from throttled keys.
    pub(super) fn refute_hold(&mut self, started: Instant, now: Instant) {
        if self.limiter.refute_hold(started, now) {
            self.notifies_all = true;
            self.usage.resume_at(self.limiter.held_until(now).unwrap_or(now));
        }
    }
}
