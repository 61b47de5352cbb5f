//! Kafka consumers in the test's own process, for faults that need a look inside the consumer or a
//! listener of their own.

mod racks;
mod rebootstrap;
mod recovery;
mod rejoin;
mod sending;
mod traffic;

use std::fmt::Debug;
use std::time::Duration;

use keylane_kafka::KafkaSourceBuilder;
use keylane_lab::brokers::{self, Batch, Record, Writer};
use keylane_lab::links::{Link, Relay};
use keylane_lab::protocol::{Protocol, Seating};
use keylane_source::QueueId;
use xtask::brokers::Broker;

use crate::programs::Assignment;

#[track_caller]
fn retry<T, E: Debug>(what: &str, run: impl FnMut() -> Result<T, E>) -> T {
    brokers::retry(what, run).unwrap()
}

/// Starts a relay for a topic and a group of this name.
fn relay(servers: &str, name: &str) -> Relay {
    let (servers, link) = (Vec::from_iter(servers.split(',')), Link::unlimited(Duration::ZERO));
    Relay::for_group(Broker::Kafka, &servers, &link, (name, name)).unwrap()
}

fn partitions(topic: &str, count: u32) -> Vec<QueueId> {
    (0..count).map(|index| QueueId::new(topic, index)).collect()
}

/// Appends this many messages with distinct keys to each partition. The producer is new, so the
/// topic may have been recreated.
fn produce(servers: &str, queues: &[QueueId], count: u64, payload: &str) {
    let batch = |queue: &QueueId| {
        let payload = Some(payload.to_owned().into());
        let record = |n| Record {
            key: Some(format!("{queue}-{n}")),
            payload: payload.clone(),
            timestamp_ms: None,
        };
        Batch { queue: *queue, offset: 0, records: (0..count).map(record).collect() }
    };
    Writer::new(servers).unwrap().send(&Vec::from_iter(queues.iter().map(batch))).unwrap();
}

/// Selects the protocol, and sessions of this many seconds. A static member is `instance-7`.
fn configure(
    mut source: KafkaSourceBuilder,
    assignment: Assignment,
    session: u64,
) -> KafkaSourceBuilder {
    let (name, value) = assignment.protocol().property();
    source = source.set(name, value);
    for (name, value) in assignment.timeouts(session) {
        source = source.set(name, value);
    }
    if assignment.seating() == Seating::Static {
        source = source.set("group.instance.id", "instance-7");
    }
    match assignment.protocol() {
        Protocol::Kip848 => source.broker_session_timeout(Duration::from_secs(session)),
        _ => source,
    }
}
