//! Doubles the limit, once per call duration, while messages wait and latency does not rise.
//!
//! If latency rises, the limit is halved to find out why. If that helps, the service is saturated, and
//! growth ends near its capacity. Otherwise other clients share the queue, or the service has become
//! slower by itself, and growth resumes.

use std::time::{Duration, Instant};

use super::baseline::{Baseline, CHANGE};
use super::step::{Cost, Step};
use super::{Bounds, Sample};

/// A step watches half as many calls as the limit, within these bounds.
const CALLS_MIN: usize = 8;
const CALLS_MAX: usize = 16;
/// A rise by this factor is neither noise, nor safe to measure again.
const STEEP: f64 = 3.0;
/// Halving the limit nearly halves the cost only if the whole queue is this consumer's.
const OWN_QUEUE: f64 = 1.5;
const MISSES_MAX: u32 = 3;
/// After so many steps at the ceiling, the wave checks for a queue that other consumers share.
const STEPS_AT_CEILING: u32 = 32;

#[derive(Debug)]
pub(super) struct Growth {
    limit: usize,
    step: Step,
    baseline: Option<Baseline>,
    phase: Phase,
    /// How often the limit had to be lowered since it was last idle.
    misses: u32,
    /// No step has passed since the limit was doubled.
    is_unproven: bool,
}

