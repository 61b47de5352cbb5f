//! Tells an overload from calls that have become slower by themselves.
//!
//! A slow job or a new mix of messages raises latency once, by any factor. A queue raises it again with
//! each doubling of the limit. So only a second rise is evidence of an overload.

use std::time::Duration;

use super::Sample;
use super::cohort::{Cohort, NOISE, Running};

/// Half way, in proportion, to the factor of 2 by which a doubling slows a full pool.
pub(super) const RISE: f64 = 1.4;
/// Smaller, so that a member that has joined behind a queue soon learns a better baseline.
const FALL: f64 = 1.25;
/// Above [`RISE`] times 4, which a doubling costs if latency grows with the square of an overload.
const JUMP: u32 = 8;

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

    /// Makes the first rise the baseline if no doubling can have caused it. Its size is known only once
    /// most of its calls have ended.
    pub(super) fn adopt_jump(&mut self, running: Running<'_>) {
        let Some(baseline) = &self.baseline else { return };
        if let Some(risen) = self.risen.take_if(|risen| {
            risen.mean() > JUMP * baseline.mean()
                && risen.slowdown(baseline, running) > f64::from(JUMP)
        }) {
            *self = Self::starting_at(risen);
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

    /// The factor by which the step is slower than the baseline.
    pub(super) fn rise(&self, step: &Cohort, running: Running<'_>) -> Option<f64> {
        Some(step.slowdown(self.baseline.as_ref()?, running))
    }

    /// The step's latency after a further rise of the same size, if a doubling can have caused its own.
    pub(super) fn extrapolate(&self, step: &Cohort, running: Running<'_>) -> Option<Duration> {
        let rise = self.rise(step, running)?;
        (rise < f64::from(JUMP) && step.attempts(running) < NOISE)
            .then(|| step.mean().mul_f64(rise))
    }

    pub(super) fn add(&mut self, step: Cohort, trend: Trend) {
        match trend {
            Trend::Faster => *self = Self::starting_at(step),
            Trend::Steady => self.risen = None,
            Trend::Slower | Trend::Overloaded => _ = self.risen.get_or_insert(step),
        }
    }

    /// Returns whether latency is back at the baseline. The initial limit may have had a queue too.
    pub(super) fn is_at_baseline(
        &self,
        step: &Cohort,
        initial: usize,
        running: Running<'_>,
    ) -> bool {
        self.baseline.as_ref().is_some_and(|baseline| {
            let difference = step.slowdown(baseline, running).max(baseline.slowdown(step, running));
            baseline.limit() <= step.limit() && initial < step.limit() && difference < NOISE
        })
    }
}
