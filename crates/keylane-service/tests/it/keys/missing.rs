//! Messages that lack a configured field or header, as after a producer has renamed it.

use std::sync::Arc;
use std::time::Duration;

use keylane_service::Outcome;
use keylane_testkit::wait::until;

use super::{consume, with_tombstones};
use crate::fixture::{Member, Seen, Topic, queue};

/// Sends an order's first state with the field and header `order`, and its second with `order_id`.
/// The third message is a tombstone without the header.
fn renamed_key() -> Topic {
    let topic = Topic::new();
    for name in ["order", "order_id"] {
        let headers = [(name, Some("7"))].into_iter().collect();
        let payload = format!(r#"{{"{name}": 7}}"#);
        topic
            .script
            .produce_with(queue(0), |message| message.with_headers(headers).with_payload(payload));
    }
    topic.script.produce_with(queue(0), |message| message);
    topic
}

#[test]
fn a_message_without_its_key_runs_after_the_earlier_messages() {
    for selector in ["key_field", "key_header"] {
        let topic = renamed_key();
        let seen = Seen::default();
        let settings =
            [(selector, "order"), ("commit_interval", "5ms"), ("failure.backoff.first", "100ms")];
        let service = with_tombstones(topic.service(&settings));
        let member = Member::start(service.run(Arc::clone(&seen), async |(), call| {
            let offset = call.message().offset().get();
            if offset == 0 && call.attempt() == 1 {
                return Outcome::Retry;
            }
            call.lock().push(offset);
            Outcome::Done
        }));
        topic.await_commit(3);
        assert_eq!(*seen.lock(), [0, 1, 2], "{selector}");
        assert_eq!(member.problems("key_missing").len(), 1);
        member.stop();
    }
}

#[test]
fn an_expected_or_malformed_message_without_a_key_does_not_wait_for_a_stuck_key() {
    for (second, more, finished) in [("{}", &[("no_key", "one_lane")][..], 2), ("{", &[], 1)] {
        let topic = Topic::new();
        for payload in [r#"{"order": 7}"#, second, r#"{"order": 8}"#] {
            topic.send("k", payload);
        }
        let service = topic.service(&[&[("key_field", "order")], more].concat());
        let member = Member::start(service.run((), async |_, call| match call.key() {
            Some(b"7") => Outcome::TryLater(Duration::from_secs(3_600)),
            _ => Outcome::Done,
        }));
        until("the other messages", || member.metrics().succeeded == finished);
        member.stop();
    }
}

#[test]
fn a_selector_that_recent_messages_lack_is_a_problem_unless_it_was_always_rare() {
    let barrier = [("barrier.field", "op"), ("barrier.values", "t")];
    for selector in [&barrier[..], &[("origin_id_from", "field:op")]] {
        for (having, problems) in [(30, 1), (5, 0)] {
            let topic = Topic::new();
            for n in 0..140 {
                let has_field = (30 - having..30).contains(&n);
                topic.send("k", if has_field { r#"{"op": "u"}"# } else { r#"{"action": "u"}"# });
            }
            let member = consume(&topic, selector, 140);
            assert_eq!(member.problems("selector").len(), problems, "{selector:?} {having}");
            member.stop();
        }
    }
}