#[derive(Debug, Clone, Copy)]
enum Phase {
    Doubling,
    AtCeiling {
        steps: u32,
    },
    /// A rise may be noise, and the first calls of a step meet only part of a queue.
    Repeating,
    /// With the cost at twice the limit.
    Halved {
        above: Cost,
        is_first: bool,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Finding {
    Open,
    Saturated,
}

impl Growth {
    pub(super) fn new(limit: usize, now: Instant) -> Self {
        Self {
            limit,
            step: Step::new(now),
            baseline: None,
            phase: Phase::Doubling,
            misses: 0,
            is_unproven: false,
        }
    }

    pub(super) fn limit(&self) -> usize {
        self.limit
    }

    pub(super) fn is_lowering(&self) -> bool {
        matches!(self.phase, Phase::Halved { .. })
    }

    /// Returns whether growth itself seems to have caused the current trouble.
    pub(super) fn has_missed_repeatedly(&self) -> bool {
        self.is_lowering() && self.misses > 1
    }

    /// Continues from this limit, and discards the current step.
    pub(super) fn restart(&mut self, limit: usize, now: Instant) {
        debug_assert!(limit > 0);
        self.is_unproven = self.misses > 0;
        (self.limit, self.step, self.phase) = (limit, Step::new(now), Phase::Doubling);
    }

    pub(super) fn note_stall(&mut self, stall: Duration) {
        self.step.note_stall(stall);
    }

    pub(super) fn record(&mut self, sample: Sample) {
        self.step.record(sample);
    }

    /// Takes the next step, if the current one has a result. `running` are the starts of calls.
    pub(super) fn advance(
        &mut self,
        running: &[Instant],
        has_demand: bool,
        bounds: Bounds,
        now: Instant,
    ) -> Finding {
        let calls = (self.limit / 2).clamp(CALLS_MIN, CALLS_MAX);
        let Some(mut cost) = self.step.cost(running, calls, now) else { return Finding::Open };
        cost.peak = cost.peak.min(self.limit);
        if let Some(baseline) = self.baseline {
            cost = baseline.without_stall(cost);
        }
        self.step = Step::new(now);
        let is_idle = !has_demand && 2 * cost.peak <= self.limit;
        if !self.is_lowering() {
            self.baseline
                .iter_mut()
                .for_each(|baseline| baseline.update(cost, is_idle, self.misses > 0));
        }
        let baseline = *self.baseline.get_or_insert(Baseline::of(cost));
        let (mut finding, before) = (Finding::Open, self.limit);
        match std::mem::replace(&mut self.phase, Phase::Doubling) {
            _ if is_idle => {
                self.limit -= self.limit.saturating_sub(bounds.initial.max(2 * cost.peak)) / 16;
                self.misses = 0;
            }
            Phase::Halved { above, is_first } => {
                finding = self.after_halving(above, is_first, cost, baseline)
            }
            phase if baseline.is_exceeded(cost, bounds.timeout) => {
                let has_timed_out = cost.latency >= bounds.timeout.unwrap_or(Duration::MAX);
                let is_repeated = has_demand && matches!(phase, Phase::Repeating);
                if is_repeated || has_timed_out || baseline.rise(cost) >= STEEP {
                    self.misses = self.misses.saturating_add(1);
                    self.halve(cost, true);
                } else {
                    self.phase = Phase::Repeating;
                }
            }
            _ if !has_demand => {}
            Phase::AtCeiling { steps: STEPS_AT_CEILING } => finding = Finding::Saturated,
            Phase::AtCeiling { steps } => self.phase = Phase::AtCeiling { steps: steps + 1 },
            _ if self.limit == bounds.max => self.phase = Phase::AtCeiling { steps: 1 },
            // Probes may exceed the limit, and must not take the place of this step's calls.
            _ => self.limit += running.len().clamp(self.limit, 2 * self.limit),
        }
        self.limit = self.limit.min(bounds.max);
        if matches!(self.phase, Phase::Doubling | Phase::AtCeiling { .. }) {
            self.is_unproven = self.limit > before;
        }
        finding
    }

    fn halve(&mut self, above: Cost, is_first: bool) {
        (self.limit, self.phase) = (self.limit.div_ceil(2), Phase::Halved { above, is_first });
    }

    fn after_halving(
        &mut self,
        above: Cost,
        is_first: bool,
        cost: Cost,
        baseline: Baseline,
    ) -> Finding {
        let (gain, rise) = (above.seconds / cost.seconds, baseline.rise(cost));
        // A rise that has followed a doubling may be that of members that double at the same time.
        let is_slower_anyway = !self.is_unproven && gain < CHANGE && rise > CHANGE * CHANGE;
        if is_first
            && !above.is_fast()
            && self.misses < MISSES_MAX
            && (is_slower_anyway || self.may_be_chance(above, cost, rise))
        {
            (self.baseline, self.limit) = (Some(Baseline::of(cost)), 2 * self.limit);
            return Finding::Open;
        }
        // The baseline itself may have been measured under overload.
        let may_queue = rise > CHANGE || self.limit <= baseline.concurrency();
        if may_queue && gain > CHANGE * CHANGE && self.limit > 1 {
            self.halve(cost, false);
            return Finding::Open;
        }
        let has_queue = (is_first && cost.is_fast()) || rise > CHANGE.sqrt();
        self.limit = if gain < OWN_QUEUE && has_queue && (is_first || rise > CHANGE) {
            // Growth has only taken the share of other clients.
            (self.limit / 4).max(baseline.concurrency().min(self.limit))
        } else {
            // By Little's law, this is the size of a pool that was full before the step.
            scale(self.limit, (2.0 / gain).clamp(1.0, 2.0))
        };
        Finding::Saturated
    }

    /// Ending growth by mistake costs minutes with slow calls. So a miss is tried again if it rests
    /// on few calls, or on failures, which an incident may have caused.
    fn may_be_chance(&self, above: Cost, cost: Cost, rise: f64) -> bool {
        let gain = above.latency.div_duration_f64(cost.latency);
        let is_from_failures =
            gain < CHANGE && above.seconds > CHANGE * above.latency.as_secs_f64();
        let is_from_few = self.limit <= 2 * CALLS_MAX && gain < CHANGE * CHANGE && rise < 2.0;
        is_from_failures || (is_from_few && self.misses == 1)
    }
}

#[expect(clippy::cast_possible_truncation, reason = "the factor is at most 2")]
fn scale(limit: usize, factor: f64) -> usize {
    (limit as f64 * factor) as usize
}
