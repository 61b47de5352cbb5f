//! The guarantees common to all modes (G3 to G10), tested in queue-locked and concurrent mode.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use keylane::status::HoldingState;
use keylane::{
    Consumer, Context, Event, Exhausted, FailurePolicy, Handled, Holding, Listener, Message, Mode,
    Outcome, listen,
};
use keylane_testkit::script::Script;

use crate::support::{
    Latch, Letters, Log, MS, Rig, SECOND, eventually, is_clean, offset, panics, problems, q,
    threads_match, timed,
};

/// How far `stop` may overrun its deadline on a busy machine.
const SLACK: Duration = SECOND.saturating_mul(3);

fn rig(mode: Mode, queues: u32) -> Rig {
    Rig::in_mode(mode, Script::new(), queues)
}

/// Returns a listener that finishes every message, but blocks on the latch at this offset of
/// queue 0.
fn stops_at(rig: &Rig, stuck: u64) -> (Latch, impl keylane::IntoListener + use<>) {
    let latch = Latch::new();
    let listener = rig.passing(&latch, move |message| {
        (message.queue(), message.offset()) == (q(0), offset(stuck))
    });
    (latch, listener)
}

/// An instance that finishes everything.
struct Finishes;

impl Listener for Finishes {
    fn on_message(&mut self, _: &Message, _: &mut Context<'_>) -> Handled {
        Ok(Outcome::Done)
    }
}

/// Returns the only message that holds back a watermark.
fn held(consumer: &Consumer) -> Holding {
    let [held] = &consumer.holding()[..] else { panic!("{:?}", consumer.holding()) };
    held.clone()
}

