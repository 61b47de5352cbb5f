//! Tenants share the workers, and have their own limits and breaker.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

use keylane::status::TenantState;
use keylane::{
    CircuitBreaker, Consumer, Event, FailurePolicy, Limits, Message, Mode, Outcome, ProblemKind,
    Tenants, listen,
};
use keylane_testkit::script::Script;

use crate::support::*;

mod batches;
mod departed;
mod restarts;
mod short_outage;
mod stops;

fn keys(tenant: &'static str, count: u64) -> impl Iterator<Item = String> {
    (0..count).map(move |key| format!("{tenant}/{key}"))
}

fn state_of(consumer: &Consumer, name: &str) -> Option<TenantState> {
    let mut tenants = consumer.tenants(usize::MAX).into_iter();
    tenants.find(|it| it.tenant.bytes() == Some(name.as_bytes())).map(|it| it.state)
}

#[test]
#[ignore = "long: cargo xtask ci --only scenarios"]
fn a_quiet_tenant_passes_a_spilled_flood_whose_calls_hang() {
    const FLOOD: u64 = 2_000;
    let directory = tempfile::tempdir().unwrap();
    for kind in Kind::ALL {
        let (rig, latch) = (Rig::with_queues(1), Latch::new());
        let builder = rig.builder().in_flight_max(100).in_flight_bytes_max(512 << 10);
        let builder = builder.spill(directory.path(), 1 << 24).concurrency_limit(4);
        let builder = builder.stall_after(100 * MS); // A revocation levels until a call stalls.
        let release = latch.clone();
        let consumer = kind.start(&rig, builder.tenants(by_prefix()), move |it| match it.offset {
            1..=FLOOD if it.is_cancelled => Step::Fail,
            1..=FLOOD if !release.is_open() => Step::Wait,
            _ => Step::Done,
        });
        rig.commit_round(q(0), "quiet/1");
        rig.produce_all(q(0), keys("flood", FLOOD).chain(keys("quiet", 1)));
        eventually("the quiet tenant", || rig.attempts(q(0), FLOOD + 1) == 1);
        eventually("the list", || {
            let flood = consumer.tenants(1).remove(0);
            (flood.state, flood.running) == (TenantState::Limited, 3) && flood.spilled > 500
        });
        rig.script.begin_revoke(q(0));
        rig.script.wait_for("the release", |state| state.is_released(q(0)));
        assert_eq!((consumer.metrics().in_flight_bytes, consumer.tenants(9).len()), (0, 0));
        rig.script.assign(q(0));
        eventually("its redelivery", || rig.attempts(q(0), FLOOD + 1) == 2);
        latch.open();
        assert_eq!(consumer.drain(PATIENCE).unwrap().unfinished, 0, "{kind:?}");
        rig.recorder.verdict().assert_clean();
    }
}

/// Short calls on many futures are served in order of arrival, without reading ahead.
#[test]
fn a_quiet_tenant_passes_a_flood_whose_short_calls_start_to_hang() {
    const SHORT: u64 = 300;
    const FLOOD: u64 = 1_500;
    let (rig, latch) = (Rig::with_queues(1), Latch::new());
    let builder = rig.builder().shards(2).tenants(by_prefix());
    rig.produce_all(q(0), keys("quiet", 1).chain(keys("flood", FLOOD)).chain(keys("quiet", 1)));
    let (runtime, release) = (tokio::runtime::Runtime::new().unwrap(), latch.clone());
    let _entered = runtime.enter();
    let quiet = Latch::new();
    let served = quiet.clone();
    let listener = listen::async_each(move |message: Message, _| {
        if message.offset().get() > FLOOD {
            served.open();
        }
        let hangs = (SHORT..=FLOOD).contains(&message.offset().get());
        let release = release.clone();
        async move {
            tokio::time::sleep(MS).await;
            while hangs && !release.is_open() {
                tokio::time::sleep(50 * MS).await;
            }
            Ok(Outcome::Done)
        }
    });
    let consumer = builder.start(listener.open_max(256)).unwrap();
    eventually("the quiet tenant", || quiet.is_open());
    latch.open();
    rig.wait_for_commit(q(0), FLOOD + 2);
    consumer.stop(PATIENCE).unwrap();
}

