//! The JSON bodies of heartbeats, routes, member lists and lock requests.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use keylane_source::QueueId;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::read::WireError;

/// Serializes a body as JSON. This cannot fail, because the types in this module have only string
/// keys.
pub(crate) fn to_json(body: &impl Serialize) -> Bytes {
    serde_json::to_vec(body).map(Bytes::from).unwrap_or_default()
}

/// Parses JSON, and also accepts the unquoted numeric map keys that Java's servers write. Current
/// servers write such keys in some bodies, and old servers write them in all bodies.
pub(crate) fn from_json<T: DeserializeOwned>(body: &[u8]) -> Result<T, WireError> {
    serde_json::from_slice(body)
        .or_else(|_| serde_json::from_slice(&quote_keys(body)))
        .map_err(|error| WireError::new(format!("body: {error}")))
}

/// Returns `json` with quotes added around numeric keys.
fn quote_keys(json: &[u8]) -> Vec<u8> {
    let mut quoted = Vec::with_capacity(json.len() + 16);
    let (mut in_string, mut escaped, mut key_may_begin) = (false, false, false);
    let mut rest = json;
    while let Some((&byte, after)) = rest.split_first() {
        let digits = rest.iter().take_while(|b| b.is_ascii_digit()).count();
        if !in_string && key_may_begin && digits > 0 && rest.get(digits) == Some(&b':') {
            quoted.push(b'"');
            quoted.extend_from_slice(&rest[..digits]);
            quoted.push(b'"');
            (rest, key_may_begin) = (&rest[digits..], false);
            continue;
        }
        if in_string {
            in_string = escaped || byte != b'"';
            escaped = !escaped && byte == b'\\';
        } else {
            in_string = byte == b'"';
            key_may_begin = matches!(byte, b'{' | b',');
        }
        quoted.push(byte);
        rest = after;
    }
    quoted
}

/// The body of a heartbeat: a member's client id and its subscriptions.
#[derive(Debug, Serialize)]
pub(crate) struct HeartbeatData {
    #[serde(rename = "clientID")]
    pub(crate) client_id: String,
    #[serde(rename = "producerDataSet")]
    pub(crate) producers: [(); 0],
    #[serde(rename = "consumerDataSet")]
    pub(crate) consumers: Vec<ConsumerData>,
    /// Always zero. Another value would select the version 2 heartbeat, which omits subscriptions.
    #[serde(rename = "heartbeatFingerprint")]
    pub(crate) fingerprint: i32,
    #[serde(rename = "withoutSub")]
    pub(crate) without_subscriptions: bool,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ConsumerData {
    pub(crate) group_name: String,
    pub(crate) consume_type: &'static str,
    pub(crate) message_model: &'static str,
    pub(crate) consume_from_where: &'static str,
    pub(crate) unit_mode: bool,
    pub(crate) subscription_data_set: Vec<SubscriptionData>,
}

/// A group's subscription to one topic, as a member sends it or as a broker reports it.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct SubscriptionData {
    pub(crate) topic: String,
    #[serde(default)]
    pub(crate) sub_string: String,
    #[serde(default)]
    pub(crate) tags_set: Vec<String>,
    #[serde(skip_deserializing)]
    pub(crate) code_set: Vec<i32>,
    #[serde(default)]
    pub(crate) sub_version: i64,
    #[serde(default)]
    pub(crate) expression_type: String,
    #[serde(skip_deserializing)]
    pub(crate) class_filter_mode: bool,
}

/// The protocol's representation of a queue.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct MessageQueue {
    pub(crate) topic: String,
    pub(crate) broker_name: String,
    pub(crate) queue_id: i32,
}

impl From<QueueId> for MessageQueue {
    fn from(queue: QueueId) -> Self {
        Self {
            topic: queue.topic().to_owned(),
            broker_name: queue.broker().unwrap_or_default().to_owned(),
            queue_id: i32::try_from(queue.index()).unwrap_or(i32::MAX),
        }
    }
}

#[derive(Debug, Serialize)]
pub(crate) struct LockBatch<'a> {
    #[serde(rename = "consumerGroup")]
    pub(crate) group: &'a str,
    #[serde(rename = "clientId")]
    pub(crate) client_id: &'a str,
    #[serde(rename = "onlyThisBroker")]
    pub(crate) only_this_broker: bool,
    #[serde(rename = "mqSet")]
    pub(crate) queues: Vec<MessageQueue>,
}

#[derive(Debug, Deserialize)]
pub(crate) struct Locked {
    #[serde(rename = "lockOKMQSet")]
    pub(crate) queues: Vec<MessageQueue>,
}

#[derive(Debug, Deserialize)]
pub(crate) struct Groups {
    #[serde(rename = "groupList")]
    pub(crate) names: Vec<String>,
}

#[derive(Debug, Deserialize)]
pub(crate) struct TopicConfig {
    pub(crate) attributes: Option<BTreeMap<String, String>>,
}

#[derive(Debug, Deserialize)]
pub(crate) struct Members {
    #[serde(rename = "consumerIdList")]
    pub(crate) client_ids: Vec<String>,
}