/// Declares each test once per mode.
macro_rules! in_both_modes {
    ($($name:ident($mode:ident) $body:block)*) => {
        mod queue_locked {
            use super::*;
            $(#[test] fn $name() { let $mode = Mode::QueueLocked; $body })*
        }
        mod concurrent {
            use super::*;
            $(#[test] fn $name() { let $mode = Mode::Concurrent; $body })*
        }
    };
}

in_both_modes! {
    calls_fail_and_panic_and_everything_is_delivered_in_order_and_committed_at_the_stop(mode) {
        let rig = rig(mode, 4);
        for index in 0..4 {
            rig.produce_all(q(index), (0..1_000).map(|n| format!("key-{}", n * 31 % 57)));
        }
        let fault = |queue: u32, offset: u64| (offset * 7 + u64::from(queue)) % 41;
        let listener = rig.each(move |message, context| {
            let fault = fault(message.queue().index(), message.offset().get());
            match (fault, context.attempt()) {
                (0, 1) => panics("once"),
                (1, 1 | 2) => Err("twice".into()),
                (2, 1) => Ok(Outcome::RetryAfter(Duration::ZERO)),
                _ => Ok(Outcome::Done),
            }
        });
        let builder = rig.mode_builder().batch_max(16).channel_capacity(20).fetch_max(64);
        let builder = builder.in_flight_max(300).commit_interval(3_600 * SECOND);
        let consumer = builder.start(listener).unwrap();
        eventually("all are done", || consumer.metrics().succeeded == 4_000);
        rig.stop(&consumer);
        for index in 0..4 {
            assert_eq!(rig.script.commits(q(index)), [1_000], "one commit, at the stop");
        }
        let all = (0..4).flat_map(|queue| (0..1_000).map(move |offset| fault(queue, offset)));
        let count = |which: u64| all.clone().filter(|fault| *fault == which).count() as u64;
        let metrics = consumer.metrics();
        assert_eq!(metrics.panicked, count(0));
        assert_eq!(metrics.failed, count(0) + 2 * count(1) + count(2));
        assert_eq!(rig.calls.len() as u64, 4_000 + metrics.failed);
        assert_eq!((metrics.in_flight, metrics.in_flight_bytes, metrics.lanes_held), (0, 0, 0));
    }

    a_second_life_begins_where_the_first_one_had_committed(mode) {
        let rig = rig(mode, 1);
        rig.produce_all(q(0), (0..100).map(|n| n.to_string()));
        let consumer = rig.mode_builder().start(rig.done()).unwrap();
        rig.wait_for_commit(q(0), 100);
        rig.stop(&consumer);
        rig.script.assign(q(0));
        let again = rig.again();
        again.produce_all(q(0), (0..50).map(|n| n.to_string()));
        let second = again.mode_builder().start(again.done()).unwrap();
        again.wait_for_commit(q(0), 150);
        again.stop(&second);
        let mut offsets = again.offsets(q(0));
        offsets.sort_unstable();
        assert!(offsets.into_iter().eq(100..150), "each of them once, and nothing from before");
    }

    a_call_that_hangs_is_named_and_left_behind_at_the_deadline(mode) {
        let rig = rig(mode, 2);
        rig.produce(q(0), "K");
        rig.produce_all(q(1), (0..20).map(|_| "K"));
        let (latch, listener) = stops_at(&rig, 0);
        let name = format!("hang-{mode:?}").to_lowercase()[..9].to_owned();
        let builder = rig.mode_builder().shards(2).batch_max(1).thread_name(name.clone());
        let consumer = builder.start(listener).unwrap();
        latch.wait_for_arrivals(1);
        rig.wait_for_commit(q(1), 20);
        let (stopped, took) = timed(|| consumer.stop(500 * MS));
        assert!(took < 500 * MS + SLACK, "{took:?}");
        let error = stopped.unwrap_err();
        assert!(error.is_deadline(), "{error}");
        let report = error.report().unwrap();
        let [abandoned] = &report.abandoned[..] else { panic!("{error}") };
        assert_eq!((abandoned.queue, abandoned.offset), (q(0), offset(0)));
        assert_eq!(report.unfinished, 1);
        assert!(error.to_string().contains("the call for it/0 offset 0, key (hidden)"), "{error}");
        assert_eq!(rig.script.committed(q(0)), Some(0));
        assert!(rig.script.look(|state| state.is_closed()));
        if mode == Mode::Concurrent {
            // The pool's threads exit only together.
            eventually("the other threads end", || threads_match(&name, |count| count == 1));
        }
        latch.open();
        eventually("it ends when the listener returns", || threads_match(&name, |count| count == 0));
        assert_eq!(rig.script.committed(q(0)), Some(0), "what comes too late is not committed");
        rig.recorder.verdict_so_far().assert_clean();
    }

    a_factory_that_panics_gives_no_message_up(mode) {
        let rig = rig(mode, 1);
        rig.produce_all(q(0), ["a", "b"]);
        let is_there = Arc::new(AtomicBool::new(false));
        let made = Log::default();
        let factory = listen::per_shard({
            let (is_there, made) = (Arc::clone(&is_there), made.clone());
            move |shard| {
                made.push(shard);
                if !is_there.load(Ordering::Relaxed) {
                    panics("no database");
                }
                Finishes
            }
        });
        // With this policy, one counted attempt would skip a message.
        let policy = FailurePolicy::default().attempts_max(1).then(Exhausted::Skip);
        let consumer = rig.mode_builder().shards(1).failure(policy).start(factory).unwrap();
        made.wait_for_len(2);
        let event = rig.events.wait_for("it", |event| matches!(event, Event::NoListener { .. }));
        let expected = "shard 0: the listener's factory panicked: no database (failure 1, retrying in ";
        assert!(event.to_string().starts_with(expected), "{event}");
        let reasons = problems(&consumer);
        assert!(reasons[0].starts_with("shard 0 has no listener: "), "{reasons:?}");
        is_there.store(true, Ordering::Relaxed);
        rig.wait_for_commit(q(0), 2);
        let metrics = consumer.metrics();
        assert_eq!((metrics.succeeded, metrics.failed, metrics.skipped), (2, 0, 0));
        eventually("all is well", || is_clean(&consumer));
        consumer.stop(10 * SECOND).unwrap();
    }

    a_stop_does_not_wait_for_a_factory_that_panics(mode) {
        let rig = rig(mode, 1);
        rig.produce(q(0), "a");
        let made = Log::default();
        let factory = listen::per_shard({
            let made = made.clone();
            move |shard| -> Finishes {
                made.push(shard);
                panics("no database")
            }
        });
        let consumer = rig.mode_builder().shards(1).start(factory).unwrap();
        made.wait_for_len(2);
        let report = consumer.stop(20 * SECOND).unwrap();
        assert_eq!((report.unfinished, report.took < 10 * SECOND), (1, true), "{report}");
    }

    all_threads_end_with_the_stop(mode) {
        let rig = rig(mode, 2);
        let name = format!("ends-{mode:?}").to_lowercase()[..9].to_owned();
        let builder = rig.mode_builder().shards(3).thread_name(name.clone());
        let consumer = builder.dead_letters(Letters::default()).start(rig.done()).unwrap();
        (0..2).for_each(|index| rig.commit_round(q(index), "K"));
        eventually("three, the source's and the sink's", || threads_match(&name, |count| count >= 5));
        rig.stop(&consumer);
        // The OS lists joined threads a moment longer. The consumer's handle stays usable.
        eventually("all threads end", || threads_match(&name, |count| count == 0));
        assert_eq!(consumer.metrics().succeeded, 2);
    }

    a_listener_stops_its_own_consumer_and_waits_for_nothing(mode) {
        let rig = rig(mode, 1);
        rig.produce(q(0), "K");
        let handle = Arc::<OnceLock<Consumer>>::default();
        let listener = rig.each({
            let handle = Arc::clone(&handle);
            move |_, _| {
                let error = handle.wait().stop(5 * SECOND).expect_err("it cannot wait here");
                assert!(error.is_inside_listener(), "{error}");
                Ok(Outcome::Done)
            }
        });
        handle.set(rig.mode_builder().start(listener).unwrap()).unwrap();
        let (report, took) = timed(|| handle.wait().wait().unwrap());
        assert!(took < 5 * SECOND, "{took:?}: it waited for itself");
        assert_eq!((report.unfinished, rig.script.committed(q(0))), (0, Some(1)));
        assert_eq!(rig.attempts(q(0), 0), 1);
        rig.recorder.verdict().assert_clean();
    }

    a_context_can_ask_for_the_stop(mode) {
        let rig = rig(mode, 1);
        rig.produce(q(0), "K");
        let listener = rig.each(|_, context| {
            context.request_stop();
            Ok(Outcome::Done)
        });
        let consumer = rig.mode_builder().start(listener).unwrap();
        let report = consumer.wait().unwrap();
        assert_eq!((report.unfinished, rig.script.committed(q(0))), (0, Some(1)));
    }

    an_outcome_can_stop_the_consumer_and_its_message_stays_unfinished(mode) {
        let rig = rig(mode, 1);
        rig.produce(q(0), "K");
        let listener = rig.each(|_, _| Ok(Outcome::Stop("enough".into())));
        let consumer = rig.mode_builder().start(listener).unwrap();
        let error = consumer.wait().unwrap_err();
        assert!(error.is_stopped_by_listener(), "{error}");
        assert!(error.to_string().contains("it/0 offset 0: enough"), "{error}");
        assert_eq!(error.report().unwrap().unfinished, 1);
        assert_eq!(rig.script.committed(q(0)), Some(0));
    }

    queues_come_and_go_under_load_and_every_guarantee_is_kept(mode) {
        let rig = rig(mode, 3);
        for index in 0..3 {
            rig.produce_all(q(index), (0..2_000).map(|n| format!("key-{}", n % 23)));
        }
        let builder = rig.mode_builder().shards(3).batch_max(8).channel_capacity(16);
        let consumer = builder.in_flight_max(200).start(rig.done()).unwrap();
        for round in 0..12 {
            let (calls, queue) = (rig.calls.len(), q(round % 3));
            rig.calls.wait_until("progress", |seen| seen.len() > calls || seen.len() >= 6_000);
            rig.script.begin_revoke(queue);
            rig.script.wait_for("the release", |state| state.is_released(queue));
            rig.script.assign(queue);
        }
        (0..3).for_each(|index| rig.wait_for_commit(q(index), 2_000));
        rig.stop(&consumer);
        assert_eq!(rig.recorder.verdict().delivered, 6_000);
        if mode == Mode::QueueLocked {
            // Only concurrent mode may redeliver messages that finished behind a waiting one.
            assert_eq!(rig.calls.len(), 6_000, "a revoke that waits costs no delivery");
        }
    }

    nothing_begins_while_the_consumer_is_paused(mode) {
        let rig = rig(mode, 2);
        let (latch, listener) = stops_at(&rig, 0);
        let consumer = rig.mode_builder().start(listener).unwrap();
        rig.produce(q(0), "K");
        latch.wait_for_arrivals(1);
        consumer.pause();
        rig.produce_all(q(1), ["K", "L"]);
        eventually("they are pulled", || consumer.metrics().admitted == 3);
        latch.open();
        rig.wait_for_commit(q(0), 1);
        assert_eq!(rig.offsets(q(1)), [0; 0], "paused");
        assert_eq!(held(&consumer).state, HoldingState::Waiting);
        consumer.resume();
        rig.wait_for_commit(q(1), 2);
        rig.stop(&consumer);
        assert_eq!(rig.calls.len(), 3);
    }

    a_paused_consumer_stops_and_leaves_what_waits(mode) {
        let rig = rig(mode, 1);
        let consumer = rig.mode_builder().start(rig.done()).unwrap();
        rig.commit_round(q(0), "K");
        consumer.pause();
        rig.produce(q(0), "K");
        eventually("it is pulled", || consumer.metrics().admitted == 2);
        let (report, took) = timed(|| consumer.stop(10 * SECOND).unwrap());
        assert!(took < 5 * SECOND, "{took:?}: it waited for its deadline");
        assert_eq!(report.unfinished + rig.calls.len() as u64, 2);
        let committed = rig.script.committed(q(0));
        assert_eq!(committed, Some(rig.calls.len() as u64));
        assert!(!consumer.health().live);
    }

    a_ticket_finishes_its_message_from_another_thread(mode) {
        let rig = rig(mode, 1);
        let (sender, tickets) = std::sync::mpsc::channel();
        let listener = rig.each(move |message, context| {
            let (ticket, deferred) = context.defer();
            sender.send((message.offset().get(), ticket))?;
            Ok(deferred)
        });
        let consumer = rig.mode_builder().start(listener).unwrap();
        for offset in 0..3 {
            rig.produce(q(0), "K");
            let (got, ticket) = tickets.recv().unwrap();
            assert_eq!(got, offset);
            assert_eq!(held(&consumer).state, HoldingState::Running);
            rig.finish(q(0), offset, ticket);
            rig.wait_for_commit(q(0), offset + 1);
        }
        rig.stop(&consumer);
    }
}