#[test]
fn an_outage_of_one_tenant_uses_no_attempts_and_stops_no_other() {
    for kind in Kind::ALL {
        let (rig, latch, letters) = (Rig::with_queues(1), Latch::new(), Letters::default());
        let policy =
            FailurePolicy::default().backoff(MS, MS).attempts_max(2).give_up_after(600 * SECOND);
        let breaker = CircuitBreaker::default().failures(3).probe_interval(5 * MS);
        let builder = rig.builder().failure(policy).dead_letters(letters.clone());
        let (builder, is_up) = (builder.circuit_breaker(breaker).hide_keys(true), latch.clone());
        rig.produce_all(q(0), keys("down", 50).zip(keys("up", 50)).flat_map(<[_; 2]>::from));
        let consumer = kind.start(&rig, builder.tenants(by_prefix()), move |it| {
            if it.offset % 2 == 0 && !is_up.is_open() { Step::Fail } else { Step::Done }
        });
        eventually("the other tenant", || consumer.metrics().succeeded == 50);
        rig.events.wait_for("the opening", |event| matches!(event, Event::TenantFailing { .. }));
        let failed = consumer.metrics().failed;
        eventually("probes", || consumer.metrics().failed > failed + 10);
        let health = consumer.health();
        let problem = health.problems.iter().find(|it| it.kind == ProblemKind::Tenant).unwrap();
        assert!(problem.what.starts_with("tenant (hidden) is failing"), "{problem}");
        let flow = consumer.metrics().flow;
        assert_eq!((flow.tenants_failing, flow.breaker_openings), (1, 0), "{kind:?}");
        latch.open();
        rig.wait_for_commit(q(0), 100);
        rig.events.wait_for("the end", |event| matches!(event, Event::TenantRecovered { .. }));
        assert_eq!(letters.sent.all(), [], "{kind:?}");
        rig.stop(&consumer);
    }
}

#[test]
fn a_poison_message_of_a_healthy_tenant_is_dead_lettered_with_its_labels() {
    let (rig, sink) =
        (Rig::with_queues(1), keylane_testkit::dead_letters::MemoryDeadLetters::new());
    let policy =
        FailurePolicy::default().backoff(MS, MS).attempts_max(2).give_up_after(600 * SECOND);
    let builder = rig.builder().failure(policy).dead_letters(sink.clone()).tenants(by_prefix());
    let builder = builder.route_by(|message| Ok(message.key_bytes().map(|key| key.slice(1..))));
    rig.produce_all(q(0), keys("acme", 9));
    let step = |it: &Delivery| if it.offset == 0 { Step::Fail } else { Step::Done };
    let consumer = Kind::Each.start(&rig, builder.route_threads(2), step);
    rig.wait_for_commit(q(0), 9);
    let labels: Vec<_> = sink.letters().into_iter().map(|it| (it.routing_key, it.tenant)).collect();
    assert_eq!(labels, [(Some("cme/0".into()), Some("acme".into()))]);
    consumer.stop(PATIENCE).unwrap();
}

#[test]
fn the_concurrency_limit_of_a_tenant_counts_calls_and_tickets_of_all_shards() {
    for kind in Kind::ALL {
        let (rig, latch) = (Rig::with_queues(1), Latch::new());
        let (tenants, release) =
            (by_prefix().limits(Limits::default().concurrency(2)), latch.clone());
        rig.produce_all(q(0), keys("a", 200).chain(keys("b", 1)));
        let builder = rig.builder().batch_max(1).tenants(tenants);
        let consumer = kind.start(&rig, builder, move |it| match it.offset {
            ..200 if !release.is_open() => Step::Wait,
            _ => Step::Done,
        });
        eventually("the limit", || {
            let is_limited = state_of(&consumer, "a") == Some(TenantState::Limited);
            is_limited && consumer.metrics().succeeded == 1 && rig.calls.len() >= 3
        });
        assert_eq!(rig.calls.len(), 3, "{kind:?}");
        latch.open();
        rig.wait_for_commit(q(0), 201);
        rig.stop(&consumer);
    }
}

