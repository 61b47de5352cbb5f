//! Estimates how long a small request can wait behind a fetch response on a narrow or lossy link. A
//! state machine without clock or I/O.

use std::time::{Duration, Instant};

/// How long a slow response counts. Packet loss delays only some responses.
const REMEMBERED_FOR: Duration = Duration::from_secs(60);
/// The longest estimate. It also delays the report of a broker that has gone silent.
const DELAY_MAX: Duration = Duration::from_secs(10);

/// The longest recent delay, and when it was last reached.
#[derive(Debug, Default)]
pub(super) struct SlowFetches(Option<(Duration, Instant)>);

impl SlowFetches {
    /// Records a response that took `transfer` longer than a broker may hold a fetch.
    pub(super) fn record(&mut self, transfer: Duration, now: Instant) {
        // The next response can be slower, and the request's own response needs time too.
        let delay = transfer.saturating_mul(2).min(DELAY_MAX);
        if delay >= self.delay(now) {
            self.0 = Some((delay, now));
        }
    }

    pub(super) fn delay(&self, now: Instant) -> Duration {
        match self.0 {
            Some((delay, at)) if now < at + REMEMBERED_FOR => delay,
            _ => Duration::ZERO,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn the_delay_is_bounded_and_ends_a_minute_after_the_last_slow_response() {
        let mut fetches = SlowFetches::default();
        let start = Instant::now();
        fetches.record(3 * SECOND, start);
        assert_eq!(fetches.delay(start), 6 * SECOND);
        fetches.record(300 * SECOND, start);
        fetches.record(SECOND, start + 59 * SECOND);
        assert_eq!(fetches.delay(start + 59 * SECOND), DELAY_MAX);
        assert_eq!(fetches.delay(start + 60 * SECOND), Duration::ZERO);
    }
}
