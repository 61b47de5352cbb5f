//! Keeps a third of the workers from *stragglers*: tenants whose calls take far longer than the others'.
//! A state machine without clock or I/O.
//!
//! A reserve per tenant is not enough, because twenty tenants that hang would each take their part.
//! So stragglers share one allowance, and wait for it in one line. Running calls count as soon as they
//! are overdue, since a call that hangs may not end for a long time.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use crate::pipeline::flow::evidence::Evidence;
use crate::pipeline::shared::tenant::TenantId;

/// After this time without a fast success, a slow one defines the usual duration: the whole service has
/// become slower.
const MEMORY: Duration = Duration::from_secs(30);

/// If the allowance has been full for this long, its calls may never end. The line then moves anyway.
const PATIENCE: Duration = Duration::from_secs(60);

/// A tenant's place in the line.
pub(super) type Place = (Instant, TenantId);

#[derive(Debug, Default)]
pub(super) struct Stragglers {
    evidence: Evidence,
    /// All calls of stragglers, and the overdue ones of other tenants.
    slow: usize,
    /// The stragglers that wait for the allowance, oldest first.
    line: BTreeSet<Place>,
    /// When the number of slow calls last changed.
    changed_at: Option<Instant>,
}

impl Stragglers {
    /// The successes of all tenants.
    pub(super) fn evidence(&self) -> &Evidence {
        &self.evidence
    }

    /// The duration from which a call is slow.
    pub(super) fn threshold(&self) -> Duration {
        self.evidence.overdue_after()
    }

    pub(super) fn record_success(&mut self, started: Instant, ended: Instant) {
        let took = ended.saturating_duration_since(started);
        if self.evidence.timely_at().is_none_or(|at| started >= at + MEMORY) {
            self.evidence.forget_durations();
        } else if took >= self.threshold() {
            // Stragglers may have most of the calls.
            return self.evidence.record_outlier(started);
        }
        self.evidence.record_success(started, took);
    }

    /// The number of a tenant's slow calls has changed.
    pub(super) fn replace(&mut self, before: usize, after: usize, now: Instant) {
        self.slow = self.slow + after - before;
        if before != after {
            self.changed_at = Some(now);
        }
    }

    /// Of `workers`, what stragglers of this weight may have together: two thirds at weight 1.
    pub(super) fn allowance(workers: usize, weight: u32) -> usize {
        let parts = 2 * u128::from(weight);
        let allowance = workers as u128 * parts / (parts + 1);
        usize::try_from(allowance).unwrap_or(usize::MAX).max(1)
    }

    /// How many calls a straggler may start, after those ahead of it in the line.
    pub(super) fn room(&self, tenant: TenantId, allowance: usize, now: Instant) -> usize {
        if self.evidence.timely_at().is_none() {
            return usize::MAX; // No tenant is known to be faster.
        }
        let free = self.free(allowance, now);
        let ahead = self.line.iter().take(free).take_while(|(_, other)| *other != tenant).count();
        free - ahead
    }

    fn free(&self, allowance: usize, now: Instant) -> usize {
        let is_stuck = self.changed_at.is_some_and(|at| now >= at + PATIENCE);
        allowance.saturating_sub(self.slow).max(usize::from(is_stuck))
    }

    /// The tenants at the front of the line that there is room for.
    pub(super) fn next_in_line(
        &self,
        allowance: usize,
        now: Instant,
    ) -> impl Iterator<Item = TenantId> {
        self.line.iter().take(self.free(allowance, now)).map(|(_, tenant)| *tenant)
    }

    pub(super) fn has_line(&self) -> bool {
        !self.line.is_empty()
    }

    pub(super) fn join(&mut self, place: Place) {
        self.line.insert(place);
    }

    pub(super) fn leave(&mut self, place: Place) {
        let was_in_line = self.line.remove(&place);
        debug_assert!(was_in_line, "{place:?} leaves the line once");
    }
}
