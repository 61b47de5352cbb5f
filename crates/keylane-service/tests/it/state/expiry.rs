//! A group returns after the broker has deleted its offsets.

use keylane::QueueId;

use super::{Broker, Pod, until};
use crate::fixture::queue;

/// Returns a broker whose state topic has a stopped member's report with a committed offset.
fn after_a_run() -> Broker {
    let broker = Broker::default();
    let pod = Pod::start(&broker, 0, &["acme"], &[]);
    until("the offset is reported", || {
        let has_offset = |payload: &[u8]| {
            String::from_utf8_lossy(payload).contains(r#""queue":"hooks/0","committed":1"#)
        };
        broker.lock().records.iter().filter_map(|record| record.payload()).any(has_offset)
    });
    pod.member.stop();
    broker.compact();
    broker
}

#[test]
fn a_known_group_without_offsets_is_refused_until_it_has_some() {
    let broker = after_a_run();
    broker.lock().uncommitted = vec![queue(0), queue(1)];
    // A refused member must leave the evidence for the next one.
    for start in ["earliest", "latest"] {
        let pod = Pod::start(&broker, 0, &["acme"], &[("start_from", start)]);
        let consumer = pod.member.0.consumer();
        until("the start ends", || !consumer.health().live || consumer.health().ready);
        let error = consumer.stop(std::time::Duration::from_secs(20)).unwrap_err().to_string();
        let reset = "`keylane reset --group g --topic hooks --new-group --to ";
        assert!(error.contains("hooks/0 at 1") && error.contains(reset), "{error}");
        assert_eq!(pod.calls("acme"), 0);
    }
    broker.lock().uncommitted.clear();
    let pod = Pod::start(&broker, 0, &["acme"], &[]);
    until("the message", || pod.calls("acme") == 1);
}

#[test]
fn a_known_group_gets_a_new_topic_and_an_added_partition() {
    let broker = after_a_run();
    broker.lock().uncommitted = vec![queue(1), QueueId::new("new", 0), QueueId::new("new", 1)];
    let pod = Pod::start(&broker, 1, &["acme"], &[("topic", "hooks,new")]);
    until("the message", || pod.calls("acme") == 1);
}

#[test]
fn a_known_group_may_drop_the_topic_whose_offsets_have_expired() {
    let broker = after_a_run();
    broker.lock().uncommitted = vec![queue(0), queue(1)];
    Pod::ready(&broker, 0, &[("topic", "other")]);
}
