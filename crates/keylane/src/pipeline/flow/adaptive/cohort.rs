//! The calls that started under one limit, and a comparison of two such cohorts.
//!
//! No single statistic can stand for a cohort: with two modes of call time, any quantile jumps between
//! them at some share, and the mean is not known until the slowest call ends. So cohorts are compared
//! pair by pair. If both have the same distribution, whatever it is, the median ratio of a pair is 1.

use std::time::{Duration, Instant};

use super::Sample;

/// A smaller [slowdown](Cohort::slowdown) is none.
pub(super) const NOISE: f64 = 1.1;
/// Fewer results show nothing.
pub(super) const CALLS_MIN: usize = 4;
/// Shorter calls differ by the scheduling of threads, not by the load on a service.
const RESOLUTION: Duration = Duration::from_micros(100);
/// A cohort takes no new calls once this many have ended.
const ENDED_MAX: usize = 1_024;
/// The calls of each cohort that a comparison uses.
const COMPARED_MAX: usize = 48;
/// The share of the timeout from which a success has narrowly escaped it.
const NEAR_TIMEOUT: f64 = 0.9;
/// Successes that are added to the count, so that a few failures among a few calls weigh little.
const PRIOR_SUCCESSES: usize = 8;

#[derive(Debug, Clone)]
pub(super) struct Cohort {
    limit: usize,
    since: Instant,
    /// The latest start that belongs to it. `None` while it takes new calls.
    until: Option<Instant>,
    /// The calls that have succeeded or timed out.
    ended: Vec<Sample>,
    /// The calls that have ended in any other way.
    failures: usize,
    meanwhile: Results,
    /// The highest concurrency.
    peak: usize,
}

/// The calls that have ended while a cohort took new ones, whenever they started.
#[derive(Debug, Default, Clone, Copy)]
struct Results {
    all: usize,
    timeouts: usize,
    timeout: Duration,
    slowest_success: Duration,
}

impl Results {
    fn add(&mut self, sample: Sample) {
        self.all += 1;
        if sample.has_timed_out && sample.succeeded == 0 {
            (self.timeouts, self.timeout) = (self.timeouts + 1, sample.took);
        } else if sample.succeeded > 0 {
            self.slowest_success = self.slowest_success.max(sample.took);
        }
    }
}

/// The calls that have not ended.
#[derive(Debug, Clone, Copy)]
pub(super) struct Running<'a> {
    pub(super) starts: &'a [Instant],
    pub(super) now: Instant,
}

/// The duration of a call, or its age.
#[derive(Debug, Clone, Copy)]
struct Observation {
    time: Duration,
    has_ended: bool,
}

impl Cohort {
    pub(super) fn new(limit: usize, since: Instant) -> Self {
        debug_assert!(limit > 0);
        let (until, ended, failures, meanwhile, peak) = Default::default();
        Self { limit, since, until, ended, failures, meanwhile, peak }
    }

    pub(super) fn limit(&self) -> usize {
        self.limit
    }

    pub(super) fn peak(&self) -> usize {
        self.peak
    }

    pub(super) fn ended(&self) -> usize {
        self.ended.len()
    }

    pub(super) fn failures(&self) -> usize {
        self.failures
    }

    pub(super) fn has_only_timeouts(&self) -> bool {
        self.ended.iter().all(|call| call.succeeded == 0)
    }

    /// Returns whether many calls time out, and others nearly do. In a hang, none nearly does.
    pub(super) fn is_timing_out(&self) -> bool {
        let Results { all, timeouts, timeout, slowest_success } = self.meanwhile;
        timeouts >= CALLS_MIN.max(all / 4) && slowest_success >= timeout.mul_f64(NEAR_TIMEOUT)
    }

    pub(super) fn mean(&self) -> Duration {
        self.ended.iter().map(|call| call.took).sum::<Duration>().div_f64(self.ended.len() as f64)
    }

    pub(super) fn contains(&self, started: Instant) -> bool {
        self.since <= started && self.until.is_none_or(|until| started <= until)
    }

    pub(super) fn record(&mut self, sample: Sample) {
        self.peak = self.peak.max(sample.concurrency);
        if self.until.is_none() {
            self.meanwhile.add(sample);
        }
        if !self.contains(sample.started) {
            return;
        }
        if sample.succeeded == 0 && !sample.has_timed_out {
            self.failures += 1;
            return;
        }
        self.ended.push(sample);
        if self.ended.len() == ENDED_MAX {
            self.close(sample.started + sample.took);
        }
    }

    /// Takes no new calls, and drops those too young to have shown anything. They are chosen by their
    /// start, so this favours neither short nor long ones.
    pub(super) fn close(&mut self, now: Instant) {
        let middle = self.ended.len() / 2;
        let median = self.ended.select_nth_unstable_by_key(middle, |call| call.took).1.took;
        self.until.get_or_insert(now.checked_sub(median).unwrap_or(now));
    }

    /// Evenly spaced quantiles of its calls.
    fn observe(&self, running: Running<'_>) -> Vec<Observation> {
        let ended = self
            .ended
            .iter()
            .filter(|call| self.contains(call.started))
            .map(|call| Observation { time: call.took, has_ended: true });
        let ages =
            running.starts.iter().filter(|started| self.contains(**started)).map(|started| {
                Observation {
                    time: running.now.saturating_duration_since(*started),
                    has_ended: false,
                }
            });
        let mut all: Vec<_> = ended.chain(ages).collect();
        all.sort_unstable_by_key(|call| (call.has_ended, call.time));
        let count = all.len().min(COMPARED_MAX);
        (0..count).map(|nth| all[(2 * nth + 1) * all.len() / (2 * count)]).collect()
    }

    /// Calls per success. A refusal counts as long as a success, so a quota looks like a queue.
    pub(super) fn attempts(&self, running: Running<'_>) -> f64 {
        let running = running.starts.iter().filter(|started| self.contains(**started)).count();
        1.0 + self.failures as f64 / (self.ended.len() + running + PRIOR_SUCCESSES) as f64
    }

    /// A factor by which its successes cost more time than those of `other`, beyond chance.
    ///
    /// This inverts Gehan's rank test. For a factor k, a pair scores 1 if our call is known to take over
    /// k times as long as theirs, and -1 if it is known to take less. The result is the k at which the
    /// sum falls to its standard deviation, which is at most √(mn(m + n + 1)/3) for m and n calls.
    pub(super) fn slowdown(&self, other: &Self, running: Running<'_>) -> f64 {
        let (ours, theirs) = (self.observe(running), other.observe(running));
        // As k passes a pair's ratio, the sum falls by one for each of the two calls that has ended.
        let mut falls = Vec::with_capacity(2 * ours.len() * theirs.len());
        for our in &ours {
            let time = our.time.max(RESOLUTION);
            for their in &theirs {
                let ratio = time.div_duration_f64(their.time.max(RESOLUTION));
                let ended = usize::from(our.has_ended) + usize::from(their.has_ended);
                falls.extend(std::iter::repeat_n(ratio, ended));
            }
        }
        let (m, n) = (ours.len(), theirs.len());
        let sum_at_zero = m * theirs.iter().filter(|call| call.has_ended).count();
        let rank = sum_at_zero.checked_sub((m * n * (m + n + 1) / 3).isqrt() + 1);
        let latency = rank.map_or(1.0, |it| *falls.select_nth_unstable_by(it, f64::total_cmp).1);
        latency * self.attempts(running) / other.attempts(running)
    }
}
