//! The circuit breaker where outages and poison messages are hard to tell apart.

use super::*;

fn eager() -> CircuitBreaker {
    CircuitBreaker::default().failures(2).probe_interval(MS)
}

fn succeed_if(is_ok: bool) -> keylane::Handled {
    if is_ok { Ok(Outcome::Done) } else { Err("failed".into()) }
}

#[test]
fn healthy_keys_behind_the_backlog_of_two_dead_keys_are_probed() {
    let rig = Rig::with_queues(1);
    rig.produce_all(q(0), ["A", "B"]);
    let listener = rig.each(|message, _| succeed_if(message.key() == Some(b"healthy")));
    let breaker = eager().probe_interval(50 * MS);
    let consumer = rig.builder().shards(1).circuit_breaker(breaker).start(listener).unwrap();
    await_breaker(&consumer, BreakerState::Open);
    rig.produce_all(q(0), ["A", "B"].into_iter().cycle().take(12_000).chain(["healthy"]));
    eventually("the healthy key", || consumer.metrics().succeeded == 1);
}

#[test]
fn a_service_that_fails_again_after_one_probe_reopens_it() {
    let (rig, calls) = (filled(Mode::KeySharded, 1, 5), AtomicU32::new(0));
    let listener = rig.each(move |_, _| succeed_if(calls.fetch_add(1, Ordering::Relaxed) == 30));
    let builder = rig.builder().shards(1).failure(skip_after(3));
    let consumer = builder.circuit_breaker(eager()).start(listener).unwrap();
    eventually("more probes", || rig.calls.len() > 60 || consumer.metrics().skipped > 0);
    let metrics = consumer.metrics();
    assert_eq!((metrics.skipped, metrics.flow.breaker_openings), (0, 2));
}

#[test]
fn an_outage_too_short_to_open_it_skips_nothing() {
    let (rig, calls) = (filled(Mode::KeySharded, 1, 3), AtomicU32::new(0));
    let listener = rig.each(move |_, _| succeed_if(calls.fetch_add(1, Ordering::Relaxed) >= 3));
    let builder = rig.builder().shards(1).failure(skip_after(1));
    let consumer = builder.circuit_breaker(CircuitBreaker::default()).start(listener).unwrap();
    eventually("the failures", || consumer.metrics().failed == 3);
    let failed_at = crate::support::now();
    eventually("the end of the outage", || failed_at.elapsed() > 100 * MS);
    rig.commit_round(q(0), "new");
    assert_eq!(consumer.metrics().skipped, 0);
}

#[test]
fn a_skipped_probe_does_not_delay_the_next_one() {
    let (rig, calls) = (filled(Mode::KeySharded, 1, 50), AtomicU32::new(0));
    let listener = rig.each(move |_, _| match calls.fetch_add(1, Ordering::Relaxed) {
        2..40 => Ok(Outcome::Skip("filtered".into())),
        call => succeed_if(call >= 40),
    });
    let breaker = eager().probe_interval(3_600 * SECOND);
    let builder =
        rig.builder().shards(1).failure(skip_after(9).backoff(600 * SECOND, 600 * SECOND));
    let consumer = builder.circuit_breaker(breaker).start(listener).unwrap();
    rig.wait_for_commit(q(0), 50);
    assert_eq!(consumer.metrics().flow.breaker_openings, 1);
}

#[test]
fn a_hung_thread_gets_no_messages_while_it_is_open() {
    let (rig, hang, recovery) = (filled(Mode::Concurrent, 2, 0), Latch::new(), Latch::new());
    rig.produce(q(0), "hangs");
    let (release, recovered) = (hang.clone(), recovery.clone());
    let listener = rig.each(move |message, _| {
        while message.queue() == q(0) && !release.is_open() {
            std::thread::park_timeout(10 * MS);
        }
        succeed_if(recovered.is_open())
    });
    let consumer = rig.mode_builder().shards(8).circuit_breaker(eager()).start(listener).unwrap();
    rig.calls.wait_for_len(1);
    rig.produce_all(q(1), (0..200).map(|key| key.to_string()));
    rig.events.wait_for("the opening", |event| matches!(event, Event::BreakerOpened { .. }));
    recovery.open();
    rig.wait_for_commit(q(1), 200);
    hang.open();
    rig.stop(&consumer);
}

#[test]
fn it_closes_when_no_message_is_left() {
    let rig = filled(Mode::KeySharded, 1, 2);
    let listener = rig.each(|_, _| succeed_if(false));
    let consumer = rig.builder().circuit_breaker(eager()).start(listener).unwrap();
    await_breaker(&consumer, BreakerState::Open);
    rig.script.begin_revoke(q(0));
    await_breaker(&consumer, BreakerState::Closed);
}

