//! Programs that were written for RocketMQ's orderly listener or for a plain loop.

use std::sync::atomic::{AtomicU32, Ordering};

use keylane::status::Problem;
use keylane::{
    BatchOutcome, Consumer, Effect, Event, FailurePolicy, Message, Mode, OrderlyContext,
    OrderlyListener, OrderlyStatus, Outcome, ProblemKind, QueueId, Rule, Subject, Tenants, listen,
};
use keylane_testkit::script::Script;

use crate::support::*;

/// Asserts that health has the event's text, to which the event adds its age.
fn assert_listed(consumer: &Consumer, event: &Event) {
    let line = event.to_string();
    let (what, _) = line.rsplit_once(", for ").unwrap();
    assert!(problems(consumer).contains(&what.to_owned()), "{}", consumer.health());
}

#[test]
fn keys_that_never_get_a_commit_are_reported() {
    let rig = Rig::with_queues(1);
    rig.produce_all(q(0), (0..20).map(|at| at.to_string()));
    let listener = rig.orderly(|messages, context| {
        context.set_auto_commit(false);
        let is_tenth = messages[0].offset().get() % 10 == 9;
        if is_tenth { OrderlyStatus::Commit } else { OrderlyStatus::Success }
    });
    let consumer = rig.builder().stall_after(50 * MS).start(listener).unwrap();
    rig.calls.wait_for_len(20);
    let event = rig.events.wait_for("it", |it| matches!(it, Event::Uncommitted { .. }));
    let expected = "it/0: offset 0, key \"0\", was handled with auto-commit off";
    assert!(event.to_string().starts_with(expected), "{event}");
    assert_listed(&consumer, &event);
    let report = consumer.stop_gracefully(PATIENCE).unwrap();
    assert_eq!((report.uncommitted, report.redelivered), (18, 2));
    let expected = "; 18 were handled with auto-commit off and never committed";
    assert!(report.to_string().contains(expected), "{report}");
}

#[test]
fn a_listener_that_never_commits_is_reported() {
    for mode in [Mode::QueueLocked, Mode::KeySharded] {
        let rig = Rig::in_mode(mode, Script::new(), 1);
        rig.produce_all(q(0), ["A", "B"]);
        let listener = rig.orderly(|_, context| {
            context.set_auto_commit(false);
            OrderlyStatus::Success
        });
        let consumer = rig.mode_builder().stall_after(50 * MS).start(listener).unwrap();
        let event = rig.events.wait_for("it", |event| matches!(event, Event::Uncommitted { .. }));
        assert_listed(&consumer, &event);
        consumer.stop(PATIENCE).unwrap();
    }
}

#[test]
fn a_listener_that_commits_its_queue_now_and_then_is_not_reported() {
    for mode in [Mode::QueueLocked, Mode::KeySharded] {
        let rig = Rig::in_mode(mode, Script::new(), 2);
        rig.produce_all(q(0), ["K"; 25]);
        let listener = rig.orderly(|messages, context| {
            context.set_auto_commit(false);
            let is_twentieth = messages[0].offset().get() % 20 == 19;
            if is_twentieth { OrderlyStatus::Commit } else { OrderlyStatus::Success }
        });
        let builder = rig.mode_builder().batch_max(1).stall_after(SECOND);
        let consumer = builder.start(listener).unwrap();
        rig.wait_for_commit(q(0), 20);
        rig.produce_all(q(1), ["L"; 5]); // This queue does not reach its first commit.
        rig.calls.wait_for_len(30);
        // The pause is reported by the same checks, once it has lasted for `stall_after`.
        for _ in 0..2 {
            consumer.pause();
            let is_paused = |problem: &Problem| problem.kind == ProblemKind::Paused;
            eventually("the pause", || consumer.health().problems.iter().any(is_paused));
            consumer.resume();
            eventually("its end", || !consumer.health().problems.iter().any(is_paused));
        }
        assert_eq!(problems(&consumer), [""; 0], "{mode:?}");
        assert_eq!(rig.events.count(|event| matches!(event, Event::Uncommitted { .. })), 0);
        consumer.stop(PATIENCE).unwrap();
    }
}

