//! The cost of a call while the service has spare capacity.

use std::time::Duration;

use super::step::Cost;

/// A smaller factor between two costs is no change. A full pool doubles the cost with each step.
pub(super) const CHANGE: f64 = 1.3;
/// A baseline of this many calls is precise enough.
const PRECISE: usize = 64;

#[derive(Debug, Clone, Copy)]
pub(super) struct Baseline {
    seconds: f64,
    calls: usize,
    concurrency: usize,
    batch: f64,
}

impl Baseline {
    pub(super) fn of(cost: Cost) -> Self {
        Self { seconds: cost.seconds, calls: cost.calls, concurrency: cost.peak, batch: cost.batch }
    }

    /// The concurrency at which it was measured.
    pub(super) fn concurrency(self) -> usize {
        self.concurrency
    }

    /// Removes the part of a rise that a stall of this process can explain.
    pub(super) fn without_stall(self, cost: Cost) -> Cost {
        let rest = cost.latency.saturating_sub(cost.stall).div_duration_f64(cost.latency);
        Cost { seconds: (cost.seconds * rest).max(self.seconds.min(cost.seconds)), ..cost }
    }

    pub(super) fn rise(self, cost: Cost) -> f64 {
        cost.seconds / self.seconds
    }

    /// Returns whether the cost is higher beyond doubt, or has used much of the margin to the timeout.
    pub(super) fn is_exceeded(self, cost: Cost, timeout: Option<Duration>) -> bool {
        let share = if 2 * cost.calls >= PRECISE { 0.25 } else { 0.5 };
        let is_near = |timeout: Duration| {
            cost.latency.as_secs_f64() - self.seconds
                >= share * (timeout.as_secs_f64() - self.seconds)
        };
        let tolerance = if cost.is_fast() { CHANGE } else { self.tolerance(cost) };
        self.rise(cost) > tolerance || timeout.is_some_and(is_near)
    }

    /// [`CHANGE`], and the error of two small samples.
    fn tolerance(self, cost: Cost) -> f64 {
        CHANGE * (1.0 / self.calls as f64 + 1.0 / cost.calls as f64).sqrt().exp()
    }

    /// Follows the costs that our own load cannot have raised. `is_idle`: half of the limit is unused.
    /// Following all would let a queue that builds slowly carry the baseline with it.
    pub(super) fn update(&mut self, cost: Cost, is_idle: bool, was_saturated: bool) {
        let (rise, tolerance) = (self.rise(cost), self.tolerance(cost));
        let is_same_load = !was_saturated && cost.peak as f64 <= CHANGE * self.concurrency as f64;
        let has_larger_batches = cost.batch > CHANGE * self.batch;
        if has_larger_batches || rise * tolerance < 1.0 || (is_same_load && rise > tolerance) {
            *self = Self::of(cost);
        } else if is_idle || (self.calls < PRECISE && rise < CHANGE) {
            let weight = cost.calls as f64 / (self.calls.min(PRECISE) + cost.calls) as f64;
            self.seconds += weight.min(0.5) * (cost.seconds - self.seconds);
            self.batch += weight.min(0.5) * (cost.batch - self.batch);
            self.calls = self.calls.saturating_add(cost.calls);
            self.concurrency = if is_idle { cost.peak } else { self.concurrency };
        }
    }
}
