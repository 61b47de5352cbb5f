//! Raises concurrency gradually after timeouts have opened the breaker. The service may be overloaded,
//! and would be again if all keys resumed at once. A state machine without clock or I/O.

use std::time::{Duration, Instant};

const FIRST: usize = 8;

/// A temporary concurrency limit.
#[derive(Debug)]
pub(super) struct Ramp {
    timeout: Duration,
    /// In half calls.
    limit: usize,
    /// The shortest successful call.
    fastest: Duration,
    /// Calls that started before this say nothing about the current limit.
    lowered_at: Instant,
}

impl Ramp {
    pub(super) fn new(timeout: Duration, now: Instant) -> Self {
        Self { timeout, limit: 2 * FIRST, fastest: timeout, lowered_at: now }
    }

    pub(super) fn limit(&self) -> usize {
        self.limit / 2
    }

    /// The limit grows by half per round trip, while calls use less than half of their margin to the
    /// timeout.
    pub(super) fn record_success(&mut self, took: Duration) {
        self.fastest = self.fastest.min(took);
        self.limit += usize::from(2 * took <= self.fastest + self.timeout);
    }

    pub(super) fn record_timeout(&mut self, started: Instant, now: Instant) {
        if started > self.lowered_at {
            // The service may have become slower for good.
            (self.limit, self.fastest) = ((self.limit * 3 / 4).max(2 * FIRST), self.timeout);
            self.lowered_at = now;
        }
    }
}
