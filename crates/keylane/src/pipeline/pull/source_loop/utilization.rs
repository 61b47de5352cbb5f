//! Measures how much of one core the source thread uses, and detects when that thread limits
//! throughput.
//!
//! The measurement is based on CPU time. Wall time would also include the time in which the thread
//! waits for the source or for a core.

use std::time::{Duration, Instant};

/// The thread is saturated if it uses this share of a core for [`SATURATED_FOR`].
const SATURATED: f64 = 0.9;
const SATURATED_FOR: Duration = Duration::from_secs(10);

/// The minimum time between samples. A shorter interval says little about the load.
const INTERVAL_MIN: Duration = Duration::from_millis(100);

/// Computes the source thread's CPU utilization from samples of its CPU time.
#[derive(Debug, Default)]
pub(super) struct Utilization {
    last_sample: Option<(Instant, Duration)>,
    share: Option<f64>,
    saturated_since: Option<Instant>,
}

impl Utilization {
    /// Returns the fraction of a core used between the last two samples.
    pub(super) fn share(&self) -> Option<f64> {
        self.share
    }

    /// Returns whether the thread has limited the throughput for [`SATURATED_FOR`].
    pub(super) fn is_saturated(&self) -> bool {
        let period = self.saturated_since.zip(self.last_sample);
        period.is_some_and(|(since, (sampled_at, _))| sampled_at >= since + SATURATED_FOR)
    }

    /// Records the thread's total CPU time. The thread does not count as saturated under
    /// backpressure. The listener is the bottleneck then, even if this thread is busy handling
    /// finished messages.
    pub(super) fn sample(&mut self, cpu_time: Duration, has_backpressure: bool, now: Instant) {
        let (before, cpu_before) = *self.last_sample.get_or_insert((now, cpu_time));
        if now < before + INTERVAL_MIN {
            return;
        }
        self.last_sample = Some((now, cpu_time));
        let share = cpu_time.saturating_sub(cpu_before).div_duration_f64(now - before).min(1.0);
        self.share = Some(share);
        self.saturated_since = (share >= SATURATED && !has_backpressure)
            .then(|| self.saturated_since.unwrap_or(before));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::Clock;

    /// Returns the seconds at which the thread is saturated, given the CPU milliseconds used in each
    /// second.
    fn reports(per_mille: impl IntoIterator<Item = u64>, has_backpressure: bool) -> Vec<u64> {
        let (start, mut cpu_time) = (Clock.now(), Duration::ZERO);
        let mut utilization = Utilization::default();
        utilization.sample(cpu_time, false, start);
        assert!(utilization.share().is_none());
        let reports = (1..).zip(per_mille).filter(|(second, used)| {
            cpu_time += Duration::from_millis(*used);
            utilization.sample(cpu_time, has_backpressure, start + Duration::from_secs(*second));
            assert!((utilization.share().unwrap() - *used as f64 / 1e3).abs() < 1e-9);
            utilization.is_saturated()
        });
        reports.map(|(second, _)| second).collect()
    }

    #[test]
    fn saturation_begins_after_ten_seconds_and_ends_at_once() {
        assert_eq!(reports([950; 12].into_iter().chain([100, 950]), false), [10, 11, 12]);
    }

    #[test]
    fn bursts_spare_time_and_backpressure_are_not_reported() {
        assert_eq!(reports([850; 60], false), [0; 0]);
        assert_eq!(reports([1_000; 60], true), [0; 0]);
        assert_eq!(
            reports((1..60).map(|it| if it % 10 == 0 { 100 } else { 1_000 }), false),
            [0; 0]
        );
    }
}
