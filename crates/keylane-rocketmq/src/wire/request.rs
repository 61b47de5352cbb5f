//! Builders for all requests that the client sends.

use std::collections::BTreeMap;

use bytes::Bytes;
use keylane_source::{Position, QueueId};

use super::body::{self, HeartbeatData, LockBatch, MessageQueue, SubscriptionData};
use super::{code, compression, properties};
use crate::Outgoing;
use crate::filter::Filter;

/// A request that has not been assigned its request id yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Request {
    pub(crate) code: i32,
    pub(crate) one_way: bool,
    pub(crate) fields: BTreeMap<&'static str, String>,
    pub(crate) body: Bytes,
}

impl Request {
    fn new(code: i32) -> Self {
        Self { code, one_way: false, fields: BTreeMap::new(), body: Bytes::new() }
    }

    fn with(mut self, name: &'static str, value: impl ToString) -> Self {
        self.fields.insert(name, value.to_string());
        self
    }

    fn with_body(mut self, body: impl Into<Bytes>) -> Self {
        self.body = body.into();
        self
    }

    /// Marks a send as the copy of a stored message. The property `TRANSFER_FLAG` is added to the
    /// request header's properties (field `i`), because a proxy reads it from there even for a
    /// batch.
    pub(crate) fn transferred(self) -> Self {
        self.with_property(properties::TRANSFER, "true")
    }

    /// Adds the sharding key of all its messages to a send's header.
    pub(crate) fn sharded(self, key: &str) -> Self {
        self.with_property(properties::SHARDING_KEY, key)
    }

    fn with_property(self, name: &str, value: &str) -> Self {
        let own = self.fields.get("i").map_or("", String::as_str);
        let added = properties::encode(&[(name.to_owned(), value.to_owned())]);
        let all = format!("{own}{added}");
        self.with("i", all)
    }

    /// Keeps a send from creating a missing topic, by naming that topic as its own template.
    pub(crate) fn without_creating_topic(self) -> Self {
        let topic = self.fields.get("b").cloned().unwrap_or_default();
        self.with("c", topic)
    }

    /// Creates a request about a queue. A proxy routes it by the broker name, which brokers ignore.
    fn of_queue(code: i32, queue: QueueId) -> Self {
        Self::new(code)
            .with("topic", queue.topic())
            .with("queueId", queue.index())
            .with("bname", queue.broker().unwrap_or_default())
    }
}

/// One pull of one queue.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Pull<'a> {
    pub(crate) group: &'a str,
    pub(crate) queue: QueueId,
    pub(crate) from: Position,
    pub(crate) messages_max: usize,
    pub(crate) bytes_max: usize,
    /// How long the broker may hold the request until a message arrives. With zero, it responds at
    /// once.
    pub(crate) hold_ms: u64,
    /// The filter to send with the pull. With `None`, the broker applies the filter that is
    /// registered for the group.
    pub(crate) inline: Option<&'a SubscriptionData>,
}

/// The pull flag that lets the broker hold the request until a message arrives.
const SUSPEND: i32 = 0b10;
/// The pull flag for a request that carries its own subscription, and so needs no earlier
/// heartbeat.
const SUBSCRIPTION: i32 = 0b100;

pub(crate) fn pull(pull: Pull<'_>) -> Request {
    let hold = if pull.hold_ms == 0 { 0 } else { SUSPEND };
    let request = Request::of_queue(code::PULL_MESSAGE, pull.queue)
        .with("consumerGroup", pull.group)
        .with("queueOffset", pull.from.to_i64())
        .with("maxMsgNums", pull.messages_max.min(i32::MAX as usize))
        .with("maxMsgBytes", pull.bytes_max.min(i32::MAX as usize))
        .with("commitOffset", 0)
        .with("suspendTimeoutMillis", pull.hold_ms);
    match pull.inline {
        // Version 0 accepts whichever subscription is registered.
        None => request.with("sysFlag", hold).with("subVersion", 0).with("expressionType", "TAG"),
        Some(subscription) => request
            .with("sysFlag", SUBSCRIPTION | hold)
            .with("subscription", &subscription.sub_string)
            .with("subVersion", subscription.sub_version)
            .with("expressionType", &subscription.expression_type),
    }
}

