//! The options of the members in scenarios that are tests.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Names and values of Kafka's settings.
pub type Properties = Vec<(String, String)>;

/// Options that make a fault likely to matter, or a scenario short. A member with a tuning reports
/// its [health](super::Health), and only this tree's members accept one. `None` selects a default.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Tuning {
    /// Where a new group starts.
    pub start: Start,
    /// The most messages of a batch, which passes the check of its lease as a whole.
    pub batch_max: Option<usize>,
    /// The most messages of a fetch.
    pub fetch_max: Option<usize>,
    /// The commit interval.
    pub commit_interval: Option<Duration>,
    /// The timeout of the member's stop.
    pub stop_timeout: Duration,
    /// The consumer's `revoke_timeout`.
    pub revoke_timeout: Option<Duration>,
    /// Whether a stop may leave calls or commits unfinished.
    pub may_fail_to_stop: bool,
    /// How a Kafka member gets its partitions.
    pub seating: Seating,
    /// Kafka's properties for the consumer and its producer.
    pub properties: Properties,
    /// Those for the consumer alone.
    pub consumer_properties: Properties,
    /// Those for the producer alone.
    pub producer_properties: Properties,
    /// The brokers' settings for a KIP-848 group.
    pub group_settings: Properties,
    /// The session timeout of a KIP-848 group. The member otherwise asks a broker.
    pub broker_session: Option<Duration>,
    /// Whether outputs are stored in Kafka's transactions.
    pub is_exactly_once: bool,
    /// How RocketMQ's queue locks are used.
    pub locks: Locks,
    /// The lease of those locks.
    pub lock_lease: Option<Duration>,
    /// The timeout of RocketMQ's requests.
    pub call_timeout: Option<Duration>,
    /// The interval of RocketMQ's heartbeats, rebalances and route requests.
    pub request_interval: Option<Duration>,
    /// Whether RocketMQ's retry topic is left unread.
    pub ignores_retry_topic: bool,
}

/// Where a new group starts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Start {
    /// At the first message.
    #[default]
    Earliest,
    /// After the last message.
    Latest,
    /// At this time.
    TimestampMs(i64),
}

/// How a Kafka member gets its partitions.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Seating {
    /// It subscribes.
    #[default]
    Dynamic,
    /// It subscribes, with its seat as its instance id.
    Static,
    /// It assigns itself all partitions.
    AllQueues,
    /// It assigns itself the partition with its seat's number.
    OwnQueue,
}

/// How RocketMQ's queue locks are used.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Locks {
    /// As by default.
    #[default]
    On,
    /// Not at all.
    Off,
    /// In queue-locked mode.
    QueueLocked,
}
