//! What the simulator checks about admission.

use std::time::Instant;

use super::Flow;

impl Flow {
    pub(crate) fn successes(&self) -> u64 {
        self.keys.successes()
    }

    /// Returns whether a shard is still waiting for a token, a probe or the end of a cooldown,
    /// although that is overdue.
    pub(crate) fn has_missed_timer(&self, now: Instant, source_wakes_at: Instant) -> bool {
        self.next_due().is_some_and(|due| due.max(now) + SLACK < source_wakes_at)
    }
}

/// The tolerance for a source thread whose last reading of the clock is out of date.
const SLACK: std::time::Duration = std::time::Duration::from_millis(20);
