//! What a relay has to know of the brokers' protocols. Frames exclude their length.

use std::io;
use std::net::SocketAddr;

use serde::Deserialize;
use serde_json::json;
use xtask::brokers::Broker;

/// The type of a Kafka Metadata request that does not name the topic. It cannot be refused.
pub const OTHER_METADATA: &str = "OtherMetadata";
/// The remark of RocketMQ's injected errors.
pub const REMARK: &str = "injected overload";

const METADATA: i16 = 3;
const COORDINATOR_MOVED: i16 = 16;
const NOT_LEADER: i16 = 6;
const TIMED_OUT: i16 = 7;

/// Each request's API key and name, and a retriable error that brokers return for it.
const KAFKA_REQUESTS: [(i16, &str, i16); 20] = [
    (0, "Produce", 19), // Not enough replicas.
    (1, "Fetch", 56),   // A storage error.
    (2, "ListOffsets", NOT_LEADER),
    (METADATA, "Metadata", 5), // No leader is available.
    (8, "OffsetCommit", COORDINATOR_MOVED),
    (9, "OffsetFetch", COORDINATOR_MOVED),
    (10, "FindCoordinator", 15), // No coordinator is available.
    (11, "JoinGroup", COORDINATOR_MOVED),
    (12, "Heartbeat", COORDINATOR_MOVED),
    (13, "LeaveGroup", COORDINATOR_MOVED),
    (14, "SyncGroup", COORDINATOR_MOVED),
    (18, "ApiVersions", TIMED_OUT),
    (22, "InitProducerId", COORDINATOR_MOVED),
    (23, "OffsetForLeaderEpoch", NOT_LEADER),
    (24, "AddPartitionsToTxn", COORDINATOR_MOVED),
    (25, "AddOffsetsToTxn", COORDINATOR_MOVED),
    (26, "EndTxn", COORDINATOR_MOVED),
    (28, "TxnOffsetCommit", COORDINATOR_MOVED),
    (32, "DescribeConfigs", TIMED_OUT),
    (68, "ConsumerGroupHeartbeat", COORDINATOR_MOVED),
];

const ROCKETMQ_REQUESTS: [(i32, &str); 16] = [
    (11, "Pull"),
    (14, "QueryOffset"),
    (15, "UpdateOffset"),
    (29, "SearchOffset"),
    (30, "MaxOffset"),
    (31, "MinOffset"),
    (34, "Heartbeat"),
    (35, "Unregister"),
    (36, "SendBack"),
    (38, "Members"),
    (41, "Lock"),
    (42, "Unlock"),
    (105, "Route"),
    (203, "Subscriptions"),
    (310, "Send"),
    (320, "SendBatch"),
];
const SYSTEM_BUSY: i32 = 2;
const RESPONSE_FLAG: i32 = 1;

pub(super) struct Wire {
    broker: Broker,
    /// The group's name, as Kafka's compact string.
    group: Vec<u8>,
    /// The topic's name, in the same form.
    topic: Vec<u8>,
    /// A mock broker that encodes Kafka's errors, so that this file does not have to.
    #[cfg(feature = "suites")]
    encoder: parking_lot::Mutex<Option<crate::brokers::Mock>>,
}

/// The header of a RocketMQ frame.
#[derive(Deserialize)]
struct Header {
    code: i32,
    opaque: i32,
    flag: i32,
}

impl Wire {
    pub(super) fn new(broker: Broker, group: &str, topic: &str) -> Self {
        Self {
            broker,
            group: compact_string(group),
            topic: compact_string(topic),
            #[cfg(feature = "suites")]
            encoder: None.into(),
        }
    }

    /// Returns whether a server answers a connection's requests in their order.
    pub(super) fn is_in_order(&self) -> bool {
        self.broker == Broker::Kafka
    }

