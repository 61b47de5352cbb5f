//! Backlogs of messages that are invalid, or that only look invalid during a temporary fault.

use super::*;
use crate::support::now;

const KEYS: u64 = 25;

fn at(queue: u32, nth: u64, key: String, timestamp: i64) -> Message {
    Message::new(q(queue), offset(nth)).with_key(key).with_payload("x").with_timestamp_ms(timestamp)
}

/// Appends old messages of [`KEYS`] keys to queue 0.
fn send_backlog(topic: &Topic, prefix: &str, offsets: std::ops::Range<u64>) {
    let message = |nth| at(0, nth, format!("{prefix}/{}", nth % KEYS), 1_000);
    topic.script.append(q(0), offsets.map(message));
}

/// Appends a message to queue 1 that is newer than the backlog, and waits for its commit.
fn send_live(topic: &Topic) {
    let nth = topic.script.look(|state| state.end(q(1))).get();
    topic.script.append(q(1), [at(1, nth, "live".to_owned(), 2_000)]);
    eventually("the live message", || topic.script.committed(q(1)) == Some(nth + 1));
}

/// Returns a listener for which invalid keys are malformed, and all keys while the flag is set.
fn with_fault() -> (Arc<AtomicBool>, impl Fn(&str) -> Outcome + Clone) {
    let flag = Arc::new(AtomicBool::new(false));
    let is_broken = Arc::clone(&flag);
    let listener = move |key: &str| match is_broken.load(Ordering::Relaxed) {
        true => Outcome::Malformed("no such column".into()),
        false => decode(key),
    };
    (flag, listener)
}

/// Waits until a backlog has stalled or is gone, and returns the number of dead letters.
fn dead_letters_of_backlog(consumer: &Consumer, all: u64) -> u64 {
    eventually("the backlog", || {
        let blocked = consumer.blocked_keys(None, 100).len() as u64;
        blocked >= KEYS || consumer.metrics().dead_lettered == all
    });
    let_waiting_messages_be_checked();
    consumer.metrics().dead_lettered
}

#[test]
fn a_success_before_a_fault_does_not_lift_the_budget_of_a_lagging_queue() {
    for via in ALL {
        let (topic, (is_broken, listener)) = (Topic::new(), with_fault());
        topic.script.assign(q(1));
        let consumer = topic.start(via, |builder| builder, listener);
        send_live(&topic);
        is_broken.store(true, Ordering::Relaxed);
        send_backlog(&topic, "old", 0..1_000);
        assert_eq!(dead_letters_of_backlog(&consumer, 1_000), BURST, "{via:?}");
        is_broken.store(false, Ordering::Relaxed);
        for _ in 0..11 {
            send_live(&topic);
        }
        topic.await_commit(1_000);
        assert_eq!(consumer.metrics().dead_lettered, BURST, "{via:?}");
        consumer.stop(PATIENCE).unwrap();
    }
}

#[test]
fn a_higher_share_admits_frequent_malformed_messages() {
    for via in ALL {
        let topic = Topic::new();
        let message = |nth: u64| {
            let prefix = if nth.is_multiple_of(3) { "bad" } else { "good" };
            at(0, nth, format!("{prefix}/{}", nth % 200), 1_000)
        };
        topic.script.append(q(0), (0..6_000).map(message));
        let consumer = topic.start(
            via,
            |builder| builder.dead_letter_budget(DeadLetterBudget::default().share(1.0)),
            decode,
        );
        eventually("the backlog, beside live traffic", || {
            topic.send("live", 1);
            topic.script.committed(q(0)) >= Some(6_000)
        });
        assert_eq!(consumer.metrics().dead_lettered, 2_000, "{via:?}");
        consumer.stop(PATIENCE).unwrap();
    }
}

/// The key "first" fails before an outage and after it, for much less than `give_up_after`.
#[test]
fn an_outage_does_not_count_towards_give_up_after() {
    const GIVE_UP_AFTER: std::time::Duration = std::time::Duration::from_secs(3);
    let topic = Topic::new();
    let failing = Arc::new(parking_lot::Mutex::new("first"));
    let (prefix, calls) = (Arc::clone(&failing), Log::default());
    let called = calls.clone();
    let listener = move |key: &str| {
        if key.starts_with("first") {
            called.push(());
        }
        if key.starts_with(*prefix.lock()) { Outcome::Retry } else { Outcome::Done }
    };
    let policy = FailurePolicy::default().backoff(MS, 20 * MS).give_up_after(GIVE_UP_AFTER);
    // Without this limit, an outage of that length would cost one message.
    let breaker = CircuitBreaker::default().open_time_max(100 * GIVE_UP_AFTER);
    let options = |builder: ConsumerBuilder| builder.failure(policy).circuit_breaker(breaker);
    let consumer = topic.start(Via::Each, options, listener);
    topic.send("first", 1);
    calls.wait_for_len(2);
    topic.send("early", 1);
    eventually("a success", || consumer.metrics().succeeded == 1);
    calls.wait_for_len(calls.len() + 2);
    *failing.lock() = "";
    topic.send("during", 10);
    eventually("the outage", || consumer.metrics().flow.breaker == BreakerState::Open);
    let began = now();
    eventually("the limit", || now() > began + GIVE_UP_AFTER);
    *failing.lock() = "first";
    eventually("the recovery", || consumer.metrics().succeeded == 11);
    let before = calls.len();
    eventually("further failures", || {
        calls.len() >= before + 2 || consumer.metrics().dead_lettered > 0
    });
    *failing.lock() = "none";
    topic.await_commit(12);
    assert_eq!(consumer.metrics().dead_lettered, 0);
    consumer.stop(PATIENCE).unwrap();
}
