//! Keeps a third of the workers from *stragglers*: tenants whose calls take far longer than the others'.
//! A state machine without clock or I/O.
//!
//! A reserve per tenant is not enough, because twenty tenants that hang would each take their part.
//! So stragglers share one allowance, and wait for it in one line. Running calls count as soon as they
//! are overdue, since a call that hangs may not end for a long time.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use crate::pipeline::shared::tenant::TenantId;

/// A call is slow if it takes this long, and this multiple of the usual duration.
const SLOW_MIN: Duration = Duration::from_millis(250);
const SLOW_MULTIPLE: u32 = 4;

/// After this time without a fast success, a slow one defines the usual duration: the whole service has
/// become slower. Slow successes are remembered for as long.
const MEMORY: Duration = Duration::from_secs(30);

/// If the allowance has been full for this long, its calls may never end. The line then moves anyway.
const PATIENCE: Duration = Duration::from_secs(60);

/// One tenant's part of the totals, or their sum.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Share {
    /// All calls of stragglers, and the overdue ones of other tenants.
    pub(super) slow: usize,
    pub(super) overdue: usize,
    /// The overdue calls of tenants whose last slow call has failed.
    pub(super) failing: usize,
}

/// The calls that keep permits without being load, as far as that is known.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(in crate::pipeline::flow) struct Stuck {
    pub(in crate::pipeline::flow) overdue: usize,
    /// Those of them that will probably not succeed.
    pub(in crate::pipeline::flow) hung: usize,
    /// So many were overdue when a fast call last succeeded, so overload does not explain them.
    pub(in crate::pipeline::flow) proven: usize,
}

/// A tenant's place in the line.
pub(super) type Place = (Instant, TenantId);

#[derive(Debug, Default)]
pub(super) struct Stragglers {
    usual: Option<Usual>,
    slow_success_at: Option<Instant>,
    totals: Share,
    proven: usize,
    /// The stragglers that wait for the allowance, oldest first.
    line: BTreeSet<Place>,
    /// When the number of slow calls last changed.
    changed_at: Option<Instant>,
}

/// A low quantile of the durations of fast, successful calls.
#[derive(Debug, Clone, Copy)]
struct Usual {
    duration: Duration,
    seen_at: Instant,
}

impl Stragglers {
    /// The duration from which a call is slow.
    pub(super) fn threshold(&self) -> Duration {
        self.usual.map_or(SLOW_MIN, |usual| SLOW_MIN.max(usual.duration * SLOW_MULTIPLE))
    }

    pub(super) fn record_success(&mut self, took: Duration, now: Instant) {
        let duration = match self.usual.filter(|usual| now < usual.seen_at + MEMORY) {
            None => took,
            Some(_) if took >= self.threshold() => {
                self.slow_success_at = Some(now);
                return;
            }
            Some(Usual { duration, .. }) if took < duration => duration - (duration - took) / 4,
            Some(Usual { duration, .. }) => duration + (took - duration) / 16,
        };
        self.usual = Some(Usual { duration, seen_at: now });
        self.proven = self.totals.overdue;
    }

    /// A tenant's calls have changed.
    pub(super) fn replace(&mut self, before: Share, after: Share, now: Instant) {
        let Share { slow, overdue, failing } = &mut self.totals;
        *slow = *slow + after.slow - before.slow;
        *overdue = *overdue + after.overdue - before.overdue;
        *failing = *failing + after.failing - before.failing;
        debug_assert!(failing <= overdue && overdue <= slow, "{:?}", self.totals);
        if before.slow != after.slow {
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
        if self.usual.is_none() {
            return usize::MAX; // No tenant is known to be faster.
        }
        let free = self.free(allowance, now);
        let ahead = self.line.iter().take(free).take_while(|(_, other)| *other != tenant).count();
        free - ahead
    }

    fn free(&self, allowance: usize, now: Instant) -> usize {
        let is_stuck = self.changed_at.is_some_and(|at| now >= at + PATIENCE);
        allowance.saturating_sub(self.totals.slow).max(usize::from(is_stuck))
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

    pub(super) fn stuck(&self, now: Instant) -> Stuck {
        let Share { overdue, failing, .. } = self.totals;
        // Where slow calls succeed, an overdue one may just be slow, and is load like any other.
        let may_succeed = self.slow_success_at.is_some_and(|at| now < at + MEMORY);
        let hung = if may_succeed { failing } else { overdue };
        Stuck { overdue, hung, proven: self.proven }
    }
}
