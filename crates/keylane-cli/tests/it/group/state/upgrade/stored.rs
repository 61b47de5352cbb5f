//! Reads what the group has stored at its broker.

use std::time::Duration;

use keylane_kafka::{ClientProperties, KafkaTopics};
use keylane_rocketmq::{Client, RocketMqTopics};
use keylane_source::{QueueId, TopicClient};
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::{ClientConfig, TopicPartitionList};
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::{Cluster, Event, until};
use crate::scenario::read_all;

/// Returns the metadata of each queue's last commit.
pub(super) fn metadata(cluster: &Cluster) -> Vec<String> {
    if cluster.is_kafka {
        return of_offsets(cluster);
    }
    let text = |record: &Value| {
        let list = record.get("by_key").unwrap_or(record);
        list["metadata"].as_str().unwrap_or_default().to_owned()
    };
    queue_records(cluster).iter().map(text).collect()
}

fn of_offsets(cluster: &Cluster) -> Vec<String> {
    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", &cluster.servers).set("group.id", &cluster.topic);
    let (client, mut all) = (config.create::<BaseConsumer>().unwrap(), TopicPartitionList::new());
    for queue in &cluster.queues {
        all.add_partition(queue.topic(), queue.index().try_into().unwrap());
    }
    let committed = until("the offsets are read", || {
        client.committed_offsets(all.clone(), Duration::from_secs(10)).ok()
    });
    committed.elements().iter().map(|it| it.metadata().to_owned()).collect()
}

/// Returns the last state topic record of each RocketMQ queue.
fn queue_records(cluster: &Cluster) -> Vec<Value> {
    let mut client = RocketMqTopics::new(Client::new([&cluster.servers]).unwrap());
    let records: Vec<Value> = payloads(&mut client, &format!("{}-state", cluster.topic));
    let of_queue = |queue: &QueueId| {
        let is_it = |it: &&Value| it["kind"] == "queue" && it["body"]["queue"] == queue.to_string();
        Some(records.iter().rfind(is_it)?["body"].clone())
    };
    cluster.queues.iter().map(|queue| of_queue(queue).unwrap_or_default()).collect()
}

/// Returns the replies of committed transactions.
pub(super) fn replies(cluster: &Cluster, topic: &str) -> Vec<Event> {
    payloads(&mut KafkaTopics::new(&cluster.servers, &ClientProperties::default()).unwrap(), topic)
}

fn payloads<T: DeserializeOwned>(client: &mut dyn TopicClient, topic: &str) -> Vec<T> {
    let messages = read_all(client, topic).into_iter();
    messages.map(|it| serde_json::from_slice(it.payload().unwrap()).unwrap()).collect()
}
