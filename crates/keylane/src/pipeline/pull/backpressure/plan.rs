//! Decides what follows from a sweep of the shards. [`plan`] is a pure function.
//!
//! An idle worker beside a backlog has three remedies. Parking takes the messages that cannot run out of
//! the window, spilling frees their memory, and the window grows if neither has helped.

use std::time::{Duration, Instant};

use keylane_source::QueueId;

use super::account::Account;
use super::budget::{Budget, Parked, Used};
use super::policy::{PARKING_INTERVAL, Policy};
use crate::pipeline::shard::{Backlogs, Sweep};

/// The longest wait for the source while messages wait for budget: slow calls release it one by one.
pub(crate) const SCARCE: Duration = Duration::from_millis(5);

/// Each shard, queue and lane delays the next sweep by this much, which bounds the CPU share of sweeps.
pub(crate) const PER_ITEM: Duration = Duration::from_micros(1);

/// What a sweep has found.
#[derive(Debug, Default)]
pub(crate) struct Observation {
    /// Messages were counted as parked before it.
    pub(super) had_parked: bool,
    /// A quiet tenant's message may be anywhere behind a busy tenant's backlog.
    pub(super) seeks_tenants: bool,
    pub(crate) has_idle_worker: bool,
    pub(crate) is_window_full: bool,
    /// The window holds a period of the rate limit, so fuller batches would only add latency.
    pub(super) fills_rate: bool,
    /// A shard waits for flow control, so further messages could not start either.
    pub(crate) is_throttled: bool,
    /// A shard's next batch would be a partial one. Only set if the window is full.
    pub(crate) lacks_batch: bool,
    /// An idle thread could steal a call. Only set if the window is full.
    pub(crate) can_steal: bool,
    pub(crate) sweep: Sweep,
    /// The number of queues, with or without an epoch.
    pub(crate) queues: usize,
}

/// A queue with an epoch.
pub(crate) struct SweptQueue<'a> {
    pub(crate) id: QueueId,
    pub(crate) slot: usize,
    pub(crate) epoch: u64,
    pub(crate) account: &'a Account,
    /// False once its account is closed.
    pub(crate) has_budget: bool,
}

/// What follows from a sweep.
#[derive(Debug)]
pub(crate) struct Plan {
    /// The slots of the queues whose count of parked messages changes, with the new count.
    pub(crate) parking: Vec<(usize, Parked)>,
    /// This queue has to drop its unfinished messages, and fetch them again.
    pub(crate) evicted: Option<QueueId>,
    /// A worker is idle, and a larger window would not help.
    pub(crate) is_blocked: bool,
    /// Workers lack messages, so a full window should grow.
    pub(super) is_starving: bool,
    pub(super) wants_writes: bool,
    pub(super) sweep_at: Instant,
}

pub(super) fn plan<'a>(
    policy: &Policy,
    budget: &Budget,
    seen: &Observation,
    queues: impl Iterator<Item = SweptQueue<'a>>,
    now: Instant,
) -> Plan {
    let is_idle = seen.has_idle_worker && !seen.is_throttled;
    // A narrowed window counts only runnable messages, as far as the largest one has room.
    let has_room = budget.is_narrowed() && budget.in_flight().messages < policy.messages_max;
    // Beyond that, reading further only helps if it finds work for an idle worker, or another tenant.
    let may_grow = is_idle || has_room || policy.has_tenants;
    let parks = policy.parks && (seen.had_parked || !seen.sweep.epochs.is_empty());

    // Each queue gets the memory that those before it have left.
    let (mut after, nothing) = (budget.clone(), Backlogs::default());
    let (mut parking, mut evicted) = (Vec::new(), None);
    for SweptQueue { id, slot, epoch, account, has_budget } in queues.take_while(|_| parks) {
        let found = seen.sweep.epochs.get(&epoch).unwrap_or(&nothing);
        let parked = count_parked(account, found, may_grow, after.free_bytes());
        if has_budget && parked != account.parked {
            let (mut used, mut counted) = (account.used, account.parked);
            after.count_parked(&mut used, &mut counted, parked);
            parking.push((slot, parked));
        }
        if occupies_reserves(account, found, &after)
            && account.stall.is_stuck(now, policy.stall_after)
        {
            evicted = Some(id);
        }
    }

    let mut interval = policy.sweep_interval.unwrap_or_default();
    if after.parked_bytes() == budget.parked_bytes() {
        // Just below the source thread's wait, so that its next step sweeps again.
        interval = interval.max(SCARCE - PARKING_INTERVAL);
    }
    let items = seen.sweep.visited + policy.shards + seen.queues;
    Plan {
        parking,
        evicted,
        is_blocked: is_idle && !seen.is_window_full,
        is_starving: (is_idle && !seen.can_steal) || (seen.lacks_batch && !seen.fills_rate),
        wants_writes: is_idle || seen.seeks_tenants,
        sweep_at: now + interval + PER_ITEM * u32::try_from(items).unwrap_or(u32::MAX),
    }
}

