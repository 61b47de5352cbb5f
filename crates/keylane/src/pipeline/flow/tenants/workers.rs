//! Keeps workers free for other tenants, because a running call cannot be preempted.
//!
//! A tenant may start a call while it has fewer than a multiple of the free workers. This is the
//! dynamic threshold that switches use for shared buffers (Choudhury and Hahne, 1998): it needs no
//! list of tenants, and leaves room however many of them are busy. That room shrinks as they become
//! more, so [stragglers](super::stragglers) also have a common limit.

use std::time::{Duration, Instant};

use super::fairness::{Fairness, Time};
use super::stragglers::Stragglers;
use crate::pipeline::flow::evidence::OVERDUE_MIN;
use crate::pipeline::shared::tenant::TenantId;

/// A tenant is alone, and may use every worker, when no other has been active for this long.
const ALONE_AFTER: Duration = Duration::from_secs(300);

/// The multiples for a tenant of weight 1, of the free workers and of those without a slow call. One
/// such tenant gets 8/9 of the workers, or 2/3 if it is slow.
const MULTIPLE: u128 = 8;
const MULTIPLE_IF_SLOW: u128 = 2;

/// From this many workers on, a few idle ones or a few calls out of turn cost less than exactness: each
/// exact hand-over ends a task on one shard and wakes another.
const MANY: usize = 128;

/// Tickets without a limit count as `usize::MAX` workers, less those in direct calls.
pub(super) fn are_many(workers: usize) -> bool {
    (MANY..usize::MAX / 2).contains(&workers)
}

/// A consumer's limits on concurrent calls.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct WorkerLimits {
    /// The number of workers of which stragglers get their allowance.
    pub(crate) ceiling: usize,
    /// Less than the ceiling under an adaptive limit.
    pub(crate) total: usize,
}

impl WorkerLimits {
    pub(crate) fn all(calls: usize) -> Self {
        Self { ceiling: calls, total: calls }
    }
}

/// The calls of all tenants, and who has been active.
#[derive(Debug, Default)]
pub(super) struct Workers {
    pub(super) fairness: Fairness,
    pub(super) stragglers: Stragglers,
    limits: WorkerLimits,
    direct: usize,
    running: usize,
    /// The part of them that is slow tenants'.
    slow: usize,
    last: Option<(TenantId, Instant)>,
    /// When a tenant other than the last one was active.
    other_at: Option<Instant>,
}

impl Workers {
    /// `direct` workers run calls that were not admitted.
    pub(super) fn set_limits(&mut self, limits: WorkerLimits, direct: usize) {
        let total = limits.total.saturating_sub(direct).max(1);
        self.direct = limits.total.saturating_sub(total);
        self.limits = WorkerLimits { total, ..limits };
    }

    pub(super) fn note(&mut self, tenant: TenantId, now: Instant) {
        if let Some((_, at)) = self.last.replace((tenant, now)).filter(|it| it.0 != tenant) {
            self.other_at = Some(at);
        }
    }

    /// A tenant's calls or its speed have changed.
    pub(super) fn replace(&mut self, before: Occupant, after: Occupant, now: Instant) {
        let slow = |it: Occupant| if it.is_slow() { it.running } else { 0 };
        self.running = self.running + after.running - before.running;
        self.slow = self.slow + slow(after) - slow(before);
        self.stragglers.replace(before.slow_calls(), after.slow_calls(), now);
    }

    /// The free workers, apart from the one that asks.
    pub(super) fn idle(&self) -> usize {
        self.limits.total.saturating_sub(self.running + 1)
    }

    /// The room that is worth waking a shard for at once. Less can wait for a moment.
    pub(super) fn room_worth_a_notice(&self) -> usize {
        if are_many(self.limits.total) { self.limits.total / 64 } else { 0 }
    }

    /// How far a tenant may be ahead of its rival, and still go first.
    pub(super) fn tolerance(&self) -> Time {
        if are_many(self.limits.total) { self.fairness.credit() / 4 } else { 0 }
    }

    /// How many calls may hang without harm if nobody knows in advance whose they are: two thirds.
    pub(super) fn unattributed_max(&self) -> usize {
        Stragglers::allowance(self.limits.total + self.direct, 1)
    }

    /// How many calls may run without admission, beside the admitted ones.
    pub(super) fn room_for_direct_calls(&self) -> usize {
        self.unattributed_max().saturating_sub(self.running)
    }

