//! A source's default order that keeps a queue's messages together, as RocketMQ's does.

use std::sync::Arc;

use keylane::Message;
use keylane::source::{DefaultOrder, Lane};
use keylane_service::{BatchOutcome, Outcome};
use keylane_testkit::wait::until;

use crate::fixture::{Member, Seen, Topic};

/// Orders the keys that start with `q` by their queue.
struct ByPrefix;

impl DefaultOrder for ByPrefix {
    fn version(&self) -> u32 {
        1
    }

    fn lane(&self, message: &Message) -> Lane {
        if matches!(message.key(), Some([b'q', ..])) { Lane::Queue } else { Lane::Key }
    }
}

/// Two messages in the queue's lane, of which the first has this payload, and one with its own lane.
fn topic(first: &str) -> Topic {
    let topic = Topic::new();
    topic.script.set_default_order(ByPrefix);
    for (key, payload) in [("q0", first), ("q1", r#"{"id": 1}"#), ("own", r#"{"id": 2}"#)] {
        topic.send(key, payload);
    }
    topic
}

#[test]
fn a_programs_own_source_keeps_its_order_unless_a_field_is_the_key() {
    for (key_field, keeps_order) in [(&[][..], true), (&[("key_field", "id")], false)] {
        let topic = topic(r#"{"id": 0}"#);
        let seen = Seen::default();
        let settings =
            [("shards", "1"), ("commit_interval", "5ms"), ("failure.backoff.first", "300ms")];
        let service = topic.service(&[&settings, key_field].concat());
        let member = Member::start(service.run_blocking(Arc::clone(&seen), |_, call| {
            let offset = call.message().offset().get();
            if offset == 0 && call.attempt() == 1 {
                return Outcome::Retry;
            }
            call.lock().push(offset);
            Outcome::Done
        }));
        topic.await_commit(3);
        let position = |offset| seen.lock().iter().position(|seen| *seen == offset);
        assert_eq!(position(0) < position(1), keeps_order, "{:?}", seen.lock());
        member.stop();
    }
}

#[test]
fn a_batch_withholds_the_queues_messages_behind_a_malformed_one() {
    let topic = topic("{");
    let seen = Seen::default();
    let service = topic.without_sink(&[("shards", "1"), ("batch_max", "3"), ("linger", "200ms")]);
    let service = service.json::<serde_json::Value>();
    let member = Member::start(service.run_blocking_batches(Arc::clone(&seen), |_, batch| {
        batch.lock().extend(batch.calls().iter().map(|call| call.message().offset().get()));
        BatchOutcome::Done
    }));
    until("the other key", || member.metrics().succeeded > 0);
    assert_eq!(*seen.lock(), [2]);
    member.stop();
}
