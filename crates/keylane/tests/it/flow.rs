//! Flow control on real threads. `keylane-verify` checks its rates and recovery times in simulated
//! time.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use keylane::status::{BreakerState, HoldingState};
use keylane::{
    Adaptive, BatchOutcome, CancelReason, CircuitBreaker, Consumer, Event, Exhausted,
    FailurePolicy, Mode, Outcome, ProblemKind, Rate,
};
use keylane_testkit::script::Script;
use parking_lot::Mutex;

use crate::behaviour::suite;
use crate::support::{Kind, Latch, Log, MS, Rig, SECOND, Step, by_number, eventually, is_clean, q};

mod breaker;
mod letter_budget;
mod many_threads;
mod outcomes;
mod shared_calls;

suite! {
    a_timeout_uses_an_attempt,
    the_concurrency_limit_holds_and_can_be_raised,
    the_rate_limit_admits_its_burst_and_can_be_removed,
    a_throttled_key_holds_no_permit,
    an_outage_uses_no_attempt_across_a_rebalance_and_a_restart,
    a_dead_key_gets_one_attempt_until_it_succeeds,
}

suite! { @per_shard
    a_timeout_uses_an_attempt,
    the_rate_limit_admits_its_burst_and_can_be_removed,
    a_throttled_key_holds_no_permit,
    an_outage_uses_no_attempt_across_a_rebalance_and_a_restart,
    a_dead_key_gets_one_attempt_until_it_succeeds,
}

/// Creates a rig whose queues hold messages with distinct keys.
fn filled(mode: Mode, queues: u32, messages: u32) -> Rig {
    let rig = Rig::in_mode(mode, Script::new(), queues);
    for queue in 0..queues {
        rig.produce_all(q(queue), (0..messages).map(|key| format!("{queue}-{key}")));
    }
    rig
}

fn skip_after(attempts: u32) -> FailurePolicy {
    FailurePolicy::default().backoff(MS, MS).attempts_max(attempts).then(Exhausted::Skip)
}

/// Returns a rate so low that no token accrues during a test.
fn only_burst(messages: u32) -> Rate {
    Rate::per_second(0.0001).burst(messages)
}

fn await_breaker(consumer: &Consumer, state: BreakerState) {
    eventually("the breaker's state", || consumer.metrics().flow.breaker == state);
}

fn a_timeout_uses_an_attempt(kind: Kind, mode: Mode) {
    let rig = filled(mode, 1, 1);
    let builder = rig.mode_builder().call_timeout(20 * MS);
    let consumer = kind.start(&rig, builder, move |delivery| match delivery.attempt {
        3.. => Step::Done,
        _ if delivery.is_cancelled && !kind.is_async() => Step::Fail,
        _ => Step::Wait,
    });
    rig.wait_for_commit(q(0), 1);
    let metrics = consumer.metrics();
    assert!(metrics.failed == 2 && metrics.flow.timed_out >= 2, "{metrics:?}");
    let timed_out = rig.events.count(|it| it.to_string().contains("call timed out after 20ms"));
    assert_eq!(timed_out > 0, kind.is_async());
    rig.stop(&consumer);
}

fn the_concurrency_limit_holds_and_can_be_raised(kind: Kind, mode: Mode) {
    let (rig, latch) = (filled(mode, 6, 10), Latch::new());
    let (release, polls) = (latch.clone(), Log::default());
    let (builder, polled) = (rig.mode_builder().batch_max(1).concurrency_limit(1), polls.clone());
    let consumer = kind.start(&rig, builder, move |_| {
        polled.push(());
        if release.is_open() { Step::Done } else { Step::Wait }
    });
    for limit in [1, 3] {
        consumer.set_concurrency_limit(Some(limit)).unwrap();
        rig.calls.wait_for_len(limit);
        polls.wait_for_len(polls.len() + 20);
        assert_eq!(rig.calls.len(), limit);
        assert_eq!(consumer.metrics().flow.concurrency_limit, Some(limit));
    }
    latch.open();
    (0..6).for_each(|queue| rig.wait_for_commit(q(queue), 10));
    rig.stop(&consumer);
}

