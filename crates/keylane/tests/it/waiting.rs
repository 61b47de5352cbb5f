//! Waiting messages do not starve others, and are reported.

use std::sync::atomic::{AtomicU64, Ordering};

use keylane::{
    CircuitBreaker, Consumer, Event, Message, Mode, OrderlyStatus, Outcome, ProblemKind, listen,
};
use keylane_testkit::script::Script;

use crate::support::*;

/// Produces 40 keys that always wait, followed by new keys. Returns the offsets of the listener's
/// calls.
fn waiting_keys(rig: &Rig, consumer: &Consumer, calls: &Log<u64>) -> Vec<u64> {
    rig.produce_all(q(0), (0..40).map(|key| key.to_string()));
    calls.wait_for_len(120);
    consumer.pause();
    rig.produce_all(q(0), (40..60).map(|key| key.to_string()));
    eventually("their arrival", || consumer.metrics().admitted == 60);
    let before = calls.len();
    consumer.resume();
    calls.wait_for_len(before + 100);
    consumer.stop(PATIENCE).unwrap();
    calls.all()[before..before + 100].to_vec()
}

#[test]
fn postponed_and_rolled_back_keys_alternate_with_new_messages() {
    for (is_orderly, has_breaker) in [(false, false), (false, true), (true, false), (true, true)] {
        let (rig, calls) = (Rig::with_queues(1), Log::default());
        let log = calls.clone();
        let waits = move |message: &Message| {
            log.push(message.offset().get());
            std::thread::park_timeout(2 * MS);
            message.offset().get() < 40
        };
        let mut builder = Consumer::builder(rig.script.source()).shards(1).batch_max(1);
        if has_breaker {
            builder = builder.circuit_breaker(CircuitBreaker::default());
        }
        let consumer = if is_orderly {
            let listener = listen::orderly(move |messages, _| match waits(&messages[0]) {
                true => OrderlyStatus::Rollback,
                false => OrderlyStatus::Success,
            });
            builder.start(listener.suspend_current_queue_time(10 * MS))
        } else {
            builder.start(listen::each(move |message, _| {
                Ok(if waits(message) { Outcome::TryLater(MS) } else { Outcome::Done })
            }))
        };
        let calls = waiting_keys(&rig, &consumer.unwrap(), &calls);
        let new = calls.iter().filter(|offset| **offset >= 40).count();
        assert_eq!(new, 20, "orderly {is_orderly}, breaker {has_breaker}: {calls:?}");
    }
}

#[test]
fn retries_do_not_wait_for_a_hung_thread_in_concurrent_mode() {
    let (rig, latch) = (Rig::in_mode(Mode::Concurrent, Script::new(), 1), Latch::new());
    let release = latch.clone();
    let builder = rig.mode_builder().shards(2).failure(no_retry().backoff(SECOND, SECOND));
    let consumer = Kind::Each.start(&rig, builder, move |it| match it.offset {
        100 if !release.is_open() => Step::Wait,
        0..100 if it.attempt == 1 => {
            std::thread::park_timeout(MS);
            Step::Fail
        }
        _ => Step::Done,
    });
    rig.produce_all(q(0), ["K"; 101]);
    eventually("all retries", || consumer.metrics().succeeded == 100);
    latch.open();
    rig.wait_for_commit(q(0), 101);
    rig.stop(&consumer);
}

fn kinds(consumer: &Consumer) -> Vec<ProblemKind> {
    consumer.health().problems.iter().map(|problem| problem.kind).collect()
}

#[test]
fn a_pause_is_logged_measured_and_becomes_a_problem() {
    let rig = Rig::with_queues(1);
    let consumer = rig.builder().stall_after(200 * MS).start(rig.done()).unwrap();
    rig.commit_round(q(0), "K");
    consumer.pause();
    assert!(consumer.metrics().paused);
    let is_repeated =
        |it: &Event| matches!(it, Event::Paused { lasting, .. } if !lasting.is_zero());
    rig.events.wait_for("the warning", is_repeated);
    eventually("the problem", || kinds(&consumer).contains(&ProblemKind::Paused));
    consumer.resume();
    rig.events.wait_for("the end", |it| matches!(it, Event::Resumed { .. }));
    assert!(!consumer.metrics().paused && !kinds(&consumer).contains(&ProblemKind::Paused));

    consumer.pause_queue(q(0)).unwrap();
    let paused = "it/0: paused on request (in a service, until `keylane resume`)".to_owned();
    eventually("the queue", || problems(&consumer).contains(&paused));
    rig.stop(&consumer);
}

