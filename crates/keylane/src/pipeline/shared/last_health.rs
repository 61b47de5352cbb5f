//! What was last known of the consumer's health, for when the source loop's lock is not available.
//!
//! The source thread holds that lock during a step. A step can take seconds without anything being
//! wrong, because a CPU limit can suspend the thread at any point.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::health::{Health, Problem, SourceState};

/// Problems are known only from an inspection, and are not reported once it is this old.
const PROBLEMS_KEPT_FOR: Duration = Duration::from_secs(60);

pub(crate) struct LastHealth(Mutex<Known>);

struct Known {
    is_ready: bool,
    source: SourceState,
    source_since: Instant,
    problems: Vec<Problem>,
    inspected_at: Instant,
}

impl LastHealth {
    pub(super) fn new(now: Instant) -> Self {
        Self(Mutex::new(Known {
            is_ready: false,
            source: SourceState::Joining,
            source_since: now,
            problems: Vec::new(),
            inspected_at: now,
        }))
    }

    /// Records the state at the end of a step.
    pub(crate) fn record_step(&self, is_ready: bool, source: SourceState, since: Instant) {
        let mut known = self.0.lock();
        known.is_ready = is_ready;
        known.source = source;
        known.source_since = since;
    }

    pub(crate) fn record_problems(&self, problems: Vec<Problem>, now: Instant) {
        let mut known = self.0.lock();
        known.problems = problems;
        known.inspected_at = now;
    }

    pub(crate) fn get(&self, now: Instant) -> Health {
        let known = self.0.lock();
        let is_recent = now < known.inspected_at + PROBLEMS_KEPT_FOR;
        Health {
            live: true,
            ready: known.is_ready,
            source: known.source,
            source_for: now.saturating_duration_since(known.source_since),
            problems: if is_recent { known.problems.clone() } else { Vec::new() },
        }
    }
}
