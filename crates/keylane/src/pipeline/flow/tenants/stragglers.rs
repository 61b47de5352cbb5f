//! Limits *stragglers*, the tenants whose calls take far longer than the others', to two thirds of
//! the workers. A state machine without clock or I/O.
//!
//! A limit per tenant is not enough, because twenty hanging tenants would together still occupy
//! every worker. So stragglers share one *allowance* of workers, and wait for it in one line.
//! Running calls count as soon as they are overdue, because a hanging call may not end for a long
//! time.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use crate::pipeline::flow::evidence::SuccessHistory;
use crate::pipeline::shared::tenant::TenantId;

/// After this long without a fast success, the whole service is assumed to have become slower, and
/// a slow success redefines the usual duration.
const MEMORY: Duration = Duration::from_secs(30);

/// If slow tenants have filled their share of the workers for this long, their calls may never end.
/// The next slow tenant in line is then admitted anyway.
const STUCK_TIMEOUT: Duration = Duration::from_secs(60);

/// A tenant's position in the line: when it joined, and its id.
pub(super) type Place = (Instant, TenantId);

#[derive(Debug, Default)]
pub(super) struct Stragglers {
    evidence: SuccessHistory,
    /// The number of slow calls: all calls of stragglers, and the overdue calls of other tenants.
    slow: usize,
    /// The slow tenants (stragglers) that wait for room in their common share of the workers,
    /// oldest first.
    line: BTreeSet<Place>,
    /// When the number of slow calls last changed.
    changed_at: Option<Instant>,
}

impl Stragglers {
    /// Returns the record of all tenants' successful calls.
    pub(super) fn evidence(&self) -> &SuccessHistory {
        &self.evidence
    }

    /// Returns the duration from which a call counts as slow.
    pub(super) fn threshold(&self) -> Duration {
        self.evidence.overdue_after()
    }

    pub(super) fn record_success(&mut self, started: Instant, ended: Instant) {
        let took = ended.saturating_duration_since(started);
        if self.evidence.timely_at().is_none_or(|at| started >= at + MEMORY) {
            self.evidence.forget_durations();
        } else if took >= self.threshold() {
            // Keep slow calls out of the usual duration, because slow tenants may make most of the
            // calls.
            return self.evidence.record_outlier(started);
        }
        self.evidence.record_success(started, took);
    }

    /// Updates the total when one tenant's number of slow calls changes from `before` to `after`.
    pub(super) fn replace(&mut self, before: usize, after: usize, now: Instant) {
        self.slow = self.slow + after - before;
        if before != after {
            self.changed_at = Some(now);
        }
    }

    /// Returns how many of the `workers` all slow tenants of this weight may use together. At
    /// weight 1, the result is two thirds of the workers.
    pub(super) fn allowance(workers: usize, weight: u32) -> usize {
        let parts = 2 * u128::from(weight);
        let allowance = workers as u128 * parts / (parts + 1);
        usize::try_from(allowance).unwrap_or(usize::MAX).max(1)
    }

    /// Returns how many calls a slow tenant may start, leaving one call for each tenant ahead of it
    /// in line.
    pub(super) fn room(&self, tenant: TenantId, allowance: usize, now: Instant) -> usize {
        if self.evidence.timely_at().is_none() {
            return usize::MAX; // No tenant is known to be faster.
        }
        let free = self.free(allowance, now);
        let ahead = self.line.iter().take(free).take_while(|(_, other)| *other != tenant).count();
        free - ahead
    }

    fn free(&self, allowance: usize, now: Instant) -> usize {
        let is_stuck = self.changed_at.is_some_and(|at| now >= at + STUCK_TIMEOUT);
        allowance.saturating_sub(self.slow).max(usize::from(is_stuck))
    }

    /// Returns the tenants at the front of the line that fit into the allowance.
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
