//! Keeps workers free for other tenants, because a running call cannot be preempted.
//!
//! A tenant may start a call while it has fewer running calls than a multiple of the free workers.
//! This is the dynamic threshold that network switches use for shared buffers (Choudhury and Hahne,
//! 1998). It needs no list of tenants, and leaves some workers free however many tenants are busy.
//! That reserve shrinks as more tenants become busy, so [stragglers](super::stragglers) also share
//! a common limit.

use std::time::{Duration, Instant};

use super::fairness::{Fairness, Time};
use super::stragglers::Stragglers;
use crate::pipeline::flow::evidence::OVERDUE_MIN;
use crate::pipeline::flow::independent::IndependentTopics;
use crate::pipeline::shared::tenant::TenantId;

/// A tenant is alone, and may use every worker, when no other has been active for this long.
const ALONE_AFTER: Duration = Duration::from_secs(300);

/// A tenant of weight 1 may run this many calls per free worker, and so use 8/9 of the workers. A
/// slow tenant is also limited to `MULTIPLE_IF_SLOW` times the number of workers without a slow
/// call. So a slow tenant may use 2/3 of the workers.
const MULTIPLE: u128 = 8;
const MULTIPLE_IF_SLOW: u128 = 2;

/// With at least this many workers, tenants are scheduled only approximately. Exact scheduling
/// would often end a task on one shard and wake another shard. That switch costs more than a few
/// idle workers or calls out of order.
const MANY: usize = 128;

/// Returns whether `workers` is at least [`MANY`], but finite. Unlimited tickets are represented as
/// `usize::MAX` workers, minus those in direct calls.
pub(super) fn are_many(workers: usize) -> bool {
    (MANY..usize::MAX / 2).contains(&workers)
}

/// A consumer's limits on concurrent calls.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct WorkerLimits {
    /// The maximum number of workers, from which the slow tenants' common share is computed.
    pub(crate) ceiling: usize,
    /// The current number of workers, which an adaptive limit may lower below `ceiling`.
    pub(crate) total: usize,
}

impl WorkerLimits {
    pub(crate) fn all(calls: usize) -> Self {
        Self { ceiling: calls, total: calls }
    }
}

/// The use of the workers by all tenants, and which tenants were active most recently.
#[derive(Debug, Default)]
pub(super) struct Workers {
    pub(super) fairness: Fairness,
    pub(super) stragglers: Stragglers,
    limits: WorkerLimits,
    direct: usize,
    running: usize,
    /// The number of running calls that belong to slow tenants.
    slow: usize,
    last: Option<(TenantId, Instant)>,
    /// When a tenant other than the one in `last` was last active.
    other_at: Option<Instant>,
    /// Set if the tenants are independent topics.
    dedicated: Option<Dedicated>,
}

/// The workers that belong to independent topics.
#[derive(Debug, Clone, Copy)]
struct Dedicated {
    topics: usize,
    total: usize,
    /// The most calls that may bypass the tenant table.
    direct: usize,
}

impl Workers {
    pub(super) fn new(independent: &IndependentTopics) -> Self {
        let dedicated = (!independent.is_empty()).then(|| Dedicated {
            topics: independent.iter().count(),
            total: independent.workers(),
            direct: independent.direct_workers(),
        });
        Self { dedicated, ..Self::default() }
    }

    /// Sets the limits. Subtracts `direct`, the number of workers whose calls have bypassed the
    /// table.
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

    /// Updates the totals after one tenant's calls or speed have changed from `before` to `after`.
    pub(super) fn replace(&mut self, before: UsageSnapshot, after: UsageSnapshot, now: Instant) {
        let slow = |it: UsageSnapshot| if it.is_slow() { it.running } else { 0 };
        self.running = self.running + after.running - before.running;
        self.slow = self.slow + slow(after) - slow(before);
        self.stragglers.replace(before.slow_calls(), after.slow_calls(), now);
    }

    /// Returns the number of free workers, excluding the one that is requesting a call.
    pub(super) fn idle(&self) -> usize {
        self.limits.total.saturating_sub(self.running + 1)
    }

    /// Returns how many calls must be able to start before a shard is woken at once. For fewer
    /// calls, the wake-up may be delayed briefly.
    pub(super) fn notice_threshold(&self) -> usize {
        if are_many(self.limits.total) { self.limits.total / 64 } else { 0 }
    }

    /// Returns how far a tenant's virtual time may be ahead of the shard's next tenant. Within this
    /// tolerance, the tenant is still served first.
    pub(super) fn tolerance(&self) -> Time {
        if are_many(self.limits.total) { self.fairness.credit() / 4 } else { 0 }
    }

    /// Returns how many calls may run without being attributed to a tenant. Any such call might
    /// hang, so this is limited to two thirds of the workers.
    pub(super) fn unattributed_max(&self) -> usize {
        Stragglers::allowance(self.limits.total + self.direct, 1)
    }

