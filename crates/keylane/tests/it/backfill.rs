//! `stop_at_end` returns `Ok` only when everything is finished, and an error when that cannot happen.

use keylane::source::{EndOffset, SourceEvent};
use keylane::{CircuitBreaker, Consumer, Event, FailurePolicy, Outcome, listen};
use keylane_testkit::script::Script;

use crate::support::*;

#[test]
fn an_end_that_a_lookup_reports_before_the_first_fetch_is_not_the_target() {
    let (rig, latch) = (Rig::with_queues(1), Latch::new());
    rig.script.inject(SourceEvent::end(q(0), EndOffset::At(position(1))));
    rig.produce_all(q(0), ["early", "late"]);
    let release = latch.clone();
    let consumer = Kind::Each.start(&rig, rig.builder().stop_at_end(true), move |it| {
        if it.offset == 0 || release.is_open() { Step::Done } else { Step::Fail }
    });
    // Well beyond the time that the consumer would take to stop.
    eventually("retries", || rig.attempts(q(0), 1) > 200 || !consumer.health().live);
    latch.open();
    assert_eq!(consumer.wait().unwrap().unfinished, 0);
}

#[test]
fn poison_messages_that_keep_the_breaker_open_end_with_an_error_that_names_them() {
    for kind in Kind::ALL {
        let rig = Rig::with_queues(1);
        rig.produce_all(q(0), ["first", "second"]);
        let builder = rig.builder().stop_at_end(true).stall_after(300 * MS).batch_max(1);
        let builder = builder.circuit_breaker(CircuitBreaker::default().failures(2));
        let failure = FailurePolicy::default().backoff(MS, MS).attempts_max(5);
        let failure = failure.give_up_after(600 * SECOND);
        let builder = builder.failure(failure).dead_letters(Letters::default());
        let consumer = kind.start(&rig, builder, |_| Step::Fail);
        rig.events.wait_for("the end", |it| matches!(it, Event::Stopped { .. }));
        let error = consumer.wait().unwrap_err().to_string();
        assert!(error.contains("such as it/0 offset 0, it/0 offset 1"), "{kind:?}: {error}");
    }
}

#[test]
fn a_backfill_that_is_stopped_early_fails_and_the_next_run_completes_it() {
    let stops: [fn(&Consumer); 3] = [
        |consumer| consumer.stopper().interrupt(),
        |consumer| consumer.stopper().stop(),
        |consumer| drop(consumer.drain(PATIENCE)),
    ];
    for stop in stops {
        let rig = Rig::with_queues(1);
        rig.produce_all(q(0), ["a"; 20]);
        let builder = rig.builder().stop_at_end(true);
        let consumer = Kind::Each
            .start(&rig, builder, |call| if call.offset < 5 { Step::Done } else { Step::Fail });
        rig.wait_for_commit(q(0), 5);
        stop(&consumer);
        let error = consumer.wait().unwrap_err();
        assert!(error.to_string().starts_with("the backfill is incomplete: stopped"), "{error}");
        assert!(error.is_interrupted());
        assert_eq!(error.report().unwrap().finished, 5);

        let next = rig.again();
        let builder = next.builder().stop_at_end(true);
        next.script.assign(q(0));
        assert_eq!(builder.start(next.done()).unwrap().wait().unwrap().finished, 15);
    }
}

#[test]
fn a_signal_after_the_end_does_not_fail_a_backfill() {
    let (rig, latch) = (Rig::with_queues(1), Latch::new());
    rig.produce(q(0), "a");
    let stopping = latch.clone();
    let builder = rig.builder().stop_at_end(true).observer(move |event: &Event| {
        if matches!(event, Event::Stopping { .. }) {
            stopping.pass();
        }
    });
    let consumer = builder.start(rig.done()).unwrap();
    latch.wait_for_arrivals(1);
    consumer.stopper().interrupt();
    latch.open();
    assert_eq!(consumer.wait().unwrap().finished, 1);
}

#[test]
fn a_test_that_never_assigns_a_queue_fails() {
    let script = Script::new();
    script.produce(q(0), "a", "payload");
    let builder = Consumer::builder(script.source()).stop_at_end(true).stall_after(100 * MS);
    let error = builder.start(listen::handler(|_| Outcome::Done)).unwrap().wait().unwrap_err();
    assert!(error.to_string().contains("Script::assign"), "{error}");
}
