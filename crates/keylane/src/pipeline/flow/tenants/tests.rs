use super::*;
use crate::config::{Effect, Rate, Rule, Subject};
use crate::control::TenantState;
use crate::time::Clock;

const MS: Duration = Duration::from_millis(1);

fn table(limits: Limits) -> (TenantTable, Instant) {
    let (tenants, now) = (Tenants::by_topic().limits(limits), Clock.now());
    let table = TenantTable::new((&Config::default(), &tenants), 1, SourceWaker::new(|| ()), now);
    table.set_limit(16);
    (table, now)
}

fn tenant(id: u64) -> Tenant {
    Tenant::new(Some(id.to_string().as_bytes()), id)
}

fn fill(table: &TenantTable, id: u64, now: Instant) -> usize {
    (0..16).take_while(|_| table.admit(&tenant(id), 0, 1, now).is_ok()).count()
}

#[test]
fn a_tenant_gets_every_worker_only_while_it_is_alone() {
    for (took, idle, expected) in [(MS, 0, 15), (5_000 * MS, 0, 11), (5_000 * MS, 300, 16)] {
        let (table, now) = table(Limits::default());
        for id in [1, 2] {
            table.admit(&tenant(id), 0, 1, now).unwrap();
            table.end(&tenant(id), took, now);
        }
        let later = now + Duration::from_secs(idle);
        assert_eq!(fill(&table, 2, later), expected, "{took:?}");
        assert!(table.admit(&tenant(3), 1, 1, later).is_ok(), "a tenant without calls may start");
    }
}

#[test]
fn shards_take_turns_at_a_limit_and_an_unused_turn_passes_on() {
    let ((table, now), one) = (table(Limits::default().concurrency(1)), tenant(1));
    table.admit(&one, 0, 1, now).unwrap();
    for shard in [1, 2] {
        assert_eq!(table.admit(&one, shard, 1, now).unwrap_err().reason, TenantState::Limited);
    }
    table.end(&one, MS, now);
    assert!(table.admit(&one, 0, 1, now).is_err(), "shard 1 was first");
    assert_eq!((table.take_notices(1), table.take_notices(2)), (vec![1], vec![]));
    let due = table.next_due().unwrap();
    table.tick(due);
    assert_eq!(table.take_notices(2), [1]);
    assert!(table.admit(&one, 2, 1, due).is_ok());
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
    table.update(&tenant(0), now, |account, _, now| account.hold(now + 1_000 * MS, now));
    let mut most = 0;
    for id in 1..=120_000 {
        table.admit(&tenant(id), 0, 1, now).unwrap();
        table.end(&tenant(id), MS, now);
        most = table.state.lock().accounts.len().max(most);
    }
    assert!(most <= 2 * IDLE_MAX + 2, "{most}");
    assert_eq!(table.admit(&tenant(0), 0, 1, now).unwrap_err().reason, TenantState::Held);
}
