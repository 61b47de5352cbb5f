//! Avro from the brokers in `KEYLANE_KAFKA` and `KEYLANE_ROCKETMQ`, with a kill during an outage of
//! the registry. The takeover after the kill takes up to a minute.

use std::collections::BTreeMap;
use std::fs::File;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use keylane_rocketmq::{Client, RocketMqTopics};
use keylane_source::{Message, Offset, QueueId, TopicClient};
use serde_json::{Value, json};

use super::endpoint::response;
use super::{Endpoint, spawn, status, wait_until};
use crate::Shell;
use crate::brokers::{broker, kafka_topic};
use crate::scenario::read_all;

const KEYS: u8 = 50;
const ROUNDS: u8 = 6;
/// The one round that has schema 2. The rounds after it must wait, although their schema is cached.
const NEW_ROUND: u8 = 3;

/// Serves one schema for every id, except for id 2 while `is_down` is set.
fn registry(is_down: Arc<AtomicBool>) -> Endpoint {
    let fields = ["key", "round"].map(|name| json!({"name": name, "type": "int"}));
    let schema = json!({"type": "record", "name": "Event", "fields": fields}).to_string();
    Endpoint::start(move |request| {
        if request.line.contains("/ids/2") && is_down.load(Ordering::SeqCst) {
            return status(503);
        }
        response(200, "", &json!({ "schema": schema }).to_string())
    })
}

fn message(queue: QueueId, key: u8, round: u8) -> Message {
    let id = if round == NEW_ROUND { 2 } else { 1 };
    // Avro stores a number below 64 as one byte of twice its value.
    Message::new(queue, Offset::ZERO).with_payload(vec![0, 0, 0, 0, id, key * 2, round * 2])
}

/// Returns the rounds of each key, in the order of their first delivery.
fn rounds(endpoint: &Endpoint) -> BTreeMap<u64, Vec<u64>> {
    let mut all = BTreeMap::<_, Vec<_>>::new();
    for request in endpoint.requests() {
        let event: Value = serde_json::from_slice(&request.body).unwrap();
        let [key, round] = ["key", "round"].map(|field| event[field].as_u64().unwrap());
        assert_eq!(request.header("keylane-tenant"), key.to_string());
        let own = all.entry(key).or_default();
        if !own.contains(&round) {
            own.push(round);
        }
    }
    all
}

fn kill_during_an_outage(client: &mut dyn TopicClient, source: &str, topic: &str, dead: &str) {
    let queues = client.queues(topic).unwrap();
    for round in 0..ROUNDS {
        let queue = |key| queues[usize::from(key) % queues.len()].0;
        let messages: Vec<_> = (0..KEYS).map(|key| message(queue(key), key, round)).collect();
        client.publish(topic, &messages).unwrap();
    }
    let is_down = Arc::new(AtomicBool::new(true));
    let (registry, endpoint) = (registry(Arc::clone(&is_down)), Endpoint::start(|_| status(200)));
    let (shell, registry) = (Shell::new(), registry.url.trim_end_matches("/hook"));
    let command = format!(
        "forward --admin false --probes false {source} --topic {topic} --group {topic} \
         --dead-letter-topic {dead} --schema-registry {registry} --key-field key \
         --tenant-field key --to {}",
        endpoint.url
    );
    let start =
        || spawn(shell.command(&command).stderr(File::create(shell.path("output")).unwrap()));
    let first = |count: u8| -> BTreeMap<_, Vec<_>> {
        (0..KEYS.into()).map(|key| (key, (0..count.into()).collect())).collect()
    };

    let killed = start();
    wait_until("the first schema", || endpoint.requests().len() >= usize::from(KEYS * NEW_ROUND));
    wait_until("the outage", || shell.output().contains("HTTP 503"));
    drop(killed);
    assert_eq!(rounds(&endpoint), first(NEW_ROUND));

    let _restarted = start();
    wait_until("the outage after the restart", || shell.output().contains("HTTP 503"));
    assert_eq!(rounds(&endpoint), first(NEW_ROUND));
    is_down.store(false, Ordering::SeqCst);
    wait_until("all rounds", || {
        rounds(&endpoint).values().all(|it| it.len() == usize::from(ROUNDS))
    });
    assert_eq!(rounds(&endpoint), first(ROUNDS));
    assert!(read_all(client, dead).is_empty());
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn kafka_keeps_the_order_and_loses_nothing() {
    let (servers, topic) = broker("KEYLANE_KAFKA");
    let (source, dead) = (format!("--kafka {servers}"), format!("{topic}-dead"));
    drop(kafka_topic(&servers, &dead));
    kill_during_an_outage(&mut kafka_topic(&servers, &topic), &source, &topic, &dead);
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn rocketmq_keeps_the_order_and_loses_nothing() {
    let (servers, topic) = broker("KEYLANE_ROCKETMQ");
    let (client, dead) = (Client::new([&servers]).unwrap(), format!("{topic}-dead"));
    client.create_topic(&topic, 2).unwrap();
    client.create_topic(&dead, 1).unwrap();
    let source = format!("--rocketmq {servers}");
    kill_during_an_outage(&mut RocketMqTopics::new(client), &source, &topic, &dead);
}
