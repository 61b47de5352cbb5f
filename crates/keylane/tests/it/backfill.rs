//! `stop_at_end` returns `Ok` only when everything is finished, and an error when that cannot happen.

use keylane::source::{EndOffset, SourceEvent};
use keylane::{CircuitBreaker, FailurePolicy};

use crate::support::*;

#[test]
fn an_end_that_a_lookup_reports_before_the_first_fetch_is_not_the_target() {
    let (rig, latch) = (Rig::with_queues(1), Latch::new());
    rig.script.inject(SourceEvent::End { queue: q(0), end: EndOffset::At(position(1)) });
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
        rig.produce_all(q(0), ["first", "second"].repeat(10));
        let builder = rig.builder().stop_at_end(true).stall_after(300 * MS).batch_max(1);
        let builder = builder.circuit_breaker(CircuitBreaker::default().failures(2));
        let failure = FailurePolicy::default().backoff(MS, MS).attempts_max(5);
        let builder = builder.failure(failure).dead_letters(Letters::default());
        let consumer = kind.start(&rig, builder, |_| Step::Fail);
        rig.events.wait_for("the end", |it| matches!(it, keylane::Event::Stopped { .. }));
        let error = consumer.wait().unwrap_err().to_string();
        assert!(error.contains("\"first\"") && error.contains("\"second\""), "{kind:?}: {error}");
    }
}