#[test]
fn a_batch_does_not_linger_for_messages_that_backpressure_holds_back() {
    let rig = Rig::with_queues(1);
    rig.produce_all(q(0), (0..100).map(|at| at.to_string()));
    let builder = rig.builder().in_flight_max(20).batch_max(1_000).linger(3_600 * SECOND);
    let consumer = builder.start(rig.batches(|_| Ok(BatchOutcome::Done))).unwrap();
    // The last ones fit into the budget, so they may linger.
    rig.calls.wait_for_len(80);
    rig.drain(&consumer);
}

#[test]
fn the_dead_letter_of_an_orderly_listener_shows_its_error() {
    let (rig, letters) = (Rig::with_queues(1), Letters::planned([]));
    rig.produce(q(0), "K");
    let listener = rig.orderly(|_, context| {
        context.set_error("the account is closed");
        OrderlyStatus::SuspendCurrentQueueAMoment
    });
    let builder = rig.builder().failure(FailurePolicy::default().attempts_max(1));
    let consumer = builder.dead_letters(letters.clone()).start(listener).unwrap();
    rig.wait_for_commit(q(0), 1);
    let (.., reason) = &letters.sent.all()[0];
    assert!(reason.ends_with("the account is closed"), "{reason}");
    consumer.stop(PATIENCE).unwrap();
}

struct Connected;

impl OrderlyListener for Connected {
    fn consume(&mut self, _: &[Message], context: &mut OrderlyContext) -> OrderlyStatus {
        assert_eq!(context.attempt(), 1);
        OrderlyStatus::Success
    }
}

#[test]
fn a_factory_that_returns_an_error_is_retried() {
    let (rig, calls) = (Rig::with_queues(1), AtomicU32::new(0));
    rig.produce(q(0), "K");
    let listener = listen::per_shard(move |_| match calls.fetch_add(1, Ordering::Relaxed) {
        0 => Err("connection refused".into()),
        _ => Ok(Connected),
    });
    let consumer = rig.builder().shards(1).start(listener).unwrap();
    rig.wait_for_commit(q(0), 1);
    let event = rig.events.wait_for("it", |it| matches!(it, Event::NoListener { .. }));
    let expected = "shard 0: the listener's factory failed: connection refused (failure 1,";
    assert!(event.to_string().starts_with(expected), "{event}");
    consumer.stop(PATIENCE).unwrap();
}

#[test]
fn tenants_and_rules_use_the_original_topic_of_a_retried_message() {
    let (rig, queue) = (Rig::new(), QueueId::on_broker("%RETRY%g", "a", 0));
    let headers = [("RETRY_TOPIC", Some("orders"))].into_iter().collect();
    rig.script.append(queue, [Message::new(queue, offset(0)).with_key("K").with_headers(headers)]);
    rig.script.assign(queue);
    let rule = Rule::new(Subject::key("K"), Effect::Pause).in_topic("orders");
    let builder = Consumer::builder(rig.script.source()).tenants(Tenants::by_topic()).rules([rule]);
    let consumer = builder.shards(1).start(listen::each(|_, _| Ok(Outcome::Done))).unwrap();
    eventually("the pause", || !consumer.blocked_keys(None, 1).is_empty());
    let tenant = consumer.blocked_keys(None, 1).remove(0).tenant.unwrap();
    assert_eq!(tenant.bytes(), Some(&b"orders"[..]));
    consumer.stop(PATIENCE).unwrap();
}

#[test]
fn a_bad_message_does_not_exhaust_the_others_of_its_suspended_batch() {
    for panic in [false, true] {
        let (rig, letters) = (Rig::with_queues(1), Letters::default());
        rig.produce_all(q(0), (0..200).map(|at| (at % 4).to_string()));
        let is_bad = |message: &Message| message.offset().get() % 50 == 9;
        let listener = listen::orderly(move |messages, _| match messages.iter().any(is_bad) {
            true if panic => panics("a bad message"),
            true => OrderlyStatus::SuspendCurrentQueueAMoment,
            false => OrderlyStatus::Success,
        });
        let builder = Consumer::builder(rig.script.source())
            .commit_interval(5 * MS)
            .failure(FailurePolicy::default().attempts_max(1))
            .batch_max(32)
            .circuit_breaker(None) // The last two poison messages would look like an outage.
            .dead_letters(letters.clone());
        let consumer = builder.start(listener.suspend_current_queue_time(10 * MS)).unwrap();
        rig.wait_for_commit(q(0), 200);
        let mut stored = letters.stored.all();
        stored.sort_unstable();
        assert_eq!(stored, [9, 59, 109, 159]);
        consumer.stop(PATIENCE).unwrap();
    }
}