    fn is_alone(&self, tenant: TenantId, now: Instant) -> bool {
        let other_at = self.last.filter(|it| it.0 != tenant).map(|it| it.1).or(self.other_at);
        other_at.is_none_or(|at| now >= at + ALONE_AFTER)
    }

    /// The stragglers at the front of their line that there is room for.
    pub(super) fn next_stragglers(&self, now: Instant) -> impl Iterator<Item = TenantId> {
        self.stragglers.next_in_line(Stragglers::allowance(self.limits.ceiling, 1), now)
    }

    /// How many more calls a tenant may start within the stragglers' allowance.
    pub(super) fn room_among_stragglers(&self, tenant: Occupant, now: Instant) -> usize {
        let is_usual = tenant.speed == Speed::Usual && tenant.overdue == 0;
        if is_usual || self.is_alone(tenant.id, now) {
            return usize::MAX;
        }
        let allowance = Stragglers::allowance(self.limits.ceiling, tenant.weight);
        let room = self.stragglers.room(tenant.id, allowance, now);
        // If only some of its keys hang, its last call is usually a fast one.
        let has_many_overdue = tenant.overdue >= (allowance / 2).max(2);
        match tenant.speed {
            _ if has_many_overdue => room,
            Speed::Usual => usize::MAX,
            // One further call shows whether its other keys are healthy.
            Speed::Doubtful => room.max(usize::from(tenant.running == tenant.overdue)),
            Speed::Straggler => room,
        }
    }

    /// How many more calls a tenant may start. At least one if it has none, unless it is a straggler.
    pub(super) fn room(&self, tenant: Occupant, now: Instant) -> usize {
        if self.is_alone(tenant.id, now) {
            return usize::MAX;
        }
        // An adaptive limit makes room for the overdue calls of a tenant whose other keys are healthy.
        let is_adaptive = self.limits.total + self.direct < self.limits.ceiling;
        let exempt = if is_adaptive && !tenant.is_straggler() { tenant.overdue } else { 0 };
        let calls = tenant.running + tenant.joined - exempt;
        let room = |multiple: u128, used: usize| {
            let multiple = multiple * u128::from(tenant.weight);
            // Whoever asks is a free worker.
            let free = self.limits.total.saturating_sub(used).max(1);
            let room = (multiple * free as u128).saturating_sub(calls as u128);
            usize::try_from(room.div_ceil(multiple + 1)).unwrap_or(usize::MAX)
        };
        let all_but_one = self.limits.total.saturating_sub(1).max(1).saturating_sub(calls);
        let if_slow = if tenant.is_slow() { room(MULTIPLE_IF_SLOW, self.slow) } else { usize::MAX };
        let own = room(MULTIPLE, self.running).min(if_slow).min(all_but_one);
        own.min(self.room_after_hold(tenant)).min(self.room_among_stragglers(tenant, now))
    }

    /// A hold builds a backlog for a service that is in trouble. If that service hangs next, a few such
    /// backlogs would take every worker before their first call is overdue.
    fn room_after_hold(&self, tenant: Occupant) -> usize {
        if !tenant.is_resuming {
            return usize::MAX;
        }
        let shared = self.unattributed_max().saturating_sub(self.running);
        shared.max(usize::from(tenant.running == tenant.overdue))
    }
}

/// How a tenant's calls compare with the others', since its last fast one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Speed {
    Usual,
    /// Calls have become overdue once. That may be due to a single key.
    Doubtful,
    /// A slow call has ended, or further calls have become overdue.
    Straggler,
}

/// A tenant's use of the workers.
#[derive(Debug, Clone, Copy)]
pub(super) struct Occupant {
    pub(super) id: TenantId,
    pub(super) weight: u32,
    pub(super) running: usize,
    /// The batches of other tenants that it has joined. They take no further worker.
    pub(super) joined: usize,
    /// The moving average of its calls' durations.
    pub(super) mean: Option<Duration>,
    pub(super) overdue: usize,
    pub(super) speed: Speed,
    /// It was held, and no call from after the hold has ended.
    pub(super) is_resuming: bool,
}

impl Occupant {
    pub(super) fn is_straggler(self) -> bool {
        self.speed == Speed::Straggler
    }

    fn slow_calls(self) -> usize {
        if self.is_straggler() { self.running } else { self.overdue }
    }

    fn is_slow(self) -> bool {
        self.mean.is_none_or(|mean| mean >= OVERDUE_MIN)
    }
}
