//! Lowers the limit to find out whether calls queue. A lower limit has to prove itself by lowering
//! latency: otherwise goodput has fallen with it, and the limit is restored.

use super::Sample;
use super::cohort::{Cohort, NOISE, Running};
use super::history::RISE;

#[derive(Debug)]
pub(super) struct Trial {
    /// The previous step, which had a higher limit.
    above: Cohort,
    /// The estimate from the last step that has lowered latency.
    capacity: Option<usize>,
    /// The limit before the trial.
    first_limit: usize,
    has_risen_twice: bool,
    follows_timeouts: bool,
    /// Calls time out, or latency has risen a third time in spite of the trial. That is evidence of a
    /// queue even if other members keep it from shrinking.
    is_evident: bool,
    /// The steps that have lowered latency about as much as a full pool would.
    falls: u8,
    /// Many calls have failed in spite of a lower limit.
    has_failures: bool,
}

#[derive(Debug)]
pub(super) enum Verdict {
    /// The trial [continues](Trial::halve).
    Open,
    /// With the estimated capacity.
    Saturated(usize),
    /// With the limit to restore.
    Spare(usize),
}

impl Trial {
    /// Returns the first limit too, which takes back the two doublings that have raised latency.
    pub(super) fn start(above: Cohort, has_risen_twice: bool) -> (Self, usize) {
        let (limit, is_evident) = (above.limit().div_ceil(4), above.is_timing_out());
        (
            Self {
                first_limit: above.limit(),
                above,
                capacity: None,
                has_risen_twice,
                follows_timeouts: is_evident,
                is_evident,
                falls: 0,
                has_failures: false,
            },
            limit,
        )
    }

    pub(super) fn first_limit(&self) -> usize {
        self.first_limit
    }

    pub(super) fn has_risen_twice(&self) -> bool {
        self.has_risen_twice
    }

    /// Returns whether latency has fallen by more than the wave's own amplitude explains.
    pub(super) fn has_fallen(&self) -> bool {
        self.falls > 0
    }

    /// Returns whether the end of an incident may have caused its result.
    pub(super) fn has_failures(&self) -> bool {
        self.has_failures
    }

    /// Returns whether its result needs no repetition. The end of a pause lowers latency only once, and
    /// calls that nearly time out without load have timeouts that no fall of latency follows.
    pub(super) fn is_conclusive(&self) -> bool {
        self.falls >= 2 || (self.is_evident && (self.has_fallen() || !self.follows_timeouts))
    }

    pub(super) fn record(&mut self, sample: Sample) {
        self.above.record(sample);
    }

    /// `has_no_queue`: latency is back at the baseline.
    pub(super) fn judge(
        &mut self,
        step: &Cohort,
        has_no_queue: bool,
        initial: usize,
        running: Running<'_>,
    ) -> Verdict {
        let (limit, gain) = (step.limit(), self.above.slowdown(step, running));
        debug_assert!(limit <= self.above.limit(), "a trial only lowers the limit");
        // A run of failing keys raises the cost in any step, and a small limit cannot fill a queue.
        let may_be_shared =
            self.has_risen_twice && self.first_limit > initial && step.attempts(running) < NOISE;
        self.is_evident |=
            step.is_timing_out() || (may_be_shared && step.slowdown(&self.above, running) >= NOISE);
        self.has_failures |= step.attempts(running) >= RISE;
        self.falls += u8::from(gain >= RISE);
        if self.is_evident && !has_no_queue {
            self.capacity = Some(limit); // The gain may be the work of other members.
        } else if gain >= NOISE || self.is_evident {
            // A small further gain is the rest of a queue that drains, unless others share that queue.
            let earlier = self
                .capacity
                .filter(|_| !self.is_evident && (has_no_queue || !self.has_risen_twice));
            self.capacity = Some(pool_size(earlier.unwrap_or(self.above.limit()), gain).max(limit));
        }
        let may_queue = gain >= NOISE || (self.is_evident && limit > initial / 2);
        let is_failing = step.is_timing_out() || step.has_only_timeouts();
        if limit > 1 && (is_failing || (may_queue && !has_no_queue)) {
            return Verdict::Open;
        }
        self.capacity.map_or(Verdict::Spare(self.above.limit()), Verdict::Saturated)
    }

    /// Returns the limit that follows this step.
    pub(super) fn halve(&mut self, step: Cohort) -> usize {
        self.above = step;
        self.above.limit().div_ceil(2)
    }
}

/// By Little's law, the size of a pool at which this limit has multiplied latency by `slowdown`.
#[expect(clippy::cast_possible_truncation, reason = "the result is at most the limit")]
pub(super) fn pool_size(limit: usize, slowdown: f64) -> usize {
    (limit as f64 / slowdown.max(1.0)) as usize
}