#[test]
fn an_outage_too_short_to_open_it_skips_nothing_of_orderly_batches() {
    let (rig, recovery) = (Rig::in_mode(Mode::QueueLocked, Script::new(), 3), Latch::new());
    (0..2).for_each(|queue| _ = rig.produce_all(q(queue), [["a"; 3], ["b"; 3]][queue as usize]));
    let recovered = recovery.clone();
    let builder = rig.mode_builder().batch_max(3).failure(skip_after(1));
    let builder = builder.circuit_breaker(CircuitBreaker::default());
    let consumer = Kind::Orderly
        .start(&rig, builder, move |_| if recovered.is_open() { Step::Done } else { Step::Fail });
    eventually("the failures", || consumer.metrics().failed >= 6);
    let failed_at = crate::support::now();
    eventually("the end of the outage", || failed_at.elapsed() > 100 * MS);
    recovery.open();
    rig.commit_round(q(2), "new");
    (0..2).for_each(|queue| rig.wait_for_commit(q(queue), 3));
    assert_eq!(consumer.metrics().skipped, 0);
}

/// Ten keys fail while others succeed, which makes their messages suspects. Then everything fails.
#[test]
fn a_rebalance_during_an_outage_gives_up_no_suspect_without_a_new_success() {
    const GIVE_UP_AFTER: Duration = Duration::from_millis(1_500);
    const FLAKY: u32 = 0;
    const DOWN: u32 = 1;
    const UP: u32 = 2;
    let (rig, service) = (filled(Mode::KeySharded, 1, 10), Arc::new(AtomicU32::new(FLAKY)));
    rig.script.keep_metadata(4_096);
    let state = Arc::clone(&service);
    let listener = rig.each(move |message, _| {
        let offset = message.offset().get();
        succeed_if(match state.load(Ordering::Relaxed) {
            FLAKY => offset >= 10,
            DOWN => false,
            _ => offset != 0,
        })
    });
    let failure = FailurePolicy::default().backoff(MS, 5 * MS).give_up_after(GIVE_UP_AFTER);
    let builder = rig.builder().shards(1).failure(failure.then(Exhausted::Skip));
    let breaker = CircuitBreaker::default().failures(100).probe_interval(5 * MS);
    // Without this limit, a slow machine could let the outage last until it costs one message.
    let breaker = breaker.open_time_max(3_600 * SECOND);
    let consumer = builder.circuit_breaker(breaker).start(listener).unwrap();
    let began = crate::support::now();
    for _ in 0..3 {
        let healthy = rig.produce(q(0), "healthy");
        rig.calls.wait_for("a success", |seen| seen.offset == healthy);
        let attempts: Vec<_> = (0..10).map(|offset| rig.attempts(q(0), offset)).collect();
        let is_retried = |(offset, before): (u64, &_)| rig.attempts(q(0), offset) > before + 1;
        eventually("retries", || {
            (0..).zip(&attempts).all(is_retried) || consumer.metrics().skipped > 0
        });
    }
    service.store(DOWN, Ordering::Relaxed);
    let end = rig.produce_all(q(0), ["A", "B"]).end;
    await_breaker(&consumer, BreakerState::Open);
    // A slow machine may have reached the limit while the service worked for others.
    let skipped = consumer.metrics().skipped;
    eventually("the limit", || crate::support::now() > began + GIVE_UP_AFTER + 300 * MS);
    rig.script.begin_revoke(q(0));
    await_breaker(&consumer, BreakerState::Closed);
    rig.script.assign(q(0));
    await_breaker(&consumer, BreakerState::Open);
    assert_eq!(consumer.metrics().skipped, skipped);
    service.store(UP, Ordering::Relaxed);
    rig.wait_for_commit(q(0), end);
    assert_eq!(consumer.metrics().skipped, skipped.max(1), "only the poison message");
    consumer.stop(30 * SECOND).unwrap();
}

/// The listener has omitted its write, so its `Done` does not show that the service works.
#[test]
fn a_result_after_a_lost_queue_is_no_evidence_of_a_recovery() {
    let rig = Rig::with_queues(1);
    rig.produce(q(0), "omitted");
    let listener = rig.each(|_, context| {
        eventually("the loss", || context.cancel_reason() == Some(CancelReason::Lost));
        Ok(Outcome::Done)
    });
    let consumer = rig.builder().circuit_breaker(eager()).start(listener).unwrap();
    rig.calls.wait_for_len(1);
    rig.script.lose(q(0));
    eventually("its result", || consumer.metrics().stale_completions == 1);
    assert_eq!(consumer.metrics().succeeded, 0);
    consumer.stop(30 * SECOND).unwrap();
}
