//! When a limit that has settled gets its next [trial](super::trial).
//!
//! One member's trial hardly changes a queue that its group shares. So these trials start at a multiple
//! of a power of two seconds of Unix time, on which members with about the same latency agree.

use std::time::Duration;

use super::Sample;
use super::cohort::Cohort;

/// The period is at least this long, and at least this many call durations.
const PERIOD_MIN: Duration = Duration::from_secs(16);
const PERIOD_CALLS: u32 = 4;
/// A trial that finds no queue costs a step, so it doubles those call durations, up to this many times.
const BACKOFFS_MAX: u32 = 4;

#[derive(Debug, Default)]
pub(super) struct Schedule {
    /// The Unix time of the next trial, and the latest step, with which it compares its own.
    next: Option<(Duration, Cohort)>,
    backoffs: u32,
}

impl Schedule {
    /// Plans a trial after this Unix time, unless an earlier one is planned.
    pub(super) fn plan(&mut self, step: Cohort, after: Duration) {
        let period = PERIOD_MIN.max(step.mean() * (PERIOD_CALLS << self.backoffs));
        let second = (after.as_secs() + 1).next_multiple_of(period.as_secs().next_power_of_two());
        let planned = self.next.take().map_or(Duration::MAX, |(at, _)| at);
        self.next = Some((planned.min(Duration::from_secs(second)), step));
    }

    pub(super) fn cancel(&mut self) {
        self.next = None;
    }

    /// The slower calls of a step end after it.
    pub(super) fn record(&mut self, sample: Sample) {
        self.next.iter_mut().for_each(|(_, step)| step.record(sample));
    }

    /// Returns the latest step, if a trial is due.
    pub(super) fn take_due(&mut self, unix: Duration) -> Option<Cohort> {
        self.next.take_if(|(at, _)| *at <= unix).map(|(_, step)| step)
    }

    pub(super) fn back_off(&mut self) {
        self.backoffs = BACKOFFS_MAX.min(self.backoffs + 1);
    }

    pub(super) fn reset_backoff(&mut self) {
        self.backoffs = 0;
    }

    pub(super) fn has_backed_off(&self) -> bool {
        self.backoffs > 0
    }
}
