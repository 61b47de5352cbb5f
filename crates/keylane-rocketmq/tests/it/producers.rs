//! Tests the properties that the official clients write for an ordered send, as
//! `docs/guide/rocketmq.md` lists them.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use keylane::{Consumer, Outcome, listen};
use keylane_rocketmq::{KeyFrom, RocketMqSource};

use crate::broker::{Cluster, Put};
use crate::engine::{STOP, until};
use crate::member::{Member, cluster, config, queue};

/// The client, the property in which it stores the ordered entity, and whether it sends `KEYS`
/// here.
const PRODUCERS: [(&str, Option<&str>, bool); 6] = [
    ("Java's or C++'s queue selector", None, true),
    ("Spring's syncSendOrderly", None, false),
    ("Go's WithShardingKey", Some("SHARDING_KEY"), true),
    ("C's SendMessageOrderlyByShardingKey", Some("__SHARDINGKEY"), true),
    ("Python's send_orderly_with_sharding_key", Some("__SHARDINGKEY"), false),
    ("version 5's message group", Some("__SHARDINGKEY"), true),
];
const QUEUES: usize = 4;
const ORDERS: usize = 12;

/// Produces three events for each order. `KEYS` is the event's id.
fn produce(property: Option<&str>, has_keys: bool) -> Cluster {
    let cluster = cluster(QUEUES);
    for (order, step) in (0..ORDERS).flat_map(|order| (0..3).map(move |step| (order, step))) {
        let event = format!("{order}/{step}");
        let put = Put::new(event.clone());
        let put = if has_keys { put.with("KEYS", &event) } else { put };
        let put = property.into_iter().fold(put, |put, name| put.with(name, &order.to_string()));
        cluster.put("a", "t", order % QUEUES, put);
    }
    cluster
}

#[test]
fn the_default_key_is_the_entity_if_the_client_stores_it() {
    for (client, property, has_keys) in PRODUCERS {
        let cluster = produce(property, has_keys);
        let fetch = Member::reading(config(&cluster), &[queue("a", 1)]).fetch();
        let expected = property.map(|_| "1").or(has_keys.then_some("1/0"));
        assert_eq!(fetch.messages[0].key(), expected.map(str::as_bytes), "{client}");
    }
}

/// No message finishes, so the listener sees exactly those that may run concurrently.
#[test]
fn the_first_step_of_each_order_or_else_of_each_queue_runs_first() {
    let rules = [KeyFrom::default(), KeyFrom::ShardingKeyOrQueue];
    let cases = rules.iter().flat_map(|rule| PRODUCERS.map(|producer| (rule, producer)));
    for (rule, (client, property, has_keys)) in cases {
        let cluster = produce(property, has_keys);
        let source = RocketMqSource::new(config(&cluster).key(rule.clone()));
        for index in 0..QUEUES {
            cluster.put("a", "t", index, Put::new("end").with("__SHARDINGKEY", "end"));
        }
        let calls = Arc::new(Mutex::new(Vec::new()));
        let seen = Arc::clone(&calls);
        let listener = listen::each(move |message, _| {
            seen.lock().unwrap().push(str::from_utf8(message.payload().unwrap())?.to_owned());
            Ok(Outcome::RetryAfter(Duration::from_secs(3_600)))
        });
        let consumer = Consumer::builder(source.unwrap()).shards(1).start(listener).unwrap();
        // By default, the last messages wait behind those that have no sharding key.
        let passing = if property.is_none() && *rule == KeyFrom::ShardingKey { 0 } else { QUEUES };
        until("each queue is read", || {
            let ends = calls.lock().unwrap().iter().filter(|it| *it == "end").count();
            let blocked = consumer.blocked_keys(None, 99);
            let held: u64 = blocked.iter().map(|key| key.waiting + 1).sum();
            let is_read = ends == passing && held >= 3 * ORDERS as u64;
            if is_read { Ok(()) } else { Err(format!("{ends} ends, {held} held")) }
        });
        consumer.stop(STOP).unwrap();
        let mut calls = calls.lock().unwrap().clone();
        calls.retain(|it| it != "end");
        calls.sort_by_key(|it| (it.len(), it.clone()));
        let lanes = if property.is_some() { ORDERS } else { QUEUES };
        assert_eq!(calls, Vec::from_iter((0..lanes).map(|order| format!("{order}/0"))), "{client}");
    }
}

#[test]
fn each_queue_without_keys_gets_a_thread() {
    let cluster = produce(None, false);
    let source = RocketMqSource::new(config(&cluster));
    let started = Arc::new(Mutex::new(std::collections::HashSet::new()));
    let seen = Arc::clone(&started);
    let until_all = move || {
        until("each queue has a running call", || match started.lock().unwrap().len() {
            QUEUES => Ok(()),
            count => Err(count.to_string()),
        });
    };
    let wait = until_all.clone();
    let listener = listen::each(move |message, _| {
        seen.lock().unwrap().insert(message.queue());
        wait();
        Ok(Outcome::Done)
    });
    let consumer = Consumer::builder(source.unwrap()).shards(QUEUES).start(listener).unwrap();
    until_all();
    assert!(consumer.stop(STOP).unwrap().all_committed());
}

#[test]
fn newest_per_key_keeps_each_order_of_a_customer() {
    let cluster = cluster(1);
    for (order, state) in (0..200).flat_map(|order| [(order, "old"), (order, "new")]) {
        let put = Put::new(state).with("KEYS", &order.to_string());
        cluster.put("a", "t", 0, put.with("__SHARDINGKEY", &(order % 10).to_string()));
    }
    let (sender, states) = std::sync::mpsc::channel();
    let listener =
        listen::each(move |message, _| Ok(sender.send(message.clone()).map(|()| Outcome::Done)?));
    let builder = Consumer::builder(RocketMqSource::new(config(&cluster)).unwrap());
    let consumer = builder.newest_per_key(|_| true).start(listener).unwrap();
    until("all are committed", || match cluster.committed("a", "g", "t", 0) {
        Some(400) => Ok(()),
        other => Err(format!("{other:?}")),
    });
    consumer.stop(STOP).unwrap();
    assert_eq!(states.try_iter().filter(|it| it.payload() == Some(b"new")).count(), 200);
    assert!(consumer.metrics().superseded > 0);
}
