//! Raises concurrency gradually after timeouts have opened the breaker. The service may be overloaded,
//! and would be again if all keys resumed at once. A state machine without clock or I/O.

use std::time::{Duration, Instant};

/// The limit is counted in this fraction of a call.
const PARTS: usize = 4_096;
const FIRST: usize = 8 * PARTS;

/// A temporary concurrency limit.
#[derive(Debug)]
pub(super) struct Ramp {
    timeout: Duration,
    limit: usize,
    /// The shortest successful call.
    fastest: Duration,
    /// Calls that started before this say nothing about the current limit.
    lowered_at: Instant,
}

impl Ramp {
    pub(super) fn new(timeout: Duration, now: Instant) -> Self {
        Self { timeout, limit: FIRST, fastest: timeout, lowered_at: now }
    }

    pub(super) fn limit(&self) -> usize {
        self.limit / PARTS
    }

    /// The limit grows by half per round trip, while calls use less than half of their margin to the
    /// timeout. Otherwise it gains a quarter of a call, so that one very fast call cannot stop it.
    pub(super) fn record_success(&mut self, took: Duration) {
        self.fastest = self.fastest.min(took);
        let has_margin = 2 * took <= self.fastest + self.timeout;
        self.limit += if has_margin { PARTS / 2 } else { (PARTS / 4).div_ceil(self.limit()) };
    }

    pub(super) fn record_timeout(&mut self, started: Instant, now: Instant) {
        if started > self.lowered_at {
            // The service may have become slower for good.
            (self.limit, self.fastest) = ((self.limit * 3 / 4).max(FIRST), self.timeout);
            self.lowered_at = now;
        }
    }
}
