use super::*;
use crate::config::Subject;
use crate::control::TenantState;
use crate::time::Clock;

const MS: Duration = Duration::from_millis(1);

fn table(limits: Limits) -> (TenantTable, Instant) {
    let (tenants, now) = (Tenants::by_topic().limits(limits), Clock.now());
    let table = TenantTable::new((&Config::default(), &tenants), 1, SourceWaker::new(|| ()), now);
    table.set_limits(WorkerLimits::all(16));
    (table, now)
}

fn tenant(id: u64) -> Tenant {
    Tenant::new(Some(id.to_string().as_bytes()), id)
}

fn from(shard: usize) -> Request {
    Request { shard, messages: 1, rival: None, is_outage: false, joins: false }
}

fn reason(admitted: Result<Grant, Denial>) -> Option<TenantState> {
    let Err(Denial::Queued { reason, .. }) = admitted else { return None };
    Some(reason)
}

fn fill(table: &TenantTable, id: u64, now: Instant) -> usize {
    (0..16).take_while(|_| table.admit(&tenant(id), from(0), now).is_ok()).count()
}

#[test]
fn a_tenant_gets_every_worker_only_while_it_is_alone() {
    for (took, idle, expected) in [(MS, 0, 15), (5_000 * MS, 0, 11), (5_000 * MS, 300, 16)] {
        let (table, now) = table(Limits::default());
        for id in [1, 2] {
            table.admit(&tenant(id), from(0), now).unwrap();
            table.end(&tenant(id), Ended::sole(0, took), now);
        }
        let later = now + Duration::from_secs(idle);
        assert_eq!(fill(&table, 2, later), expected, "{took:?}");
        assert!(
            table.admit(&tenant(3), from(1), later).is_ok(),
            "a tenant without calls may start"
        );
    }
}

#[test]
fn shards_take_turns_at_a_limit_and_an_unused_turn_passes_on() {
    let ((table, now), one) = (table(Limits::default().concurrency(1)), tenant(1));
    table.admit(&one, from(0), now).unwrap();
    for shard in [1, 2] {
        assert_eq!(reason(table.admit(&one, from(shard), now)), Some(TenantState::Limited));
    }
    table.end(&one, Ended::sole(0, MS), now);
    assert!(table.admit(&one, from(0), now).is_err(), "shard 1 was first");
    assert_eq!((table.take_notices(1), table.take_notices(2)), (vec![1], vec![]));
    let due = table.next_due().unwrap();
    table.tick(due);
    assert_eq!(table.take_notices(2), [1]);
    assert!(table.admit(&one, from(2), due).is_ok());
}

#[test]
fn a_rule_overrides_only_what_it_sets() {
    let (table, now) = table(Limits::default().concurrency(2).rate(Rate::per_second(1).burst(5)));
    let limit = Effect::Limit(Limits::default().concurrency(None));
    table.set_rules(&Arc::new(Rules::new(vec![Rule::new(Subject::tenant("1"), limit)])), now);
    assert_eq!((fill(&table, 1, now), fill(&table, 2, now)), (5, 2));
}

#[test]
fn many_tenants_leave_a_bounded_table_that_remembers_a_hold() {
    let (table, now) = table(Limits::default());
    table.hold(&tenant(0), 1_000_000 * MS, now);
    let mut most = 0;
    for id in 1..=120_000 {
        let now = now + MS * u32::try_from(id).unwrap();
        table.admit(&tenant(id), from(0), now).unwrap();
        table.end(&tenant(id), Ended::sole(0, MS), now);
        table.tick(now);
        most = table.state.lock().accounts.len().max(most);
    }
    assert!(most <= 2 * (IDLE_MAX + 101), "{most}");
    assert_eq!(reason(table.admit(&tenant(0), from(0), now)), Some(TenantState::Held));
}

#[test]
fn new_tenants_without_end_do_not_starve_an_old_one() {
    let ((table, now), old) = (table(Limits::default()), tenant(0));
    let call = |tenant: &Tenant, rival| {
        let grant = table.admit(tenant, Request { rival, ..from(0) }, now).ok()?;
        Some(table.end(tenant, Ended::sole(grant.charged, MS), now))
    };
    (0..1_000).for_each(|_| _ = call(&old, None));
    let turns =
        (1..20_000).filter(|&id| call(&tenant(id), None).and(call(&old, Some(0))).is_some());
    assert!((30..80).contains(&turns.count()));
}

fn joining() -> Request {
    Request { joins: true, ..from(0) }
}

#[test]
fn a_joined_batch_counts_for_the_tenants_limits_and_takes_no_worker() {
    let (table, now) = table(Limits::default());
    table.admit(&tenant(0), from(0), now).unwrap();
    let joined = (0..16).take_while(|_| table.admit(&tenant(1), joining(), now).is_ok());
    assert_eq!(joined.count(), 10, "two thirds of the workers");
    assert_eq!(table.state.lock().workers.idle(), 14);

    let (table, now) = self::table(Limits::default().concurrency(1));
    table.admit(&tenant(1), joining(), now).unwrap();
    assert_eq!(reason(table.admit(&tenant(1), from(1), now)), Some(TenantState::Limited));
    table.end(&tenant(1), Ended { role: Role::Joined(MS), ..Ended::sole(0, MS) }, now);
    assert_eq!(table.take_notices(1), [1]);
}