fn the_rate_limit_admits_its_burst_and_can_be_removed(kind: Kind, mode: Mode) {
    let rig = filled(mode, 1, 20);
    let consumer = kind.start(&rig, rig.mode_builder().rate_limit(only_burst(2)), |_| Step::Done);
    rig.calls.wait_for_len(2);
    eventually("it is throttled", || consumer.metrics().flow.throttled > 20 * MS);
    assert_eq!(rig.calls.len(), 2);
    consumer.set_rate_limit(None).unwrap();
    rig.wait_for_commit(q(0), 20);
    rig.stop(&consumer);
}

fn a_throttled_key_holds_no_permit(kind: Kind, mode: Mode) {
    let rig = filled(mode, 2, 0);
    rig.produce_all(q(0), ["hot"; 6]);
    let builder = rig.mode_builder().concurrency_limit(1).key_rate_limit(only_burst(2));
    let consumer = kind.start(&rig, builder, |_| Step::Done);
    let is_throttled = || consumer.holding().iter().any(|it| it.state == HoldingState::Throttled);
    eventually("it is throttled", is_throttled);
    rig.commit_round(q(1), "other");
    assert_eq!(rig.offsets(q(0)).len(), 2);
    assert!(is_clean(&consumer));
    consumer.set_key_rate_limit(Some(Rate::per_second(200).burst(1))).unwrap();
    assert_eq!(rig.drain(&consumer).unfinished, 0);
}

fn an_outage_uses_no_attempt_across_a_rebalance_and_a_restart(kind: Kind, mode: Mode) {
    let (first, recovery) = (filled(mode, 3, 10), Latch::new());
    let start = |rig: &Rig| {
        let breaker = CircuitBreaker::default().failures(4).probe_interval(MS);
        let builder = rig.mode_builder().failure(skip_after(3)).circuit_breaker(breaker);
        let recovery = recovery.clone();
        let consumer = kind
            .start(rig, builder, move |_| if recovery.is_open() { Step::Done } else { Step::Fail });
        await_breaker(&consumer, BreakerState::Open);
        consumer
    };
    let consumer = start(&first);
    first.script.begin_revoke(q(0));
    first.events.wait_for("the revoke", |event| matches!(event, Event::Revoked { .. }));
    first.calls.wait_for_len(first.calls.len() + 20);
    let health = consumer.health();
    let is_reported = health.problems.iter().any(|it| it.kind == ProblemKind::CircuitBreaker);
    assert!(health.ready && is_reported, "{health}");
    first.stop_early(&consumer);

    let rig = first.again();
    let consumer = {
        (0..3).for_each(|queue| rig.script.assign(q(queue)));
        start(&rig)
    };
    recovery.open();
    (0..3).for_each(|queue| rig.wait_for_commit(q(queue), 10));
    rig.events.wait_for("the recovery", |event| matches!(event, Event::BreakerClosed { .. }));
    assert_eq!(consumer.metrics().succeeded, 30);
    rig.stop(&consumer);
}

fn a_dead_key_gets_one_attempt_until_it_succeeds(kind: Kind, mode: Mode) {
    let rig = filled(mode, 1, 0);
    let builder = rig.mode_builder().failure(skip_after(3)).dead_key_after(2);
    let _consumer =
        kind.start(&rig, builder, |it| if it.offset == 4 { Step::Done } else { Step::Fail });
    (0..6).for_each(|_| rig.commit_round(q(0), "K"));
    assert_eq!([0, 1, 2, 3, 4, 5].map(|offset| rig.attempts(q(0), offset)), [3, 3, 1, 1, 1, 3]);
}