#[test]
fn try_later_holds_the_tenant_and_a_drain_does_not_wait_for_it() {
    let (rig, calls) = (Rig::with_queues(1), Arc::new(AtomicUsize::new(0)));
    let counted = Arc::clone(&calls);
    let listener = listen::each(move |message, _| {
        counted.fetch_add(1, SeqCst);
        Ok(if message.offset().get() == 0 {
            Outcome::TryLater(3_600 * SECOND)
        } else {
            Outcome::Done
        })
    });
    let builder = rig.builder().stall_after(50 * MS).tenants(by_prefix().hold_on_try_later(true));
    let consumer = builder.start(listener).unwrap();
    rig.produce(q(0), "busy/first");
    eventually("the hold", || state_of(&consumer, "busy") == Some(TenantState::Held));
    rig.produce_all(q(0), keys("busy", 20).chain(keys("other", 20)));
    eventually("the backlog", || problems(&consumer).iter().any(|it| it.contains("21 waiting")));
    let report = consumer.drain(PATIENCE).unwrap();
    assert_eq!((calls.load(SeqCst), report.unfinished), (21, 21));
    assert!(report.took < PATIENCE / 2, "{report}");
}

#[test]
fn a_key_with_several_tenants_or_none_keeps_its_order_and_a_batch_has_one_tenant() {
    let tenant = |message: &Message| message.offset().get() / 3 % 5;
    let tenants = Tenants::by(move |message| match tenant(message) {
        3 => Err("no tenant".into()),
        4 => panics("no tenant"),
        number => Ok(Some(number.to_string().into())),
    });
    for kind in Kind::ALL {
        let rig = Rig::with_queues(2);
        for queue in [q(0), q(1)] {
            // Keys and tenants repeat after 105 messages. Each message costs a thread switch.
            rig.produce_all(queue, (0..210).map(|at| (at % 7).to_string()));
        }
        let builder =
            rig.builder().tenants(tenants.clone().limits(Limits::default().concurrency(1)));
        let consumer = kind.start(&rig, builder, |it| match (it.offset % 50, it.attempt) {
            (0, 1) => Step::Fail,
            _ => Step::Done,
        });
        [q(0), q(1)].into_iter().for_each(|queue| rig.wait_for_commit(queue, 210));
        rig.stop(&consumer);
    }
    let (rig, sizes) = (Rig::with_queues(1), Log::default());
    rig.produce_all(q(0), (0..600).map(|at| at.to_string()));
    let seen = sizes.clone();
    let listener = rig.batches(move |batch| {
        let named = |message| tenant(message).min(3);
        seen.push((batch.len(), batch.iter().all(|it| named(it) == named(&batch[0]))));
        Ok(keylane::BatchOutcome::Done)
    });
    let consumer = rig.builder().linger(20 * MS).tenants(tenants).start(listener).unwrap();
    rig.wait_for_commit(q(0), 600);
    assert!(sizes.count(|it| it.0 > 1) > 0 && sizes.count(|it| !it.1) == 0, "{:?}", sizes.all());
    rig.stop(&consumer);
}

#[test]
fn tenants_need_keys_and_limits_in_range() {
    let builder = |mode| Consumer::in_mode(mode, Script::new().source());
    let error = builder(Mode::Concurrent).tenants(by_prefix()).check().unwrap_err();
    assert!(error.to_string().contains("tenants"), "{error}");
    let tenants = by_prefix().limits(Limits::default().weight(0));
    let error = builder(Mode::KeySharded).tenants(tenants).check().unwrap_err();
    assert!(error.to_string().contains("limits.weight"), "{error}");
}