/// Builds a pull for at most one message of any tag, to which the broker responds at once.
pub(crate) fn pull_one(group: &str, queue: QueueId, from: Position) -> Request {
    let all = Filter::Expression("*".into()).subscription(queue.topic(), 0);
    pull(Pull { group, queue, from, messages_max: 1, bytes_max: 1, hold_ms: 0, inline: Some(&all) })
}

/// Builds a request that makes the broker compile a SQL filter.
pub(crate) fn check_filter(group: &str, subscription: &SubscriptionData) -> Request {
    let check = serde_json::json!({"group": group, "subscriptionData": subscription});
    Request::new(code::CHECK_CLIENT_CONFIG).with_body(body::to_json(&check))
}

pub(crate) fn runtime() -> Request {
    Request::new(code::GET_BROKER_RUNTIME_INFO)
}

pub(crate) fn query_offset(group: &str, queue: QueueId) -> Request {
    Request::of_queue(code::QUERY_CONSUMER_OFFSET, queue)
        .with("consumerGroup", group)
        // Without this, brokers report a missing offset as 0 if the topic is recent enough.
        .with("setZeroIfNotFound", false)
}

pub(crate) fn update_offset(group: &str, queue: QueueId, offset: i64) -> Request {
    Request::of_queue(code::UPDATE_CONSUMER_OFFSET, queue)
        .with("consumerGroup", group)
        .with("commitOffset", offset)
}

pub(crate) fn min_offset(queue: QueueId) -> Request {
    Request::of_queue(code::GET_MIN_OFFSET, queue)
}

pub(crate) fn max_offset(queue: QueueId) -> Request {
    Request::of_queue(code::GET_MAX_OFFSET, queue).with("committed", true)
}

pub(crate) fn search_offset(queue: QueueId, timestamp_ms: i64) -> Request {
    Request::of_queue(code::SEARCH_OFFSET_BY_TIMESTAMP, queue)
        .with("timestamp", timestamp_ms)
        .with("boundaryType", "LOWER")
}

pub(crate) fn earliest_store_time(queue: QueueId) -> Request {
    Request::of_queue(code::GET_EARLIEST_MSG_STORETIME, queue)
}

pub(crate) fn route(topic: &str) -> Request {
    Request::new(code::GET_ROUTEINFO_BY_TOPIC)
        .with("topic", topic)
        .with("acceptStandardJsonOnly", true)
}

pub(crate) fn cluster() -> Request {
    Request::new(code::GET_BROKER_CLUSTER_INFO)
}

pub(crate) fn heartbeat(data: &HeartbeatData) -> Request {
    Request::new(code::HEART_BEAT).with_body(body::to_json(data))
}

pub(crate) fn unregister(client_id: &str, group: &str) -> Request {
    Request::new(code::UNREGISTER_CLIENT).with("clientID", client_id).with("consumerGroup", group)
}

pub(crate) fn members(group: &str) -> Request {
    Request::new(code::GET_CONSUMER_LIST_BY_GROUP).with("consumerGroup", group)
}

/// Builds a request for the groups that subscribe to a topic, or have offsets in it.
pub(crate) fn groups(topic: &str) -> Request {
    Request::new(code::QUERY_TOPIC_CONSUME_BY_WHO).with("topic", topic)
}

pub(crate) fn topic_config(topic: &str) -> Request {
    Request::new(code::GET_TOPIC_CONFIG).with("topic", topic)
}

pub(crate) fn connections(group: &str) -> Request {
    Request::new(code::GET_CONSUMER_CONNECTION_LIST).with("consumerGroup", group)
}

/// Where a broker with `lockInStrictMode` applies a lock or an unlock. Other brokers ignore this.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scope {
    /// On all replicas. The response to an unlock then does not wait for any of them.
    Replicas,
    /// Only on the master, before its response.
    Master,
}

pub(crate) fn lock(group: &str, client_id: &str, queues: &[QueueId], scope: Scope) -> Request {
    lock_batch(code::LOCK_BATCH_MQ, group, client_id, queues, scope)
}

pub(crate) fn unlock(group: &str, client_id: &str, queues: &[QueueId], scope: Scope) -> Request {
    lock_batch(code::UNLOCK_BATCH_MQ, group, client_id, queues, scope)
}

