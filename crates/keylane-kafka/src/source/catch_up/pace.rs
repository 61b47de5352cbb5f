//! Decides whether the engine is fast enough for large backlogs in the shared queue. No clock or I/O.

use std::time::{Duration, Instant};

use super::sizes::REMEMBERED_FOR;

/// The rate is measured over this time. Two windows in a row must agree, because the engine takes a
/// burst at the start.
pub(super) const WINDOW: Duration = Duration::from_millis(100);
/// How long a message may wait in the shared queue. The engine is fast if it takes the whole prefetch
/// within this time.
const DELAY_MAX: Duration = Duration::from_millis(250);

#[derive(Debug, Default)]
pub(super) struct Pace {
    started_at: Option<Instant>,
    delivered: u64,
    /// Whether the last two windows were fast, latest first.
    windows: [bool; 2],
    is_fast: bool,
    /// Leaving the shared queue discards its messages, so a return has to wait.
    slow_until: Option<Instant>,
}

impl Pace {
    pub(super) fn on_delivered(&mut self, weight: u64) {
        self.delivered += weight;
    }

    pub(super) fn is_fast(&self) -> bool {
        self.is_fast
    }

    /// Returns whether the shared queue is congested: it delays a partition, and the engine is slow.
    pub(super) fn update(
        &mut self,
        prefetch: u64,
        backed_up_since: Option<Instant>,
        now: Instant,
    ) -> bool {
        let elapsed = now - *self.started_at.get_or_insert(now);
        if elapsed >= WINDOW {
            let needed = u128::from(prefetch) * elapsed.as_micros() / DELAY_MAX.as_micros();
            self.windows = [u128::from(self.delivered) >= needed, self.windows[0]];
            (self.started_at, self.delivered) = (Some(now), 0);
        }
        let is_congested = self.windows == [false; 2]
            && backed_up_since.is_some_and(|since| now >= since + DELAY_MAX);
        if is_congested && std::mem::take(&mut self.is_fast) {
            self.slow_until = Some(now + REMEMBERED_FOR);
        }
        self.is_fast |= self.windows == [true; 2] && self.slow_until.is_none_or(|at| now >= at);
        is_congested
    }
}
