//! A cluster of either broker, real or mock, which the scenarios of a run share.
//!
//! One broker is *troubled*: outages and cuts affect it unless they name another. It is the one that
//! the groups depend on most, which is Kafka's coordinator, or the first RocketMQ broker.

mod kafka;
mod mock_rocketmq;
mod rocketmq;
mod topics;

use std::fmt::Debug;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;
use keylane_source::{QueueId, SourceError, TopicClient};
use xtask::brokers::{Broker, Place};
use xtask::outcome::{Ended, Failure};

use crate::members::signal;
use crate::protocol::{Program, now_us};
pub use kafka::client_config;
pub(crate) use kafka::exchange;
pub use kafka::{Kafka, Mock, OFFSETS_TOPIC, SESSION_DEFAULTS, TRANSACTIONS_TOPIC, Writer};
pub use mock_rocketmq::MockRocketMq;
pub use rocketmq::RocketMq;
pub(crate) use topics::Topics;

/// How long the lab's own requests are repeated.
pub const TIMEOUT: Duration = Duration::from_secs(90);
/// How long a broker may take to exit before it is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);

/// How many servers a cluster has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Size {
    /// One broker.
    OneBroker,
    /// Two RocketMQ masters. Kafka gets three nodes.
    TwoBrokers,
    /// Three Kafka nodes, or two RocketMQ masters and a proxy.
    SeveralBrokers,
}

/// How a client reaches the brokers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Route {
    /// Directly.
    Direct,
    /// Through RocketMQ's proxy.
    Proxy,
}

/// Where a topic's queues are. Kafka always spreads them: node 1 leads the first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Placement {
    /// On the first RocketMQ broker.
    FirstBroker,
    /// On the last one.
    LastBroker,
    /// On all.
    AllBrokers,
    /// On all, and without Kafka's replicas, which multiply the CPU time.
    Unreplicated,
    /// On all, and Kafka compacts them every few seconds.
    Compacted,
}

/// The brokers that an incident affects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Node {
    /// The troubled one.
    Troubled,
    /// The Kafka node with this id.
    Number(i32),
    /// All Kafka nodes.
    All,
}

/// A message to send. On RocketMQ, its key is both its sharding key and its `KEYS`.
#[derive(Debug, Clone, Default)]
pub struct Record {
    /// The key.
    pub key: Option<String>,
    /// `None` for a tombstone, which only Kafka has.
    pub payload: Option<Bytes>,
    /// The timestamp, if it is not the present. A real RocketMQ broker ignores it.
    pub timestamp_ms: Option<i64>,
}

/// Records for one queue.
#[derive(Debug, Clone)]
pub struct Batch {
    /// The queue.
    pub queue: QueueId,
    /// The offset that the first record will have.
    pub offset: u64,
    /// The records.
    pub records: Vec<Record>,
}

/// Looks up a group's committed offset of each queue, which is 0 if there is none. Returns `None` if
/// the brokers do not answer soon.
pub type Commits<'a> = Box<dyn Fn() -> Option<Vec<u64>> + Send + 'a>;

/// What scenarios need of a cluster. A method fails if the brokers do, or have no such feature.
pub trait Brokers: Send + Sync {
    /// The kind of broker.
    fn kind(&self) -> Broker;

    /// Every server that a client on this route connects to. A RocketMQ client starts with the
    /// first.
    fn servers(&self, route: Route) -> Vec<&str>;

    /// The address with which a client starts if there is no relay.
    fn address(&self) -> String {
        let servers = self.servers(Route::Direct);
        if self.kind() == Broker::Kafka { servers.join(",") } else { servers[0].to_owned() }
    }

    /// The troubled broker's address.
    fn troubled_address(&self) -> &str;

    /// Returns the processes of those of these brokers that run.
    fn pids(&self, _: Node) -> Ended<Vec<u32>> {
        Err(unsupported("find a broker's process"))
    }

    /// Sends a signal that ends these brokers, and waits for their exit.
    fn end(&self, node: Node, name: &str) -> Ended {
        self.pids(node)?.into_iter().try_for_each(|pid| signal(name, pid))?;
        let start = Instant::now();
        retry("await a broker's exit", || match self.pids(node) {
            Ok(pids) if pids.is_empty() => Ok(()),
            Ok(pids) if start.elapsed() > STOP_TIMEOUT => Err(signal("KILL", pids[0]).err()),
            other => Err(other.err()),
        })
    }

