//! `Consumer::lift_dead_letter_budget`, which frees keys that invalid messages block.

use keylane::ControlError;

use super::*;

type Refusal = fn(String) -> Outcome;

/// Starts a consumer on `invalid` messages that are spread over `keys` keys. With no keys, the
/// messages have none. Two valid messages per key follow.
fn blocked(keys: u64, invalid: u64, refuse: Refusal) -> (Topic, Consumer, u64) {
    let topic = Topic::new();
    let all = invalid + 2 * keys.max(1);
    append(&topic, keys, 0..invalid, "invalid");
    append(&topic, keys, invalid..all, "valid");
    let listener = listen::each(move |message, _| match message.payload() {
        Some(b"valid") => Ok(Outcome::Done),
        _ => Ok(refuse("no such account".into())),
    });
    // With this backoff, only the command can cause another call of a rejected message.
    let builder =
        topic.builder(Mode::KeySharded).failure(FailurePolicy::default().backoff(HOUR, HOUR));
    let builder = builder.circuit_breaker(CircuitBreaker::default());
    let builder = builder.dead_letter_budget(DeadLetterBudget::default());
    (topic, builder.dead_letters(Letters::default()).start(listener).unwrap(), all)
}

fn append(topic: &Topic, keys: u64, offsets: std::ops::Range<u64>, payload: &'static str) {
    let message = |at: u64| {
        let message = Message::new(q(0), offset(at)).with_payload(payload);
        match at.checked_rem(keys) {
            Some(key) => message.with_key(key.to_string()),
            None => message,
        }
    };
    topic.script.append(q(0), offsets.map(message));
}

#[test]
fn one_command_frees_keys_that_invalid_messages_block() {
    let refusals: [Refusal; 2] = [Outcome::Malformed, Outcome::Reject];
    for refuse in refusals {
        for (keys, invalid) in [(0, BURST + 1), (10, 300)] {
            let (topic, consumer, all) = blocked(keys, invalid, refuse);
            let what = problem(&consumer, ProblemKind::DeadLetterBudget);
            assert!(what.contains("`keylane lift-budget`"), "{what}");
            assert!(what.contains("`keylane lift-budget`") && what.contains("no such"), "{what}");
            let_waiting_messages_be_checked();
            let metrics = consumer.metrics();
            assert_eq!((metrics.dead_lettered, metrics.succeeded), (BURST, 0), "{keys} keys");
            let waiting = consumer.lift_dead_letter_budget().unwrap() as u64;
            assert!((1..=keys.max(1)).contains(&waiting), "{waiting} of {keys} keys");
            topic.await_commit(all);
            let metrics = consumer.metrics();
            assert_eq!((metrics.dead_lettered, metrics.succeeded), (invalid, all - invalid));
            consumer.stop(PATIENCE).unwrap();
        }
    }
}

#[test]
fn the_budget_still_protects_later_messages() {
    let refusals: [Refusal; 2] = [Outcome::Malformed, Outcome::Reject];
    for refuse in refusals {
        let (topic, consumer, all) = blocked(0, 50, refuse);
        problem(&consumer, ProblemKind::DeadLetterBudget);
        consumer.lift_dead_letter_budget().unwrap();
        topic.await_commit(all);
        append(&topic, 0, all..all + 50, "invalid");
        problem(&consumer, ProblemKind::DeadLetterBudget);
        assert!(consumer.metrics().dead_lettered <= 50 + BURST);
        consumer.stop(PATIENCE).unwrap();
        assert!(matches!(consumer.lift_dead_letter_budget(), Err(ControlError::Stopping)));
    }
}

#[test]
fn it_also_frees_messages_that_are_out_of_retries() {
    let topic = Topic::new();
    topic.send("poison", 10);
    let policy = FailurePolicy::default().backoff(HOUR, HOUR).attempts_max(1);
    let budget = DeadLetterBudget::default().burst(2).interval(HOUR);
    let builder = topic
        .builder(Mode::KeySharded)
        .failure(policy)
        .dead_letter_budget(budget)
        .circuit_breaker(None);
    let listener = listen::each(|_, _| Ok(Outcome::Retry));
    let consumer = builder.dead_letters(Letters::default()).start(listener).unwrap();
    eventually("the waiting keys", || consumer.metrics().flow.over_budget == 8);
    assert_eq!(consumer.lift_dead_letter_budget().unwrap(), 8);
    topic.await_commit(10);
    assert_eq!(consumer.metrics().delivered, 18, "each is called again first");
    consumer.stop(PATIENCE).unwrap();
}
