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