/// The part of the `found` messages that leaves the window. Their overhead has to fit into `free_bytes`.
fn count_parked(account: &Account, found: &Backlogs, may_grow: bool, free_bytes: usize) -> Parked {
    let Backlogs { mut resident, mut spilled, heads, index, .. } = *found;
    resident += heads;
    // Spilled messages cannot return to the window, so their part is always charged.
    let of_spilled = index / (resident.messages + spilled.messages).max(1) * spilled.messages;
    spilled.overhead += of_spilled;
    resident.overhead += index - of_spilled;
    // One message stays: a queue without any is admitted whatever the limits say.
    let growth = if may_grow { account.used.messages.saturating_sub(1) } else { 0 };
    let allowed = (account.parked.messages() + growth).saturating_sub(spilled.messages);
    let room = free_bytes + account.parked.overhead + spilled.bytes;
    let room = room.saturating_sub(account.parked.spilled.bytes + spilled.overhead);
    let each = |total: usize| total / resident.messages.max(1);
    let messages = resident.messages.min(allowed).min(room / each(resident.overhead).max(1));
    Parked {
        resident: Used { messages, bytes: messages * each(resident.bytes) },
        spilled: Used { messages: spilled.messages, bytes: spilled.bytes },
        overhead: messages * each(resident.overhead) + spilled.overhead,
        index: spilled.overhead,
    }
}

/// Returns whether a queue's parked messages use memory that now belongs to queues assigned later.
/// Large messages can fill the budget before a sweep sees that they are parked.
fn occupies_reserves(account: &Account, found: &Backlogs, budget: &Budget) -> bool {
    let reserve = budget.reserve_bytes();
    budget.is_overcommitted()
        && account.reserve_max > reserve
        && found.resident.bytes + found.heads.bytes > reserve
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;
    use crate::time::Clock;

    /// Plans for a queue that has filled its `window`, with 90 messages behind their key. Returns the
    /// plan, and how many it parks.
    fn plan_for(window: usize, mut seen: Observation, now: Instant) -> (Plan, usize) {
        let policy = Policy::new(&Config { in_flight_max: 200, ..Config::default() });
        let mut budget = Budget::new(Used { messages: 200, bytes: 1 << 20 }, 200);
        let mut account = Account::new(policy.span);
        budget.resize(window, std::iter::once(account.used));
        while budget.granting(&mut account.used).admit(1).is_ok() {}
        let resident = &mut seen.sweep.epochs.entry(1).or_default().resident;
        (resident.messages, resident.bytes) = (90, 90);
        seen.is_window_full = budget.is_narrowed();
        let id = QueueId::new("plan", 0);
        let queue = SweptQueue { id, slot: 0, epoch: 1, account: &account, has_budget: true };
        let plan = plan(&policy, &budget, &seen, std::iter::once(queue), now);
        let parked = plan.parking.iter().map(|(_, parked)| parked.messages()).sum();
        (plan, parked)
    }

    #[test]
    fn only_a_worker_that_could_start_a_call_makes_queues_read_further() {
        let idle = || Observation { has_idle_worker: true, ..Observation::default() };
        // The window and the observation; parked messages, starvation and blocking.
        let rows = [
            (200, Observation::default(), (0, false, false)),
            (200, idle(), (90, true, true)),
            (200, Observation { is_throttled: true, ..idle() }, (0, false, false)),
            (100, Observation::default(), (90, false, false)),
            (100, idle(), (90, true, false)),
            (100, Observation { can_steal: true, ..idle() }, (90, false, false)),
            (100, Observation { lacks_batch: true, ..Observation::default() }, (90, true, false)),
        ];
        for (row, (window, seen, expected)) in rows.into_iter().enumerate() {
            let (plan, parked) = plan_for(window, seen, Clock.now());
            assert_eq!((parked, plan.is_starving, plan.is_blocked), expected, "row {row}");
        }
    }

    #[test]
    fn a_sweep_that_parks_messages_is_followed_sooner() {
        let delay = |has_idle_worker| {
            let now = Clock.now();
            let (plan, parked) =
                plan_for(200, Observation { has_idle_worker, ..Observation::default() }, now);
            (parked, (plan.sweep_at - now).as_millis())
        };
        assert_eq!([true, false].map(delay), [(90, 1), (0, 4)]);
    }
}
