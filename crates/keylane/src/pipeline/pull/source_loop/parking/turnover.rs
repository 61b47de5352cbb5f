//! Measures whether the listener finishes messages about as fast as they can be read.
//!
//! Reading past a tenant's backlog then reaches no other tenant sooner. It would only cost the copies
//! that parked messages need.

use std::time::{Duration, Instant};

const PERIOD: Duration = Duration::from_millis(20);

/// Messages per second.
const FAST: f64 = 200_000.0;

/// The throughput of the last period.
#[derive(Debug)]
pub(super) struct Turnover {
    since: Instant,
    finished: u64,
    is_fast: bool,
}

impl Turnover {
    pub(super) fn new(now: Instant) -> Self {
        Self { since: now, finished: 0, is_fast: false }
    }

    /// `finished` counts from the start of the consumer.
    pub(super) fn is_fast(&mut self, finished: u64, now: Instant) -> bool {
        let elapsed = now.saturating_duration_since(self.since);
        if elapsed >= PERIOD {
            let rate = finished.saturating_sub(self.finished) as f64 / elapsed.as_secs_f64();
            *self = Self { since: now, finished, is_fast: rate >= FAST };
        }
        self.is_fast
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::Clock;

    #[test]
    fn it_follows_the_last_period() {
        let start = Clock.now();
        let mut turnover = Turnover::new(start);
        let rows = [(1, 5_000, false), (20, 5_000, true), (39, 5_000, true), (40, 6_000, false)];
        for (ms, finished, expected) in rows {
            let now = start + Duration::from_millis(ms);
            assert_eq!(turnover.is_fast(finished, now), expected, "after {ms} ms");
        }
    }
}