    /// Starts the brokers that have ended, and waits until they serve.
    fn up(&self) -> Ended {
        Err(unsupported("start a broker"))
    }

    /// Moves these queues to other brokers, if the cluster can.
    fn move_leaders(&self, _: &[QueueId]) -> Ended {
        Ok(())
    }

    /// Returns whether all replicas are in sync, so that the cluster tolerates another failure.
    fn is_in_sync(&self) -> bool {
        true
    }

    /// Returns whether the brokers can find an offset in the middle of a queue by its timestamp.
    fn indexes_timestamps(&self) -> bool {
        true
    }

    /// Returns the new topic's queues, and whether each is on the troubled broker.
    fn create_topic(
        &self,
        topic: &str,
        queues: u32,
        placement: Placement,
    ) -> Ended<Vec<(QueueId, bool)>>;

    /// Deletes these topics, if unused ones slow the cluster down.
    fn discard_topics(&self, _: &[&str]) {}

    /// Creates what an operator would create for the program's group.
    fn prepare_group(&self, program: &Program) -> Ended;

    /// Limits the bytes per second that the clients with this id may fetch.
    fn set_quota(&self, _client: &str, _bytes: f64) -> Ended {
        Err(unsupported("set a quota"))
    }

    /// Stores each record exactly once, also across the restart of a broker.
    fn send(&self, batches: &[Batch]) -> Ended;

    /// Returns a lookup of a group's commits that does not join the group.
    fn commits(&self, group: &str, queues: &[QueueId]) -> Ended<Commits<'_>>;

    /// Returns the payloads of a topic's committed messages, queue by queue.
    fn read(&self, topic: &str) -> Ended<Vec<String>>;
}

/// Starts an empty cluster of the place's kind and version, which is discarded when it is dropped.
pub fn start(like: Place, size: Size) -> Ended<Box<dyn Brokers>> {
    Ok(match like.broker {
        Broker::Kafka => Box::new(Kafka::start(like, size)?),
        Broker::Rocketmq => Box::new(RocketMq::start(like, size)?),
    })
}

/// Returns a name for a topic or group that no other run has used.
pub fn unique_name(what: &str) -> String {
    static CREATED: AtomicU64 = AtomicU64::new(0);
    let (seconds, number) = (now_us() / 1_000_000, CREATED.fetch_add(1, Ordering::Relaxed));
    format!("{what}-{seconds:x}-{:x}-{number}", std::process::id())
}

/// Repeats an operation until it succeeds, for at most [`TIMEOUT`].
pub fn retry<T, E: Debug>(what: &str, mut run: impl FnMut() -> Result<T, E>) -> Ended<T> {
    let (deadline, mut backoff) = (Instant::now() + TIMEOUT, Duration::from_millis(50));
    loop {
        match run() {
            Ok(value) => return Ok(value),
            Err(_) if Instant::now() < deadline => thread::sleep(backoff),
            Err(error) => return Err(Failure::other(what, format!("{error:?}"))),
        }
        backoff = Duration::from_millis(500).min(backoff * 3 / 2);
    }
}

fn unsupported(doing: &str) -> Failure {
    Failure::other(doing, "the lab cannot do that with these brokers")
}

fn read_with(reader: &mut dyn TopicClient, topic: &str) -> Ended<Vec<String>> {
    let failed = |error: SourceError| Failure::other(format!("read {topic}"), error);
    let mut payloads = Vec::new();
    for (queue, mut unread) in reader.queues(topic).map_err(failed)? {
        while !unread.is_empty() {
            let fetch = reader.read(queue, unread.start).map_err(failed)?;
            if fetch.position <= unread.start {
                break; // Only an open transaction is left.
            }
            unread.start = fetch.position;
            let read = fetch.messages.iter().filter_map(|message| message.payload());
            payloads.extend(read.map(|it| String::from_utf8_lossy(it.trim_ascii()).into_owned()));
        }
    }
    Ok(payloads)
}