#[derive(Debug, Deserialize)]
pub(crate) struct Connections {
    #[serde(rename = "subscriptionTable", default)]
    pub(crate) subscriptions: BTreeMap<String, SubscriptionData>,
    #[serde(rename = "connectionSet", default)]
    pub(crate) members: BTreeSet<Connection>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Connection {
    #[serde(default)]
    pub(crate) client_id: String,
    /// Distinguishes the processes that use one client id in turn.
    #[serde(default)]
    pub(crate) client_addr: String,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct RouteData {
    #[serde(default)]
    pub(crate) queue_datas: Vec<QueueData>,
    #[serde(default)]
    pub(crate) broker_datas: Vec<BrokerData>,
    /// The queues of an ordered topic, as in `a:4;b:4`. It includes the brokers that are down.
    #[serde(default)]
    pub(crate) order_topic_conf: Option<String>,
    /// Set for static topics, whose queues move between brokers. They are not supported.
    #[serde(default)]
    pub(crate) topic_queue_mapping_by_broker: Option<serde_json::Value>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct QueueData {
    pub(crate) broker_name: String,
    pub(crate) read_queue_nums: i32,
    /// The number of writable queues. It may be missing, because a consumer does not need it.
    #[serde(default)]
    pub(crate) write_queue_nums: i32,
    pub(crate) perm: i32,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct BrokerData {
    pub(crate) broker_name: String,
    /// Address by broker id; "0" is the master.
    #[serde(default)]
    pub(crate) broker_addrs: BTreeMap<String, String>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Cluster {
    #[serde(default)]
    pub(crate) broker_addr_table: BTreeMap<String, BrokerData>,
}

/// Computes Java's `String.hashCode`, over UTF-16 code units. Brokers compare tags by this hash.
pub(crate) fn java_hash(text: &str) -> i32 {
    text.encode_utf16().fold(0i32, |hash, unit| hash.wrapping_mul(31).wrapping_add(i32::from(unit)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hashes_are_those_of_java() {
        // The expected values were computed with Java 17. The emoji needs a surrogate pair.
        assert_eq!(java_hash("TagA"), 2_598_919);
        assert_eq!(java_hash(""), 0);
        assert_eq!(java_hash("polygenelubricants"), i32::MIN);
        assert_eq!(java_hash("😀"), 1_772_899);
    }

    #[test]
    fn a_heartbeat_has_the_members_that_brokers_look_for() {
        let data = HeartbeatData {
            client_id: "c".into(),
            producers: [],
            consumers: vec![ConsumerData {
                group_name: "g".into(),
                consume_type: "CONSUME_PASSIVELY",
                message_model: "CLUSTERING",
                consume_from_where: "CONSUME_FROM_FIRST_OFFSET",
                unit_mode: false,
                subscription_data_set: Vec::new(),
            }],
            fingerprint: 0,
            without_subscriptions: false,
        };
        let json = r#"{"clientID":"c","producerDataSet":[],"consumerDataSet":[{"groupName":"g",
            "consumeType":"CONSUME_PASSIVELY","messageModel":"CLUSTERING",
            "consumeFromWhere":"CONSUME_FROM_FIRST_OFFSET","unitMode":false,
            "subscriptionDataSet":[]}],"heartbeatFingerprint":0,"withoutSub":false}"#;
        let expected: serde_json::Value = serde_json::from_str(json).unwrap();
        assert_eq!(serde_json::from_slice::<serde_json::Value>(&to_json(&data)).unwrap(), expected);
    }

    #[test]
    fn keys_that_are_numbers_are_quoted_and_nothing_else_is() {
        let quoted = |json: &str| String::from_utf8(quote_keys(json.as_bytes())).unwrap();
        assert_eq!(quoted(r#"{0:"h:1",12:{3:[1,2]}}"#), r#"{"0":"h:1","12":{"3":[1,2]}}"#);
        for same in [r#"{"0":"a,1:b{2:c"}"#, r#"{"a\",1:\"":[1,2,{"b":3}]}"#, "[1,2]", "{1", "{,:"]
        {
            assert_eq!(quoted(same), same);
        }
    }

    #[test]
    fn the_cluster_as_version_5_3_3_writes_it() {
        let json = br#"{"brokerAddrTable":{"broker-a":{"brokerAddrs":{0:"127.0.0.1:10911"},
            "brokerName":"broker-a","cluster":"DefaultCluster"}},
            "clusterAddrTable":{"DefaultCluster":["broker-a"]}}"#;
        let cluster: Cluster = from_json(json).unwrap();
        assert_eq!(cluster.broker_addr_table["broker-a"].broker_addrs["0"], "127.0.0.1:10911");
    }

    #[test]
    fn a_route_may_lack_what_newer_brokers_added() {
        let json = br#"{"brokerDatas":[{"brokerAddrs":{"0":"h:1","1":"h:2"},"brokerName":"a"}],
            "queueDatas":[{"brokerName":"a","perm":6,"readQueueNums":4,"writeQueueNums":4}]}"#;
        let route: RouteData = from_json(json).unwrap();
        assert_eq!(route.broker_datas[0].broker_addrs["0"], "h:1");
        assert_eq!(route.queue_datas[0].read_queue_nums, 4);
        assert!(route.topic_queue_mapping_by_broker.is_none());
    }
}
