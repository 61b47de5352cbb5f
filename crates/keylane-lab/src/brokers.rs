//! A temporary cluster of either broker, which the scenarios of a run share.
//!
//! One broker is *troubled*: outages and cuts affect it. It is the one that the groups depend on
//! most, which is Kafka's coordinator, or the RocketMQ broker with the state topics.

mod kafka;
mod rocketmq;
mod topics;

use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use keylane_lab_member::{Program, now_us};
use keylane_source::{QueueId, SourceError, TopicClient};
use xtask::brokers::Broker;
use xtask::outcome::{Ended, Failure};

pub(crate) use topics::Topics;

/// How many servers a cluster has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Size {
    OneBroker,
    /// Three Kafka nodes, or two RocketMQ masters and a proxy.
    SeveralBrokers,
}

/// How a client reaches the brokers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Route {
    Direct,
    /// Through RocketMQ's proxy.
    Proxy,
}

/// Which RocketMQ brokers have a topic's queues. Kafka always spreads its partitions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Placement {
    FirstBroker,
    AllBrokers,
}

/// A message to send. On RocketMQ, its key is both its sharding key and its `KEYS`.
#[derive(Debug, Clone)]
pub(crate) struct Record {
    pub(crate) key: Option<String>,
    /// `None` for a tombstone, which only Kafka has.
    pub(crate) payload: Option<Bytes>,
}

pub(crate) trait Brokers: Send + Sync {
    fn kind(&self) -> Broker;

    /// Every server that a client on this route connects to. A RocketMQ client starts with the
    /// first.
    fn servers(&self, route: Route) -> Vec<&str>;

    /// The address with which a client starts if there is no relay.
    fn address(&self) -> String;

    fn troubled_address(&self) -> &str;

    fn troubled_pid(&self) -> Ended<u32>;

    /// Starts the troubled broker after its process has ended, and waits until it serves.
    fn start_troubled(&self) -> Ended;

    /// Returns the new topic's queues, and whether each is on the troubled broker.
    fn create_topic(
        &self,
        topic: &str,
        queues: u32,
        placement: Placement,
    ) -> Ended<Vec<(QueueId, bool)>>;

    /// Creates what an operator would create for the program's group.
    fn prepare_group(&self, program: &Program) -> Ended;

    /// Limits the bytes that a group's members may fetch, on a broker that has such a quota.
    fn set_quota(&self, group: &str, megabits: u32) -> Ended;

    /// Appends the records to their queues, and waits for the acknowledgements.
    fn send(&self, batches: &[(QueueId, Vec<Record>)]) -> Ended;

    fn reader(&self) -> Ended<Box<dyn TopicClient>>;

    /// Returns the payloads of a topic's committed messages, queue by queue.
    fn read(&self, topic: &str) -> Ended<Vec<String>> {
        let failed = |error: SourceError| Failure::other(format!("read {topic}"), error);
        let (mut reader, mut payloads) = (self.reader()?, Vec::new());
        for (queue, mut unread) in reader.queues(topic).map_err(failed)? {
            while !unread.is_empty() {
                let fetch = reader.read(queue, unread.start).map_err(failed)?;
                if fetch.position <= unread.start {
                    break; // Only an open transaction is left.
                }
                unread.start = fetch.position;
                let read = fetch.messages.iter().filter_map(|message| message.payload());
                payloads.extend(read.map(|payload| String::from_utf8_lossy(payload).into_owned()));
            }
        }
        Ok(payloads)
    }
}

/// Starts an empty cluster, which is discarded when it is dropped.
pub(crate) fn start(broker: Broker, size: Size) -> Ended<Box<dyn Brokers>> {
    Ok(match broker {
        Broker::Kafka => Box::new(kafka::Kafka::start(size)?),
        Broker::Rocketmq => Box::new(rocketmq::RocketMq::start(size)?),
    })
}

/// Returns a unique name for a topic or group.
pub(crate) fn unique_name(what: &str) -> String {
    static CREATED: AtomicU64 = AtomicU64::new(0);
    format!("{what}-{}-{}", now_us() / 1_000_000, CREATED.fetch_add(1, Ordering::Relaxed))
}
