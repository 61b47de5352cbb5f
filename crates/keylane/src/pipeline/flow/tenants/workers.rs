//! Keeps workers free for other tenants, because a running call cannot be preempted.
//!
//! A tenant may start a call while it has fewer than a multiple of the free workers. This is the
//! dynamic threshold that switches use for shared buffers (Choudhury and Hahne, 1998): it needs no
//! list of tenants, and leaves room however many of them are busy.

use std::time::{Duration, Instant};

use super::fairness::Fairness;
use crate::pipeline::shared::tenant::TenantId;

/// A tenant is alone, and may use every worker, when no other has been active for this long.
const ALONE_AFTER: Duration = Duration::from_secs(300);

/// Calls of this mean duration are slow, and so are those of a tenant that has finished none.
const SLOW: Duration = Duration::from_millis(250);

/// The multiples for a tenant of weight 1, of the free workers and of those without a slow call. One
/// such tenant gets 8/9 of the workers, or 2/3 if it is slow.
const MULTIPLE: u128 = 8;
const MULTIPLE_IF_SLOW: u128 = 2;

/// The calls of all tenants, and who has been active.
#[derive(Debug, Default)]
pub(super) struct Workers {
    pub(super) fairness: Fairness,
    limit: usize,
    running: usize,
    /// The part of them that is slow tenants'.
    slow: usize,
    last: Option<(TenantId, Instant)>,
    /// When a tenant other than the last one was active.
    other_at: Option<Instant>,
}

impl Workers {
    pub(super) fn set_limit(&mut self, calls: usize) {
        self.limit = calls;
    }

    pub(super) fn note(&mut self, tenant: TenantId, now: Instant) {
        if let Some((_, at)) = self.last.replace((tenant, now)).filter(|it| it.0 != tenant) {
            self.other_at = Some(at);
        }
    }

    /// A tenant's calls or its speed have changed.
    pub(super) fn replace(&mut self, before: Occupant, after: Occupant) {
        let slow = |it: Occupant| if it.is_slow() { it.running } else { 0 };
        self.running = self.running + after.running - before.running;
        self.slow = self.slow + slow(after) - slow(before);
    }

    /// The free workers, apart from the one that asks.
    pub(super) fn idle(&self) -> usize {
        self.limit.saturating_sub(self.running + 1)
    }

    /// How many more calls a tenant may start. At least one, if it has none.
    pub(super) fn room(&self, tenant: Occupant, now: Instant) -> usize {
        let other_at = self.last.filter(|it| it.0 != tenant.id).map(|it| it.1).or(self.other_at);
        if other_at.is_none_or(|at| now >= at + ALONE_AFTER) {
            return usize::MAX;
        }
        let room = |multiple: u128, used: usize| {
            let multiple = multiple * u128::from(tenant.weight);
            // Whoever asks is a free worker.
            let free = self.limit.saturating_sub(used).max(1);
            let room = (multiple * free as u128).saturating_sub(tenant.running as u128);
            usize::try_from(room.div_ceil(multiple + 1)).unwrap_or(usize::MAX)
        };
        let all_but_one = self.limit.saturating_sub(1).max(1).saturating_sub(tenant.running);
        let if_slow = if tenant.is_slow() { room(MULTIPLE_IF_SLOW, self.slow) } else { usize::MAX };
        room(MULTIPLE, self.running).min(if_slow).min(all_but_one)
    }
}

/// A tenant's use of the workers.
#[derive(Debug, Clone, Copy)]
pub(super) struct Occupant {
    pub(super) id: TenantId,
    pub(super) weight: u32,
    pub(super) running: usize,
    /// The moving average of its calls' durations.
    pub(super) mean: Option<Duration>,
}

impl Occupant {
    fn is_slow(self) -> bool {
        self.mean.is_none_or(|mean| mean >= SLOW)
    }
}
