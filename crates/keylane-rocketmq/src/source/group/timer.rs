//! The schedule of one of the group's periodic requests, with its backoff.

use std::time::{Duration, Instant};

/// The delay after the first failure. It doubles with each further failure, up to `RETRY_LONGEST`.
pub(super) const RETRY_FIRST: Duration = Duration::from_millis(250);
pub(super) const RETRY_LONGEST: Duration = Duration::from_secs(5);

/// Schedules a periodic request. The request is never due while its response is outstanding.
#[derive(Debug, Default)]
pub(super) struct Timer {
    at: Option<Instant>,
    waiting: bool,
    failures: u32,
}

impl Timer {
    pub(super) fn at(at: Instant) -> Self {
        Self { at: Some(at), ..Self::default() }
    }

    /// Returns whether the request is due. If so, marks the request as in flight, and schedules the
    /// next request after the interval `every`.
    pub(super) fn take(&mut self, now: Instant, every: Duration) -> bool {
        if self.waiting || self.at.is_none_or(|at| at > now) {
            return false;
        }
        (self.waiting, self.at) = (true, Some(now + every));
        true
    }

    /// Makes the request due no later than `at`.
    pub(super) fn schedule_by(&mut self, at: Instant) {
        self.at = Some(self.at.map_or(at, |known| known.min(at)));
    }

    pub(super) fn succeeded(&mut self) {
        (self.waiting, self.failures) = (false, 0);
    }

    pub(super) fn failed(&mut self, now: Instant) {
        let wait = RETRY_FIRST * 2u32.saturating_pow(self.failures.min(10));
        self.waiting = false;
        self.failures += 1;
        self.schedule_by(now + wait.min(RETRY_LONGEST));
    }

    pub(super) fn next(&self) -> Option<Instant> {
        if self.waiting { None } else { self.at }
    }

    pub(super) fn is_in_flight(&self) -> bool {
        self.waiting
    }

    /// Returns whether the last request has failed.
    pub(super) fn is_failing(&self) -> bool {
        self.failures > 0
    }
}