fn lock_batch(
    code: i32,
    group: &str,
    client_id: &str,
    queues: &[QueueId],
    scope: Scope,
) -> Request {
    let batch = LockBatch {
        group,
        client_id,
        only_this_broker: scope == Scope::Master,
        queues: queues.iter().copied().map(MessageQueue::from).collect(),
    };
    let broker = queues.first().and_then(|queue| queue.broker());
    debug_assert!(queues.iter().all(|queue| queue.broker() == broker), "one broker: {queues:?}");
    Request::new(code).with("bname", broker.unwrap_or_default()).with_body(body::to_json(&batch))
}

/// The number of attempts made for a message that is sent to a retry topic, and their limit.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Tries {
    pub(crate) made: u32,
    pub(crate) max: u32,
}

/// The destination of a send: a topic, a broker and a writable queue. If `queue` is `None`, the
/// broker chooses one.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Place<'a> {
    pub(crate) topic: &'a str,
    pub(crate) broker: &'a str,
    pub(crate) queue: Option<u32>,
}

impl From<QueueId> for Place<'static> {
    fn from(queue: QueueId) -> Self {
        let (topic, broker) = (queue.topic(), queue.broker().unwrap_or_default());
        Self { topic, broker, queue: Some(queue.index()) }
    }
}

/// Builds a request that sends one message. Brokers refuse an empty body, unless it is compressed.
pub(crate) fn send(
    group: &str,
    place: Place<'_>,
    message: &Outgoing,
    tries: Option<Tries>,
    now_ms: i64,
) -> Request {
    let (body, flags) = compression::for_sending(&message.body);
    let request = send_header(code::SEND_MESSAGE_V2, group, place, now_ms)
        .with("f", flags)
        .with("h", message.flag)
        .with("i", properties::encode(&message.properties))
        .with("m", false)
        .with_body(body);
    match tries {
        None => request.with("j", 0),
        Some(tries) => request.with("j", tries.made).with("l", tries.max),
    }
}

/// Builds a request that sends several messages to one queue, where they get consecutive offsets.
pub(crate) fn send_batch(
    group: &str,
    place: Place<'_>,
    messages: &[Outgoing],
    attempts: u32,
    now_ms: i64,
) -> Result<Request, super::WireError> {
    let body = super::message::encode_batch(messages)?;
    Ok(send_encoded(group, place, body, attempts, now_ms))
}

/// Like [`send_batch`], for messages that are encoded already.
pub(crate) fn send_encoded(
    group: &str,
    place: Place<'_>,
    body: Bytes,
    attempts: u32,
    now_ms: i64,
) -> Request {
    send_header(code::SEND_BATCH_MESSAGE, group, place, now_ms)
        .with("h", 0)
        .with("i", "")
        .with("j", attempts)
        .with("m", true)
        .with_body(body)
}

fn send_header(code: i32, group: &str, place: Place<'_>, now_ms: i64) -> Request {
    let Place { topic, broker, queue } = place;
    Request::new(code)
        .with("a", group)
        .with("b", topic)
        .with("c", "TBW102") // the template for a topic that a send creates, if allowed
        .with("d", 4) // the number of queues of such a topic
        .with("e", queue.map_or(-1, i64::from))
        .with("f", 0)
        .with("g", now_ms)
        .with("k", false)
        .with("n", broker)
}

/// Builds a request that sends a message back to its broker, identified by its commit log offset.
pub(crate) fn send_back(group: &str, queue: QueueId, message: &crate::SendBack<'_>) -> Request {
    Request::new(code::CONSUMER_SEND_MSG_BACK)
        .with("offset", message.commit_log_offset)
        .with("group", group)
        .with("delayLevel", message.delay_level)
        .with("originMsgId", message.message_id)
        .with("originTopic", message.topic)
        .with("unitMode", false)
        .with("maxReconsumeTimes", message.reconsume_times_max)
        .with("bname", queue.broker().unwrap_or_default())
}

pub(crate) fn create_topic(topic: &str, queues: u32) -> Request {
    Request::new(code::UPDATE_AND_CREATE_TOPIC)
        .with("topic", topic)
        .with("defaultTopic", "TBW102")
        .with("readQueueNums", queues)
        .with("writeQueueNums", queues)
        .with("perm", 6) // read and write
        .with("topicFilterType", "SINGLE_TAG")
        .with("topicSysFlag", 0)
        .with("order", false)
}
