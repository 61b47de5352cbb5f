//! Measures the latency of the calls that have started since the limit last changed, without waiting for
//! them all to end.
//!
//! The measure is the lower quartile, so it is known within one call duration even if half of the calls
//! hang. Running calls count as longer than their age (the Kaplan-Meier estimate).

use std::time::{Duration, Instant};

use super::{FAST, Sample};

const QUANTILE: f64 = 0.25;
/// Shorter calls differ by the scheduling of threads, not by the load on a service.
const RESOLUTION: Duration = Duration::from_micros(100);
/// Further calls would add no precision.
const CALLS_MAX: usize = 4_096;

/// The result of a step.
#[derive(Debug, Clone, Copy)]
pub(super) struct Cost {
    /// Per success. A failed call counts as long as a successful one, so a quota looks like a queue.
    pub(super) seconds: f64,
    pub(super) latency: Duration,
    /// The longest time for which this process did not run.
    pub(super) stall: Duration,
    pub(super) calls: usize,
    /// The mean number of messages in a call.
    pub(super) batch: f64,
    /// The highest concurrency.
    pub(super) peak: usize,
}

impl Cost {
    /// With fast calls growth ends in doubt, because the wave soon corrects that.
    pub(super) fn is_fast(self) -> bool {
        self.latency <= FAST
    }
}

#[derive(Debug)]
pub(super) struct Step {
    since: Instant,
    /// Of the calls that have succeeded or timed out.
    durations: Vec<Duration>,
    /// The first attempts that have not failed, and those that have.
    untried: usize,
    failures: usize,
    messages: usize,
    stall: Duration,
    peak: usize,
}

impl Step {
    pub(super) fn new(since: Instant) -> Self {
        Self {
            since,
            durations: Vec::new(),
            untried: 0,
            failures: 0,
            messages: 0,
            stall: Duration::ZERO,
            peak: 0,
        }
    }

    pub(super) fn note_stall(&mut self, stall: Duration) {
        self.stall = self.stall.max(stall);
    }

    pub(super) fn record(&mut self, sample: Sample) {
        self.peak = self.peak.max(sample.concurrency);
        if sample.started < self.since || self.durations.len() >= CALLS_MAX {
            return;
        }
        if sample.succeeded > 0 || sample.has_timed_out {
            self.durations.push(sample.took.max(RESOLUTION));
            self.messages += sample.succeeded.max(1);
            self.untried += usize::from(!sample.is_retry);
        } else {
            self.failures += 1;
        }
    }

    /// The result, once that many `calls` have shown it.
    pub(super) fn cost(&mut self, running: &[Instant], calls: usize, now: Instant) -> Option<Cost> {
        let running = running.iter().filter(|started| **started >= self.since);
        let mut ages: Vec<_> = running.map(|it| now.saturating_duration_since(*it)).collect();
        ages.sort_unstable();
        self.durations.sort_unstable();
        let all = self.durations.len() + ages.len();
        let mut longer = 1.0;
        for (shorter, duration) in self.durations.iter().enumerate() {
            let known = all - ages.partition_point(|age| age < duration);
            longer *= 1.0 - 1.0 / (known - shorter) as f64;
            if longer <= 1.0 - QUANTILE {
                let unfailed = (self.untried + ages.len()).max(1);
                let attempts = (unfailed + self.failures) as f64 / unfailed as f64;
                let cost = Cost {
                    seconds: duration.as_secs_f64() * attempts,
                    latency: *duration,
                    stall: self.stall,
                    calls: known,
                    batch: self.messages as f64 / self.durations.len() as f64,
                    peak: self.peak,
                };
                return (known + self.failures.min(known) >= calls).then_some(cost);
            }
        }
        None
    }
}