#[test]
fn a_long_postponement_is_logged_and_is_a_problem_until_it_ends() {
    let (rig, latch) = (Rig::with_queues(1), Latch::new());
    rig.produce_all(q(0), ["A", "B"]);
    let release = latch.clone();
    let listener = rig.each(move |_, _| {
        Ok(if release.is_open() { Outcome::Done } else { Outcome::TryLater(MS) })
    });
    let consumer = rig.builder().shards(1).stall_after(50 * MS).start(listener).unwrap();
    let event = rig.events.wait_for("it", |it| matches!(it, Event::StillPostponed { keys: 2, .. }));
    assert!(event.to_string().starts_with("it/0: offset 0, key \"A\": postponed ("), "{event}");
    eventually("the problem", || kinds(&consumer).contains(&ProblemKind::Postponed));
    latch.open();
    eventually("its end", || !kinds(&consumer).contains(&ProblemKind::Postponed));
    rig.wait_for_commit(q(0), 2);
    rig.stop(&consumer);
}

#[test]
fn unfinished_messages_leave_out_what_is_finished_behind_a_stuck_key() {
    let rig = Rig::with_queues(1);
    rig.script.keep_metadata(4_096);
    rig.produce_all(q(0), ["stuck"; 3]);
    rig.produce_all(q(0), ["other"; 500]);
    let consumer = Kind::Each.start(&rig, rig.builder().failure(no_retry()), |it| {
        if it.offset == 0 { Step::Fail } else { Step::Done }
    });
    let gauges = || consumer.metrics().queues.first().map(|it| (it.lag, it.unfinished));
    eventually("the other key", || gauges() == Some((Some(503), Some(3))));
    consumer.pause_queue(q(0)).unwrap();
    eventually("the refetch", || consumer.metrics().backlog > 0);
    rig.produce_all(q(0), ["other"; 40]);
    rig.script.inject(keylane::source::SourceEvent::end(
        q(0),
        keylane::source::EndOffset::At(position(543)),
    ));
    eventually("the new messages", || gauges() == Some((Some(543), Some(43))));
    consumer.stop(PATIENCE).unwrap();
}

#[test]
fn the_peak_in_flight_includes_parked_messages() {
    let rig = Rig::with_queues(1);
    rig.produce_all(q(0), vec!["stuck"; 30_000]);
    let consumer = Kind::Each.start(&rig, rig.builder().failure(no_retry()), |_| Step::Fail);
    eventually("all are parked", || consumer.metrics().in_flight == 30_000);
    assert_eq!(consumer.metrics().in_flight_max, 30_000);
    consumer.stop(PATIENCE).unwrap();
}

#[test]
fn futures_that_wait_for_a_blocked_runtime_are_not_reported_as_stalled_calls() {
    let (rig, latch) = (Rig::with_queues(1), Latch::new());
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).build().unwrap();
    let blocks = latch.clone();
    runtime.spawn(async move { blocks.pass() });
    latch.wait_for_arrivals(1);
    rig.produce_all(q(0), ["A", "B"]);
    static CALLS: AtomicU64 = AtomicU64::new(0);
    let listener = listen::async_each_on(runtime.handle().clone(), |_, _| async {
        CALLS.fetch_add(1, Ordering::Relaxed);
        Ok(Outcome::Done)
    });
    let builder = Consumer::builder(rig.script.source()).observer(rig.events.clone());
    let consumer = builder.stall_after(200 * MS).start(listener).unwrap();
    let is_named = |it: &String| it.starts_with("the async runtime is blocked");
    eventually("the problem", || problems(&consumer).iter().any(is_named));
    assert_eq!(rig.events.count(|it| matches!(it, Event::Stalled { .. })), 0);
    assert_eq!(CALLS.load(Ordering::Relaxed), 0);
    latch.open();
    rig.wait_for_commit(q(0), 2);
    consumer.stop(PATIENCE).unwrap();
}

#[test]
fn the_time_of_a_postponement_does_not_count_toward_give_up_after() {
    let (rig, calls) = (Rig::with_queues(1), AtomicU64::new(0));
    rig.produce(q(0), "key");
    let listener = listen::each(move |_, _| {
        Ok(match calls.fetch_add(1, Ordering::Relaxed) {
            0 | 2 => Outcome::Retry,
            1 => Outcome::TryLater(5 * SECOND),
            _ => Outcome::Done,
        })
    });
    let policy = no_retry().backoff(MS, MS).give_up_after(5 * SECOND);
    let consumer = rig.builder().failure(policy.then(keylane::Exhausted::Skip));
    let consumer = consumer.start(listener).unwrap();
    rig.wait_for_commit(q(0), 1);
    consumer.stop(PATIENCE).unwrap();
    assert_eq!((consumer.metrics().succeeded, consumer.metrics().skipped), (1, 0));
}
