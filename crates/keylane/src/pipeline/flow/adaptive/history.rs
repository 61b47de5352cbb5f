//! Tells an overload from calls that have become slower by themselves.
//!
//! A slow job or another mix of messages raises latency once, by any factor. A queue raises it again with
//! each doubling of the limit. So only a second rise is evidence of an overload.

use super::Sample;
use super::cohort::{Cohort, NOISE, Running};

/// Half way, in proportion, to the factor of 2 by which a doubling slows a full pool.
const RISE: f64 = 1.4;
/// Smaller, so that a member that has joined behind a queue soon learns a better baseline.
const FALL: f64 = 1.25;

/// The steps that later ones are compared with.
#[derive(Debug, Default)]
pub(super) struct History {
    /// The fastest one.
    baseline: Option<Cohort>,
    /// The first one that was slower, unless latency has returned since.
    risen: Option<Cohort>,
}

/// How a step compares with the history.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Trend {
    Faster,
    Steady,
    Slower,
    /// Latency has risen twice.
    Overloaded,
}

impl History {
    pub(super) fn starting_at(baseline: Cohort) -> Self {
        Self { baseline: Some(baseline), risen: None }
    }

    pub(super) fn take_risen(&mut self) -> Option<Cohort> {
        self.risen.take()
    }

    /// The slower calls of a step end after it.
    pub(super) fn record(&mut self, sample: Sample) {
        for step in self.baseline.iter_mut().chain(&mut self.risen) {
            step.record(sample);
        }
    }

    pub(super) fn trend(&self, step: &Cohort, running: Running<'_>) -> Trend {
        let Some(baseline) = &self.baseline else { return Trend::Faster };
        let exceeds = |one: &Cohort, other| one.slowdown(other, running) >= RISE;
        if !exceeds(step, baseline) {
            if baseline.slowdown(step, running) >= FALL { Trend::Faster } else { Trend::Steady }
        } else if !self.risen.as_ref().is_some_and(|risen| exceeds(step, risen)) {
            Trend::Slower
        } else {
            Trend::Overloaded
        }
    }

    pub(super) fn add(&mut self, step: Cohort, trend: Trend) {
        match trend {
            Trend::Faster => *self = Self::starting_at(step),
            Trend::Steady => self.risen = None,
            Trend::Slower | Trend::Overloaded => _ = self.risen.get_or_insert(step),
        }
    }

    /// Returns whether a lower limit has had the same latency, so that this step has no queue.
    pub(super) fn is_at_baseline(&self, step: &Cohort, running: Running<'_>) -> bool {
        self.baseline.as_ref().is_some_and(|baseline| {
            let difference = step.slowdown(baseline, running).max(baseline.slowdown(step, running));
            baseline.limit() < step.limit() && difference < NOISE
        })
    }
}
