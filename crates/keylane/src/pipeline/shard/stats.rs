//! A shard's counters and histograms. They are written under the shard's mutex, so they need no
//! atomics.

use std::time::{Duration, Instant};

use hdrhistogram::Histogram;

use super::held::Held;

/// The upper bound of the latency histograms: one hour, in microseconds.
const LATENCY_MAX_US: u64 = 3_600_000_000;
/// The significant digits of the latency histograms.
const DIGITS: u8 = 2;

/// The statistics of one shard since the consumer started.
#[derive(Debug, Clone)]
pub(crate) struct ShardStats {
    /// The messages delivered to the listener in calls that have ended. Each attempt counts.
    pub(crate) delivered: u64,
    pub(crate) succeeded: u64,
    pub(crate) failed: u64,
    pub(crate) panicked: u64,
    pub(crate) skipped: u64,
    pub(crate) dead_lettered: u64,
    pub(crate) superseded: u64,
    pub(crate) stale: u64,
    pub(crate) postponed: u64,
    /// The total duration of completed waits for the per-key rate limit.
    pub(crate) throttled: Duration,
    pub(crate) busy: Duration,
    /// The time from a message's pull to its first call, in microseconds.
    pub(crate) hand_off_us: Histogram<u64>,
    /// The duration of listener calls, in microseconds.
    pub(crate) call_us: Histogram<u64>,
}

impl Default for ShardStats {
    fn default() -> Self {
        // A shard's histograms grow to its longest duration, which is usually far below the bound.
        let histogram = Histogram::new(DIGITS).expect("a constant precision");
        Self {
            delivered: 0,
            succeeded: 0,
            failed: 0,
            panicked: 0,
            skipped: 0,
            dead_lettered: 0,
            superseded: 0,
            stale: 0,
            postponed: 0,
            throttled: Duration::ZERO,
            busy: Duration::ZERO,
            hand_off_us: histogram.clone(),
            call_us: histogram,
        }
    }
}

impl ShardStats {
    /// Creates an empty total. Its histograms have fixed bounds, so that two totals can be compared.
    pub(crate) fn total() -> Self {
        Self { hand_off_us: latencies(), call_us: latencies(), ..Self::default() }
    }

    /// Adds another shard's statistics to these.
    pub(crate) fn add(&mut self, other: &Self) {
        self.delivered += other.delivered;
        self.succeeded += other.succeeded;
        self.failed += other.failed;
        self.panicked += other.panicked;
        self.skipped += other.skipped;
        self.dead_lettered += other.dead_lettered;
        self.superseded += other.superseded;
        self.stale += other.stale;
        self.postponed += other.postponed;
        self.throttled += other.throttled;
        self.busy += other.busy;
        // These cannot fail, because no histogram has a value above the bound.
        let _ = self.hand_off_us.add(&other.hand_off_us);
        let _ = self.call_us.add(&other.call_us);
    }

    pub(super) fn ended(&mut self, took: Duration) {
        self.busy += took;
        record(&mut self.call_us, took, 1);
    }

    pub(super) fn handed_off(&mut self, took: Duration, messages: usize) {
        if messages > 0 {
            record(&mut self.hand_off_us, took, messages as u64);
        }
    }

    /// Records the wait of a message that leaves its lane for its first call.
    pub(super) fn unparked(&mut self, held: &Held, now: Instant) {
        if let Some(pulled_at) = held.pulled_at {
            self.handed_off(now.saturating_duration_since(pulled_at), 1);
        }
    }

    pub(super) fn panicked(&mut self, panicked: bool) {
        self.panicked += u64::from(panicked);
    }
}

fn record(histogram: &mut Histogram<u64>, took: Duration, count: u64) {
    histogram.record_n(micros(took).min(LATENCY_MAX_US), count).expect("the histogram grows");
}

/// Creates a histogram for durations from one microsecond to one hour, accurate to one percent.
pub(crate) fn latencies() -> Histogram<u64> {
    Histogram::new_with_bounds(1, LATENCY_MAX_US, DIGITS).expect("constant bounds")
}

pub(crate) fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shards_histograms_grow_only_as_needed_and_add_up() {
        let (mut quick, mut slow) = (ShardStats::default(), ShardStats::default());
        quick.ended(Duration::from_millis(1));
        slow.ended(Duration::from_secs(2 * 3_600));
        assert!(quick.call_us.distinct_values() <= 512, "{}", quick.call_us.distinct_values());
        let mut total = ShardStats::total();
        total.add(&quick);
        assert_eq!(total.call_us.count_at(LATENCY_MAX_US), 0);
        total.add(&slow);
        assert_eq!([1_000, LATENCY_MAX_US].map(|us| total.call_us.count_at(us)), [1, 1]);
    }
}
