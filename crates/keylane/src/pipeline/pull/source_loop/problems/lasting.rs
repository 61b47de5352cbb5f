//! Logs lasting failures as errors, so that a logger's default filter shows them.
//!
//! Health already collects every failure, whereas an event cannot know whether its failure will
//! last. So this samples health, and logs one line for each kind of problem, at growing intervals.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use crate::health::{Problem, ProblemKind};
use crate::pipeline::pull::source_loop::inspect::OVERDUE;

/// How often health is sampled within [`OVERDUE`]. A sample scans the failing keys of all shards.
const SAMPLES: u32 = 5;

/// The shortest and the longest time between two lines about one kind of problem.
const INTERVAL_MIN: Duration = Duration::from_secs(60);
const INTERVAL_MAX: Duration = Duration::from_secs(300);

/// Decides which problems to log. A state machine without a clock or I/O.
#[derive(Debug)]
pub(super) struct LastingFailures {
    stall_after: Duration,
    sample_at: Instant,
    /// Since when each kind has been in every sample.
    since: HashMap<ProblemKind, Instant>,
    /// When each kind may be logged again. This outlives the problem, in case it keeps returning.
    quiet_until: HashMap<ProblemKind, Instant>,
}

impl LastingFailures {
    pub(super) fn new(stall_after: Duration, now: Instant) -> Self {
        Self { stall_after, sample_at: now, since: HashMap::new(), quiet_until: HashMap::new() }
    }

    /// Returns how long a problem must last to be an error, or `None` if it is no failure.
    fn threshold(&self, problem: &Problem) -> Option<Duration> {
        let overdue = OVERDUE.min(self.stall_after);
        match problem.kind {
            // The application or the listener has requested these waits.
            ProblemKind::Paused | ProblemKind::Postponed => None,
            // These are advice about the options, and their event is logged as an error.
            ProblemKind::KeyMissing | ProblemKind::KeysNeverRepeat => None,
            // Each report of this kind is logged as an error when it arrives.
            ProblemKind::SkippedMessages => None,
            // A failing tenant is listed twice, and only the notice has its error.
            ProblemKind::TenantFailing => None,
            ProblemKind::Tenant => problem.cause.is_some().then_some(overdue),
            // A queue normally waits for a killed member's lock, or behind a slow call.
            ProblemKind::Queue | ProblemKind::Standstill => Some(self.stall_after),
            kind => kind.is_error().then_some(overdue),
        }
    }

    /// Returns whether the next sample is due.
    pub(super) fn is_due(&self, now: Instant) -> bool {
        now >= self.sample_at
    }

    /// Returns whether this kind was logged too recently to be logged again.
    pub(super) fn is_quiet(&self, kind: ProblemKind, now: Instant) -> bool {
        self.quiet_until.get(&kind).is_some_and(|until| now < *until)
    }

    /// Records a sample of health, and returns the lines to log.
    pub(super) fn record(&mut self, problems: &[Problem], now: Instant) -> Vec<String> {
        self.sample_at = now + OVERDUE.min(self.stall_after) / SAMPLES;
        let before = std::mem::take(&mut self.since);
        let mut lines = Vec::new();
        for problem in problems {
            let Some(threshold) = self.threshold(problem) else { continue };
            let kind = problem.kind;
            let since = before.get(&kind).copied().unwrap_or(now);
            self.since.insert(kind, since);
            let lasting = problem.lasting.unwrap_or(now.saturating_duration_since(since));
            if lasting < threshold || self.is_quiet(kind, now) {
                continue;
            }
            self.quiet_until.insert(kind, now + lasting.clamp(INTERVAL_MIN, INTERVAL_MAX));
            lines.push(match problems.iter().filter(|other| other.kind == kind).count() - 1 {
                0 => problem.to_string(),
                others => format!("{problem}; health lists {others} more of this kind"),
            });
        }
        lines
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::Clock;

    /// Returns the seconds at which lines are logged, if `is_listed` says when 30 queues have this
    /// kind of problem.
    fn logged_at(kind: ProblemKind, is_listed: impl Fn(u64) -> bool) -> Vec<u64> {
        let start = Clock.now();
        let mut failures = LastingFailures::new(Duration::from_secs(60), start);
        let problems = vec![Problem::new(kind, None, "broken".to_owned()); 30];
        let mut seconds = Vec::new();
        for second in 0..900 {
            let listed = if is_listed(second) { &problems[..] } else { &[] };
            for line in failures.record(listed, start + Duration::from_secs(second)) {
                assert_eq!(line, "broken; health lists 29 more of this kind");
                seconds.push(second);
            }
        }
        seconds
    }

    #[test]
    fn a_lasting_failure_is_logged_at_growing_intervals() {
        assert_eq!(logged_at(ProblemKind::Commits, |_| true), [10, 70, 140, 280, 560, 860]);
    }

    #[test]
    fn a_failure_that_keeps_returning_is_logged_once_a_minute() {
        let is_listed = |second| second < 200 && second % 15 < 12;
        assert_eq!(logged_at(ProblemKind::Commits, is_listed), [10, 70, 130, 190]);
    }

    #[test]
    fn brief_failures_notices_and_the_wait_for_a_killed_members_lock_are_not_logged() {
        assert_eq!(logged_at(ProblemKind::Commits, |second| second % 10 > 0), [0; 0]);
        assert_eq!(logged_at(ProblemKind::Queue, |second| second < 60), [0; 0]);
        for kind in [ProblemKind::Retry, ProblemKind::Tenant, ProblemKind::Paused] {
            assert_eq!(logged_at(kind, |_| true), [0; 0]);
        }
    }
}
