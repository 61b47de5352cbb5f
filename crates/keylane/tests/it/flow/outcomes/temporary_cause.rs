//! Messages that the listener finds malformed for a temporary cause, such as a missing column.

use std::sync::atomic::AtomicU32;

use keylane::Exhausted;

use super::*;
use crate::support::now;

/// A database that lacks a column until it is migrated.
#[derive(Clone, Default)]
struct Database {
    is_migrated: Arc<AtomicBool>,
}

impl Database {
    fn migrate(&self) {
        self.is_migrated.store(true, Ordering::Relaxed);
    }

    fn write(&self) -> Outcome {
        match self.is_migrated.load(Ordering::Relaxed) {
            true => Outcome::Done,
            false => Outcome::Malformed("no such column".into()),
        }
    }

    fn listener(&self) -> impl Fn(&str) -> Outcome + Clone + use<> {
        let database = self.clone();
        move |_| database.write()
    }
}

#[test]
#[ignore = "long: cargo xtask ci --only scenarios"]
fn waiting_messages_succeed_once_the_cause_is_gone() {
    for via in ALL {
        let (topic, database) = (Topic::new(), Database::default());
        topic.send("early", 200);
        let consumer = topic.start(via, |builder| builder, database.listener());
        eventually("every call", || consumer.metrics().flow.over_budget >= 200 - BURST);
        database.migrate();
        topic.send("late", 1);
        topic.await_commit(201);
        let metrics = consumer.metrics();
        assert_eq!((metrics.dead_lettered, metrics.succeeded), (BURST, 201 - BURST), "{via:?}");
        consumer.stop(PATIENCE).unwrap();
    }
}

#[test]
#[ignore = "long: cargo xtask ci --only scenarios"]
fn messages_that_block_every_key_are_called_again() {
    let (topic, database) = (Topic::new(), Database::default());
    topic.send("key", BURST + 5);
    let consumer = topic.start(Via::Each, |builder| builder, database.listener());
    eventually("every call", || consumer.metrics().flow.over_budget >= 5);
    database.migrate();
    topic.await_commit(BURST + 5);
    assert_eq!(consumer.metrics().dead_lettered, BURST);
    consumer.stop(PATIENCE).unwrap();
}

#[test]
fn a_later_decodable_message_gives_up_none_that_is_decodable_too() {
    let (topic, database, checks) = (Topic::new(), Database::default(), Log::default());
    topic.send("early", 200);
    let checked = checks.clone();
    let is_decodable = move |message: &Message| {
        checked.push(message.offset().get());
        true
    };
    let consumer =
        topic.start(Via::Each, |builder| builder.decodable(is_decodable), database.listener());
    checks.wait_for("the check of the newest message", |&offset| offset == 199);
    let_waiting_messages_be_checked();
    assert_eq!(consumer.metrics().dead_lettered, BURST);
    database.migrate();
    topic.send("late", 1);
    topic.await_commit(201);
    assert_eq!(consumer.metrics().dead_lettered, BURST);
    consumer.stop(PATIENCE).unwrap();
}

/// A message waits beyond the burst, and then fails once with an ordinary error.
#[test]
#[ignore = "long: cargo xtask ci --only scenarios"]
fn the_wait_neither_kills_the_key_nor_counts_towards_give_up_after() {
    const GIVE_UP_AFTER: std::time::Duration = SECOND;
    let limits: [fn(ConsumerBuilder) -> ConsumerBuilder; 2] = [
        |builder| {
            builder
                .failure(FailurePolicy::default().backoff(MS, MS).attempts_max(5))
                .dead_key_after(1)
        },
        |builder| {
            let policy = FailurePolicy::default().backoff(MS, MS).give_up_after(GIVE_UP_AFTER);
            builder.failure(policy.then(Exhausted::DeadLetter))
        },
    ];
    for limit in limits {
        let (topic, database) = (Topic::new(), Database::default());
        let failures = Arc::new(AtomicU32::new(0));
        let write = database.listener();
        let outcome = move |key: &str| match write(key) {
            Outcome::Done if key == "waits/0" && failures.fetch_add(1, Ordering::Relaxed) == 0 => {
                Outcome::Retry
            }
            outcome => outcome,
        };
        let consumer = topic.start(Via::Each, limit, outcome);
        topic.send("burst", BURST);
        topic.await_commit(BURST);
        topic.send("waits", 1);
        eventually("its call", || consumer.metrics().flow.over_budget > 0);
        let waits_since = now();
        eventually("the limit", || now() > waits_since + GIVE_UP_AFTER);
        database.migrate();
        topic.send("late", 1);
        eventually("its failure", || consumer.metrics().failed > 0);
        topic.send("later", 1);
        topic.await_commit(BURST + 3);
        assert_eq!(consumer.metrics().dead_lettered, BURST);
        consumer.stop(PATIENCE).unwrap();
    }
}
