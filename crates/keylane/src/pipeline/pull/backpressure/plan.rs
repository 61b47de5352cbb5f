//! Decides how to react to a sweep of the shards. [`plan`] is a pure function.
//!
//! If a worker is idle although a queue has a backlog, there are three remedies. Parking stops
//! counting blocked messages against the window, spilling frees their memory, and the window grows
//! if neither has helped.

use std::time::{Duration, Instant};

use keylane_source::QueueId;

use super::account::Account;
use super::budget::{Budget, Parked, Used};
use super::policy::{PARKING_INTERVAL, Policy};
use crate::pipeline::shard::{Backlogs, Sweep};

/// The longest poll timeout while messages wait for budget, because slow calls release it one
/// message at a time.
pub(crate) const BACKLOG_POLL_TIMEOUT: Duration = Duration::from_millis(5);

/// The interval between sweeps grows by this much for each shard, queue and lane that a sweep
/// visits, which bounds the CPU share of sweeps.
pub(crate) const PER_ITEM: Duration = Duration::from_micros(1);

/// The findings of one sweep of the shards.
#[derive(Debug, Default)]
pub(crate) struct Observation {
    /// Whether any messages were parked before this sweep.
    pub(super) had_parked: bool,
    /// Whether to read ahead in search of other tenants, whose messages may be anywhere behind a
    /// busy tenant's backlog.
    pub(super) seeks_tenants: bool,
    pub(crate) has_idle_worker: bool,
    pub(crate) is_window_full: bool,
    /// Whether the window already holds as many messages as the rate limit allows in one period.
    /// Growing it to fill batches would then only add latency.
    pub(super) fills_rate: bool,
    /// Whether a shard is waiting for flow control, so that further messages could not start
    /// either.
    pub(crate) is_throttled: bool,
    /// Whether a shard's next batch would be partial. Only set if the window is full.
    pub(crate) lacks_batch: bool,
    /// Whether an idle thread could steal a call. Only set if the window is full.
    pub(crate) can_steal: bool,
    pub(crate) sweep: Sweep,
    /// The total number of queues, including those that are not being consumed.
    pub(crate) queues: usize,
}

/// The planner's view of a queue that is being consumed.
pub(crate) struct SweptQueue<'a> {
    pub(crate) id: QueueId,
    pub(crate) slot: usize,
    pub(crate) epoch: u64,
    pub(crate) account: &'a Account,
    /// Whether the queue's account is still open.
    pub(crate) has_budget: bool,
}

/// The actions to take after a sweep.
#[derive(Debug)]
pub(crate) struct Plan {
    /// The slots of the queues whose count of parked messages changes, with the new count.
    pub(crate) parking: Vec<(usize, Parked)>,
    /// A queue that must drop its unfinished messages to free memory, and fetch them again.
    pub(crate) evicted: Option<QueueId>,
    /// Whether a worker is idle although a larger window would not help.
    pub(crate) is_blocked: bool,
    /// Whether workers lack messages, so that a full window should grow.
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
    // While the window is below its maximum, parked messages do not count against it, as long as
    // the total stays below `in_flight_max`.
    let has_room = budget.is_narrowed() && budget.in_flight().messages < policy.messages_max;
    // Beyond `in_flight_max`, reading further helps only to find work for an idle worker, or
    // another tenant.
    let may_grow = is_idle || has_room || policy.has_tenants;
    let parks = policy.parks && (seen.had_parked || !seen.sweep.epochs.is_empty());

    // Plan on a copy of the budget, so that each queue gets only the memory that earlier queues
    // have left.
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
        // Choose an interval just below the poll timeout, so that the next sweep is due when the
        // poll returns.
        interval = interval.max(BACKLOG_POLL_TIMEOUT - PARKING_INTERVAL);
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

/// Returns how many of the `found` messages to count as parked. Their overhead must fit into
/// `free_bytes`.
fn count_parked(account: &Account, found: &Backlogs, may_grow: bool, free_bytes: usize) -> Parked {
    let Backlogs { mut resident, mut spilled, heads, index, .. } = *found;
    resident += heads;
    // Spilled messages always count as parked, so the memory for their index is always counted.
    let of_spilled = index / (resident.messages + spilled.messages).max(1) * spilled.messages;
    spilled.overhead += of_spilled;
    resident.overhead += index - of_spilled;
    // Count at least one message as not parked. A queue without such a message may admit a new
    // message regardless of the limits.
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

/// Returns whether a queue's parked messages use memory that is now reserved for queues assigned
/// later. This can happen because large messages can fill the budget before a sweep finds that they
/// are parked.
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

    /// Plans for a queue that has filled its `window`, with 90 messages blocked behind their key.
    /// Returns the plan and the number of messages that it parks.
    fn plan_for(window: usize, mut seen: Observation, now: Instant) -> (Plan, usize) {
        let policy = Policy::new(&Config {
            in_flight_max: crate::config::Setting::Default(200),
            ..Config::default()
        });
        let mut budget = Budget::new(Used { messages: 200, bytes: 1 << 20 }, 200);
        let mut account = Account::new(policy.span_max);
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
        // Columns: window, observation, and the expected (parked, `is_starving`, `is_blocked`).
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