    /// Returns the correlation id and the type of a client's request.
    pub(super) fn request(&self, frame: &[u8]) -> Option<(i32, String)> {
        if self.broker == Broker::Rocketmq {
            let Header { code, opaque, .. } = header(frame).filter(|it| !it.is_response())?;
            let known = ROCKETMQ_REQUESTS.iter().find(|request| request.0 == code);
            return Some((opaque, known.map_or_else(|| format!("Code{code}"), |it| it.1.into())));
        }
        let key = i16::from_be_bytes(*frame.first_chunk()?);
        let name = match KAFKA_REQUESTS.iter().find(|request| request.0 == key) {
            Some((METADATA, ..)) if self.find_topic(frame).is_none() => OTHER_METADATA.to_owned(),
            Some((_, name, _)) => (*name).to_owned(),
            None => format!("ApiKey{key}"),
        };
        Some((i32::from_be_bytes(*frame.get(4..)?.first_chunk()?), name))
    }

    /// Returns the correlation id of a server's response.
    pub(super) fn response(&self, frame: &[u8]) -> Option<i32> {
        match self.broker {
            Broker::Kafka => frame.first_chunk().copied().map(i32::from_be_bytes),
            Broker::Rocketmq => header(frame).filter(Header::is_response).map(|it| it.opaque),
        }
    }

    /// Returns a response that fails a request to `server` with a retriable error.
    pub(super) fn refuse(&self, request: &[u8], server: SocketAddr) -> io::Result<Vec<u8>> {
        if self.broker == Broker::Kafka {
            return self.refuse_on_kafka(request, &server.to_string());
        }
        let opaque = header(request).ok_or(io::ErrorKind::InvalidData)?.opaque;
        let header = serde_json::to_vec(&json!({
            "code": SYSTEM_BUSY, "flag": RESPONSE_FLAG, "opaque": opaque, "remark": REMARK,
            "language": "JAVA", "version": 479,
        }))?;
        Ok([&u32::try_from(header.len()).map_err(io::Error::other)?.to_be_bytes(), &header[..]]
            .concat())
    }

    #[cfg(not(feature = "suites"))]
    fn refuse_on_kafka(&self, _: &[u8], _: &str) -> io::Result<Vec<u8>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    #[cfg(feature = "suites")]
    fn refuse_on_kafka(&self, request: &[u8], server: &str) -> io::Result<Vec<u8>> {
        use crate::brokers::{Mock, exchange};

        let [key, version] = [0, 2].map(|at| i16::from_be_bytes([request[at], request[at + 1]]));
        let known = KAFKA_REQUESTS.iter().find(|request| request.0 == key);
        let (_, name, error) = *known.ok_or(io::ErrorKind::Unsupported)?;
        let code = error.to_be_bytes();
        if key == METADATA {
            // A topic's error code precedes its name.
            let mut response = exchange(server, request)?;
            let name = self.find_topic(&response).ok_or(io::ErrorKind::InvalidData)?;
            response[name - 2..name].copy_from_slice(&code);
            return Ok(response);
        }
        if name == "OffsetFetch" && version >= 8 {
            // Too new for the mock. No tags, no throttling, one group; no topics; no tags.
            let id = &request[4..8];
            return Ok([id, &[0, 0, 0, 0, 0, 2], &self.group, &[1], &code, &[0, 0]].concat());
        }
        let mut encoder = self.encoder.lock();
        let encoder = encoder.get_or_insert_with(|| Mock::start(1));
        encoder.fail_next(key, i32::from(error).try_into().map_err(io::Error::other)?);
        exchange(&encoder.api().bootstrap_servers(), request)
    }

    fn find_topic(&self, frame: &[u8]) -> Option<usize> {
        frame.windows(self.topic.len()).position(|window| window == self.topic)
    }
}

impl Header {
    fn is_response(&self) -> bool {
        self.flag & RESPONSE_FLAG != 0
    }
}

fn header(frame: &[u8]) -> Option<Header> {
    let (length, rest) = frame.split_first_chunk()?;
    serde_json::from_slice(rest.get(..u32::from_be_bytes(*length) as usize)?).ok()
}

/// Encodes a string of Kafka's whose length fits a one-byte varint.
pub(crate) fn compact_string(text: &str) -> Vec<u8> {
    let length = i8::try_from(text.len() + 1).expect("the lab's names are short");
    [&length.to_be_bytes(), text.as_bytes()].concat()
}
