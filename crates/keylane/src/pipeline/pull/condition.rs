//! Schedules repeated reports of a persistent condition, such as an outage.

use std::time::{Duration, Instant};

/// The longest time between two reports.
const INTERVAL_MAX: Duration = Duration::from_secs(300);

/// A condition that is reported at growing intervals while it lasts.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Condition {
    since: Instant,
    report_at: Instant,
}

impl Condition {
    /// Creates a condition that begins now, and is first reported after the given `delay`.
    pub(crate) fn new(now: Instant, delay: Duration) -> Self {
        Self { since: now, report_at: now + delay }
    }

    pub(crate) fn lasting(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.since)
    }

    /// Returns how long the condition has lasted, if a report is due.
    pub(crate) fn take_report(&mut self, now: Instant, interval_min: Duration) -> Option<Duration> {
        if now < self.report_at {
            return None;
        }
        let lasting = self.lasting(now);
        self.report_at = now + next_interval(lasting, interval_min);
        Some(lasting)
    }
}

/// Returns the time until the next report of a condition of this `age`. It is due when the age has
/// doubled, but after at least `interval_min` and at most five minutes.
pub(crate) fn next_interval(age: Duration, interval_min: Duration) -> Duration {
    age.max(interval_min).min(INTERVAL_MAX)
}
