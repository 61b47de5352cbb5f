//! Starts and ends one tenant's hold.

use std::time::{Duration, Instant};

use super::Account;
use crate::pipeline::flow::admission::CallReport;
use crate::pipeline::flow::agreement::Agreement;

impl Account {
    /// Returns the delay if it should be reported.
    pub(in super::super) fn hold(&mut self, delay: Duration, now: Instant) -> Option<Duration> {
        self.notifies_all |= self.hold.until(now).is_none();
        let reported = self.hold.extend(delay, now);
        if let Some(end) = self.hold.until(now) {
            self.usage.resume_at(end);
        }
        reported
    }

    /// Returns whether it was held.
    pub(in super::super) fn release(&mut self, now: Instant) -> bool {
        self.agreement = Agreement::default();
        let was_held = self.hold.release(now);
        self.notifies_all |= was_held;
        if was_held {
            self.usage.resume_at(now);
        }
        was_held
    }

    /// Records a call without a success. Returns the length of the hold that it begins.
    pub(in super::super) fn infer_hold(
        &mut self,
        report: &CallReport<'_>,
        now: Instant,
    ) -> Option<Duration> {
        let delay = report.record_in_agreement(&mut self.agreement, now)?;
        let begins = self.hold.infer(delay, now);
        self.notifies_all |= begins;
        self.usage.resume_at(self.hold.until(now)?);
        begins.then_some(delay)
    }

    /// A call has succeeded, which may refute an inferred hold.
    pub(super) fn refute_hold(&mut self, started: Instant, now: Instant) {
        if self.agreement.record_success(started, now) && self.hold.refute(now) {
            self.notifies_all = true;
            self.usage.resume_at(self.hold.until(now).unwrap_or(now));
        }
    }
}