#[test]
fn a_blocking_call_keeps_its_key_after_its_timeout_and_may_still_succeed() {
    let (rig, latch) = (Rig::with_queues(2), Latch::new());
    rig.produce_all(q(0), ["K", "K"]);
    let (release, timeouts) = (latch.clone(), Log::default());
    let seen = timeouts.clone();
    let listener = rig.each(move |message, context| {
        if message.queue() == q(0) {
            eventually("the timeout", || context.cancel_reason() == Some(CancelReason::TimedOut));
            seen.push(());
            release.pass();
        }
        Ok(Outcome::Done)
    });
    let consumer = rig.builder().call_timeout(5 * MS).start(listener).unwrap();
    timeouts.wait_for_len(1);
    rig.commit_round(q(1), "other");
    assert_eq!(rig.offsets(q(0)), [0]);
    latch.open();
    rig.wait_for_commit(q(0), 2);
    assert_eq!(rig.offsets(q(0)), [0, 1]);
    rig.stop(&consumer);
}

#[test]
fn tickets_are_not_limited_by_a_timeout_alone() {
    let rig = filled(Mode::KeySharded, 1, 20);
    let builder = rig.mode_builder().shards(1).call_timeout(600 * SECOND);
    let consumer = Kind::Tickets
        .start(&rig, builder, |it| if it.is_cancelled { Step::Done } else { Step::Wait });
    rig.calls.wait_for_len(20);
    rig.stop(&consumer);
}

#[test]
fn a_long_call_does_not_starve_its_shard_of_tokens() {
    let (rig, latch) = (Rig::with_queues(2), Latch::new());
    rig.produce(q(0), "0");
    let builder =
        rig.builder().shards(8).hasher(by_number).rate_limit(Rate::per_second(20).burst(1));
    let listener = rig.passing(&latch, |message| message.key() == Some(b"0"));
    let _consumer = builder.start(listener).unwrap();
    rig.calls.wait_for_len(1);
    rig.produce_all(q(0), (0..3_000).map(|index| (1 + index % 7).to_string()));
    rig.calls.wait_for_len(3);
    rig.commit_round(q(1), "8");
    latch.open();
}

#[test]
fn try_later_is_not_a_failure() {
    let (rig, calls) = (Rig::with_queues(1), AtomicU32::new(0));
    rig.produce_all(q(0), ["K", "K"]);
    let listener = rig.each(move |_, _| match calls.fetch_add(1, Ordering::Relaxed) {
        0..3 => Ok(Outcome::TryLater(Duration::ZERO)),
        _ => Ok(Outcome::Done),
    });
    let consumer = rig.builder().failure(skip_after(1)).start(listener).unwrap();
    rig.wait_for_commit(q(0), 2);
    let metrics = consumer.metrics();
    assert_eq!((metrics.failed, metrics.flow.postponed), (0, 3));
    assert_eq!(rig.offsets(q(0)), [0, 0, 0, 0, 1]);
    assert_eq!(rig.events.count(|event| matches!(event, Event::Failed { .. })), 0);
    rig.stop(&consumer);
}

#[test]
fn a_postponed_batch_returns_whole_and_does_not_delay_a_drain() {
    let (rig, calls) = (Rig::with_queues(1), AtomicU32::new(0));
    rig.produce_all(q(0), ["A", "B", "A", "C"]);
    let listener = rig.batches(move |_| match calls.fetch_add(1, Ordering::Relaxed) {
        0 => Ok(BatchOutcome::TryLater(MS)),
        _ => Ok(BatchOutcome::TryLater(Duration::MAX)),
    });
    let consumer = rig.builder().shards(1).start(listener).unwrap();
    rig.batches.wait_for_len(2);
    assert_eq!(consumer.drain(3_600 * SECOND).unwrap().unfinished, 4);
    assert_eq!(rig.batches.all(), [4, 4]);
}

#[test]
fn opening_the_breaker_refunds_attempts_and_cancels_backoffs() {
    let (rig, failed) = (filled(Mode::KeySharded, 1, 5), Arc::new(Mutex::new(HashSet::new())));
    let listener = rig.each(move |message, _| match failed.lock().insert(message.offset()) {
        true => Err("unavailable".into()),
        false => Ok(Outcome::Done),
    });
    let builder = rig.builder().failure(skip_after(2).backoff(3_600 * SECOND, 3_600 * SECOND));
    let consumer = builder.circuit_breaker(CircuitBreaker::default().failures(5)).start(listener);
    rig.wait_for_commit(q(0), 5);
    assert_eq!(rig.calls.count(|seen| seen.attempt == 1), 10);
    rig.stop(&consumer.unwrap());
}

