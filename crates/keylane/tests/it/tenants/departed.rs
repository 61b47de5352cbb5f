//! Permanently failing messages fill the span, so no other call shows whether the service works.

use keylane_harness::memory::MemoryTopic;
use keylane_testkit::dead_letters::MemoryDeadLetters;

use super::*;

/// The default `span_max`.
const SPAN: u64 = 100_000;
/// The number of messages at the start of the topic that belong to departed tenants, two each.
const DEPARTED: u64 = 20;

/// An outage begins when the span is full. After it, only the first messages keep failing.
fn recovers_by_itself(tenants: Option<Tenants>, failure: fn() -> Outcome) {
    let topic = MemoryTopic::generate("departed", 1, SPAN + 2_000, |queue, offset| {
        let at = offset.get();
        let tenant = if at < DEPARTED { at / 2 } else { DEPARTED + at % 50 };
        Message::new(queue, offset).with_key(format!("{tenant}/{}", at % 1_000))
    });
    let (sink, is_full, is_up) = (MemoryDeadLetters::new(), Latch::new(), Latch::new());
    let phases = (is_full.clone(), is_up.clone());
    let listener = listen::each(move |message, _| {
        Ok(match message.offset().get() {
            ..DEPARTED if !phases.0.is_open() => Outcome::TryLater(100 * MS),
            ..DEPARTED => failure(),
            SPAN.. if !phases.1.is_open() => failure(),
            _ => Outcome::Done,
        })
    });
    let policy = FailurePolicy::default().backoff(MS, 10 * MS).give_up_after(300 * MS);
    let mut builder = Consumer::builder(topic.source()).failure(policy).dead_letters(sink.clone());
    if let Some(tenants) = tenants {
        builder = builder.tenants(tenants);
    }
    let breaker = CircuitBreaker::default().failures(3).probe_interval(10 * MS);
    // Without this limit, an outage that outlasts `give_up_after` would cost one message.
    let breaker = breaker.open_time_max(3_600 * SECOND);
    let builder = builder.shards(2).circuit_breaker(breaker).commit_interval(10 * MS);
    let builder = builder.dead_letter_budget(keylane::DeadLetterBudget::default().burst(100));
    let consumer = builder.start(listener).unwrap();
    // Wait in steps, so that the time limit applies to progress and not to throughput.
    for step in (0..SPAN).step_by(10_000) {
        eventually("progress", || consumer.metrics().succeeded >= step);
    }
    eventually("a full span", || consumer.metrics().succeeded == SPAN - DEPARTED);
    is_full.open();
    // Seven canaries take twice as long as `give_up_after`.
    eventually("seven canaries", || consumer.metrics().admitted >= SPAN + 7);
    assert_eq!(sink.letters().len(), 0, "an outage dead-letters nothing");
    is_up.open();
    eventually("the end", || topic.is_committed());
    let mut dead: Vec<_> = sink.letters().iter().map(|it| it.message.offset().get()).collect();
    dead.sort_unstable();
    assert_eq!(dead, Vec::from_iter(0..DEPARTED));
    consumer.stop(PATIENCE).unwrap();
}

#[test]
fn tenants_that_have_left_are_given_up_behind_a_full_span_but_not_in_an_outage() {
    recovers_by_itself(Some(by_prefix()), || Outcome::Retry);
}

#[test]
fn so_are_keys_for_which_the_service_is_unavailable() {
    recovers_by_itself(None, || Outcome::unavailable("gone", None));
}