#[test]
fn a_mixed_batch_charges_each_tenant_its_part() {
    let (table, now) = table(Limits::default());
    let turns = [(1, from(0), Role::First(30 * MS)), (2, joining(), Role::Joined(10 * MS))];
    let times = turns.map(|(id, request, role)| {
        let grant = table.admit(&tenant(id), request, now).unwrap();
        let time =
            table.end(&tenant(id), Ended { role, ..Ended::sole(grant.charged, 40 * MS) }, now);
        time - (grant.time - grant.charged)
    });
    assert_eq!(times, [30, 10].map(|used| (used * MS).as_nanos()));
}

#[test]
fn a_tenant_of_a_slow_batch_is_mixed_again_after_a_fast_call_of_its_own() {
    let ((table, now), one) = (table(Limits::default()), tenant(1));
    table.admit(&one, joining(), now).unwrap();
    table.end(&one, Ended { role: Role::Joined(MS), ..Ended::sole(0, 5_000 * MS) }, now);
    assert!(matches!(table.admit(&one, joining(), now), Err(Denial::Alone)));
    assert!(!table.admit(&one, from(0), now).unwrap().may_mix);
    table.end(&one, Ended::sole(0, MS), now);
    assert!(table.admit(&one, joining(), now).is_ok());
}

#[test]
fn direct_calls_leave_workers_to_admitted_ones() {
    let (table, now) = table(Limits::default());
    table.admit(&tenant(1), from(0), now).unwrap();
    assert_eq!((0..16).take_while(|_| table.direct().enter(false)).count(), 9);
    assert_eq!(fill(&table, 2, now), 4, "two of the sixteen stay free");
    assert!(!table.needs_fair_order());
    assert!(self::table(Limits::default().concurrency(8)).0.needs_fair_order());
}

#[test]
fn only_a_held_slow_or_ruled_tenant_is_watched() {
    let (table, now) = table(Limits::default());
    let call = |id, took, end| {
        table.admit(&tenant(id), from(0), end - took).unwrap();
        table.end(&tenant(id), Ended::sole(0, took), end);
    };
    table.hold(&tenant(1), 10 * MS, now);
    call(2, 5_000 * MS, now + 5_000 * MS);
    call(3, MS, now + 5_001 * MS);
    assert_eq!([1, 2, 3].map(|id| table.watchlist().may_have(id)), [true, true, false]);
    (1..=2).for_each(|id| call(id, MS, now + 6_000 * MS));
    assert!(table.watchlist().is_empty());
    let pause = Rule::new(Subject::tenant("new"), Effect::Pause);
    table.set_rules(&Arc::new(Rules::new(vec![pause])), now);
    assert!(table.watchlist().may_have(table.named(b"new").id()), "it has had no call");
    table.set_rules(&Arc::default(), now);
    assert!(table.watchlist().is_empty());
}

#[test]
fn a_tenant_joins_no_further_batch_while_one_of_its_batches_hangs() {
    let ((table, now), one) = (table(Limits::default()), tenant(1));
    table.admit(&one, joining(), now).unwrap();
    (1..=6).for_each(|sweep| drop(table.tick(now + 100 * MS * sweep)));
    assert!(matches!(table.admit(&one, joining(), now + 600 * MS), Err(Denial::Alone)));
}

#[test]
fn with_many_workers_little_room_is_announced_at_intervals() {
    let ((table, now), one) = (table(Limits::default()), tenant(1));
    table.set_limits(WorkerLimits::all(1_000));
    table.admit(&tenant(2), from(0), now).unwrap();
    while table.admit(&one, from(0), now).is_ok() {}
    table.end(&one, Ended::sole(0, 1_000 * MS), now);
    assert!(table.take_notices(0).is_empty());
    table.tick(table.next_due().unwrap());
    assert_eq!(table.take_notices(0), [1]);
}

#[test]
fn a_tenant_whose_probe_has_succeeded_keeps_its_turn() {
    let (table, now) = table(Limits::default());
    let success = Success { started: now, is_retry: false };
    let times = [(1, Some(success)), (2, None)].map(|(id, success)| {
        let grant = table.admit(&tenant(id), Request { is_outage: true, ..from(0) }, now).unwrap();
        table.end(&tenant(id), Ended { success, ..Ended::sole(grant.charged, MS) }, now)
    });
    assert_eq!(times.map(|time| time / MS.as_nanos()), [1, 1_001]);
}

#[test]
fn tenants_leave_workers_free_after_a_hold_until_a_call_has_ended() {
    let (table, now) = table(Limits::default());
    for id in [1, 2] {
        table.admit(&tenant(id), from(0), now).unwrap();
        table.hold(&tenant(id), 1_000 * MS, now + MS);
        table.end(&tenant(id), Ended::sole(0, MS), now + MS);
    }
    let later = now + 2_000 * MS;
    assert_eq!([1, 2].map(|id| fill(&table, id, later)), [10, 1]);
    table.end(&tenant(1), Ended::sole(0, MS), later + MS);
    assert_eq!([2, 1].map(|id| fill(&table, id, later + MS)), [0, 5]);
}

#[test]
fn a_held_tenant_is_mixed_again_after_a_call_that_follows_its_release() {
    let ((table, now), one) = (table(Limits::default()), tenant(1));
    table.hold(&one, 1_000 * MS, now);
    table.extend(&one, now + MS);
    table.end(&one, Ended::sole(0, MS), now + 2 * MS);
    let released = now + 3 * MS;
    table.release_holds(None, released);
    assert!(matches!(table.admit(&one, joining(), released), Err(Denial::Alone)));
    assert!(!table.admit(&one, from(0), released).unwrap().may_mix);
    table.end(&one, Ended::sole(0, MS), released + MS);
    assert!(table.admit(&one, joining(), released + MS).is_ok());
}