    /// Returns how many calls may bypass the tenant table, in addition to the calls that it has
    /// admitted.
    pub(super) fn room_for_direct_calls(&self) -> usize {
        let most = self.dedicated.map_or(usize::MAX, |dedicated| dedicated.direct);
        self.unattributed_max().min(most).saturating_sub(self.running)
    }

    /// Returns whether the tenant competes with no other for workers. An independent topic does only
    /// under a limit for the whole consumer, and then even if the others have long been quiet.
    fn is_alone(&self, tenant: TenantId, now: Instant) -> bool {
        if let Some(Dedicated { topics, total, .. }) = self.dedicated {
            return topics == 1 || self.limits.ceiling >= total;
        }
        let other_at = self.last.filter(|it| it.0 != tenant).map(|it| it.1).or(self.other_at);
        other_at.is_none_or(|at| now >= at + ALONE_AFTER)
    }

    /// Returns the slow tenants that are first in line and fit into the share of workers that slow
    /// tenants may use.
    pub(super) fn next_stragglers(&self, now: Instant) -> impl Iterator<Item = TenantId> {
        self.stragglers.next_in_line(Stragglers::allowance(self.limits.ceiling, 1), now)
    }

    /// Returns how many more calls a tenant may start within the slow tenants' common share of the
    /// workers.
    pub(super) fn room_among_stragglers(&self, tenant: UsageSnapshot, now: Instant) -> usize {
        let is_usual = tenant.speed == Speed::Usual && tenant.overdue == 0;
        if is_usual || self.is_alone(tenant.id, now) {
            return usize::MAX;
        }
        let allowance = Stragglers::allowance(self.limits.ceiling, tenant.weight);
        let room = self.stragglers.room(tenant.id, allowance, now);
        // Check the overdue calls too: if only some keys hang, the tenant's speed still looks
        // usual.
        let has_many_overdue = tenant.overdue >= (allowance / 2).max(2);
        match tenant.speed {
            _ if has_many_overdue => room,
            Speed::Usual => usize::MAX,
            // Allow one more call, which shows whether the tenant's other keys are healthy.
            Speed::Doubtful => room.max(usize::from(tenant.running == tenant.overdue)),
            Speed::Straggler => room,
        }
    }

    /// Returns how many more calls a tenant may start. A tenant without running calls may start at
    /// least one, unless it is known to be slow.
    pub(super) fn room(&self, tenant: UsageSnapshot, now: Instant) -> usize {
        if self.is_alone(tenant.id, now) {
            return usize::MAX;
        }
        // Unless the whole tenant is slow, do not count its overdue calls: the adaptive limit has
        // already been raised to make room for them.
        let is_adaptive = self.limits.total + self.direct < self.limits.ceiling;
        let exempt = if is_adaptive && !tenant.is_straggler() { tenant.overdue } else { 0 };
        let calls = tenant.running + tenant.joined - exempt;
        let room = |multiple: u128, used: usize| {
            let multiple = multiple * u128::from(tenant.weight);
            // The worker that makes the request is free, so there is always at least one.
            let free = self.limits.total.saturating_sub(used).max(1);
            let room = (multiple * free as u128).saturating_sub(calls as u128);
            usize::try_from(room.div_ceil(multiple + 1)).unwrap_or(usize::MAX)
        };
        let all_but_one = self.limits.total.saturating_sub(1).max(1).saturating_sub(calls);
        let if_slow = if tenant.is_slow() { room(MULTIPLE_IF_SLOW, self.slow) } else { usize::MAX };
        let own = room(MULTIPLE, self.running).min(if_slow).min(all_but_one);
        own.min(self.room_after_hold(tenant)).min(self.room_among_stragglers(tenant, now))
    }

    /// Limits a tenant that is resuming after a hold (a requested pause). Its messages have
    /// accumulated meanwhile, and its service was already struggling. If that service now hangs, a
    /// few such tenants would occupy every worker before any of their calls counts as overdue.
    fn room_after_hold(&self, tenant: UsageSnapshot) -> usize {
        if !tenant.is_resuming {
            return usize::MAX;
        }
        let shared = self.unattributed_max().saturating_sub(self.running);
        shared.max(usize::from(tenant.running == tenant.overdue))
    }
}

/// How a tenant's call durations compare with those of other tenants, since its last fast call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Speed {
    Usual,
    /// Calls have become overdue once, which may be due to a single slow key.
    Doubtful,
    /// A slow call has ended, or more calls have become overdue.
    Straggler,
}

/// A snapshot of one tenant's use of the workers.
#[derive(Debug, Clone, Copy)]
pub(super) struct UsageSnapshot {
    pub(super) id: TenantId,
    pub(super) weight: u32,
    pub(super) running: usize,
    /// The number of other tenants' batches that this tenant has joined. They use no extra worker.
    pub(super) joined: usize,
    /// The moving average of the tenant's call durations.
    pub(super) mean: Option<Duration>,
    pub(super) overdue: usize,
    pub(super) speed: Speed,
    /// Whether the tenant was held, and no call that started after the hold has ended yet.
    pub(super) is_resuming: bool,
}

impl UsageSnapshot {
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