#[test]
fn a_new_message_is_probed_first_and_lets_the_poison_be_skipped() {
    let (rig, latch) = (Rig::with_queues(1), Latch::new());
    rig.produce_all(q(0), (0..64).map(|key| key.to_string()));
    let (release, calls) = (latch.clone(), AtomicU32::new(0));
    let listener = rig.each(move |message, _| {
        if calls.fetch_add(1, Ordering::Relaxed) == 100 {
            release.pass();
        }
        if message.offset().get() < 64 { Err("poison".into()) } else { Ok(Outcome::Done) }
    });
    let builder = rig.builder().shards(16).pin_shards(true).hasher(by_number).concurrency_limit(1);
    let breaker = CircuitBreaker::default().failures(2).probe_interval(MS);
    let builder = builder.circuit_breaker(breaker);
    let consumer = builder.failure(skip_after(2)).start(listener).unwrap();
    rig.calls.wait_for_len(101);
    // The shard that probed before this one is last in the queue.
    rig.produce(q(0), (64 + rig.calls.all()[99].shard).to_string());
    eventually("it has a lane", || consumer.metrics().lanes_held == 65);
    assert_eq!(consumer.metrics().skipped, 0);
    latch.open();
    rig.wait_for_commit(q(0), 65);
    assert_eq!((rig.offsets(q(0))[101], consumer.metrics().skipped), (64, 64));
}

#[test]
fn invalid_values_name_their_option_and_range() {
    let (rig, breaker) = (Rig::new(), CircuitBreaker::default());
    let new = || rig.builder();
    for (builder, option, allowed) in [
        (new().call_timeout(Duration::MAX), "call_timeout", "1ms..=86400s"),
        (new().concurrency_limit(0), "concurrency_limit", "1 up to shards or open_max"),
        (
            new().concurrency_limit(5),
            "concurrency_limit",
            "1..=4; for more, raise the option shards",
        ),
        (new().rate_limit(Rate::per_second(f64::NAN)), "rate_limit.per_second", "0.000001..="),
        (new().key_rate_limit(only_burst(0)), "key_rate_limit.burst", "1..="),
        (new().circuit_breaker(breaker.failures(1)), "circuit_breaker.failures", "2..="),
        (new().circuit_breaker(breaker.probe_interval(MS / 2)), "probe_interval", "1ms..="),
        (new().circuit_breaker(breaker.open_time_max(Duration::MAX)), "open_time_max", "1ms..="),
        (new().adaptive_concurrency(Adaptive::default().initial(0)), "initial", "1..="),
        (new().dead_key_after(0), "dead_key_after", "1..="),
        (new().dead_key_after(1), "dead_key_after", "attempts_max or give_up_after"),
    ] {
        let error = builder.start(rig.done()).unwrap_err().to_string();
        assert!(error.contains(option) && error.contains(allowed), "{error}");
    }
    let consumer = new().concurrency_limit(2).start(rig.done()).unwrap();
    for (result, text) in [
        (consumer.set_concurrency_limit(Some(0)), "concurrency_limit is 0; allowed: 1..=4"),
        (consumer.set_rate_limit(Some(Rate::per_second(-1))), "rate_limit.per_second is -1"),
        (consumer.set_key_rate_limit(Some(only_burst(0))), "key_rate_limit.burst is 0"),
    ] {
        let error = result.unwrap_err();
        assert!(error.is_config() && error.to_string().contains(text), "{error}");
    }
    assert_eq!(consumer.metrics().flow.concurrency_limit, Some(2));
}

#[test]
fn batches_that_the_rate_limit_cuts_linger_only_once() {
    let rig = filled(Mode::KeySharded, 1, 400);
    let builder = rig.builder().shards(1).batch_max(500).linger(SECOND / 2);
    let builder = builder.rate_limit(Rate::per_second(10_000).burst(4));
    let consumer = Kind::Batches.start(&rig, builder, |_| Step::Done);
    // Lingering before each of the 200 calls would exceed the wait.
    rig.wait_for_commit(q(0), 400);
    rig.stop(&consumer);
}
