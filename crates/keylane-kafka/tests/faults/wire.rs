//! The parts of Kafka's wire protocol that the proxy and the cluster's controls need.

use std::io;
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use keylane_harness::faults::{Protocol, read_frame, write_frame};
use parking_lot::Mutex;
use rdkafka::types::{RDKafkaApiKey as Api, RDKafkaRespErr as Code};

use crate::mock::Mock;

/// A Metadata request that does not name the topic. Its response has no place for an error.
pub(crate) const OTHER_METADATA: &str = "OtherMetadata";

/// Each request's API key, name, and a retriable error that brokers return for it.
const REQUESTS: [(i16, &str, Code); 20] = {
    const MOVED: Code = Code::RD_KAFKA_RESP_ERR_NOT_COORDINATOR;
    const NOT_LEADER: Code = Code::RD_KAFKA_RESP_ERR_NOT_LEADER_FOR_PARTITION;
    const TIMED_OUT: Code = Code::RD_KAFKA_RESP_ERR_REQUEST_TIMED_OUT;
    [
        (0, "Produce", Code::RD_KAFKA_RESP_ERR_NOT_ENOUGH_REPLICAS),
        (1, "Fetch", Code::RD_KAFKA_RESP_ERR_KAFKA_STORAGE_ERROR),
        (2, "ListOffsets", NOT_LEADER),
        (3, "Metadata", Code::RD_KAFKA_RESP_ERR_LEADER_NOT_AVAILABLE),
        (8, "OffsetCommit", MOVED),
        (9, "OffsetFetch", MOVED),
        (10, "FindCoordinator", Code::RD_KAFKA_RESP_ERR_COORDINATOR_NOT_AVAILABLE),
        (11, "JoinGroup", MOVED),
        (12, "Heartbeat", MOVED),
        (13, "LeaveGroup", MOVED),
        (14, "SyncGroup", MOVED),
        (18, "ApiVersions", TIMED_OUT),
        (22, "InitProducerId", MOVED),
        (23, "OffsetForLeaderEpoch", NOT_LEADER),
        (24, "AddPartitionsToTxn", MOVED),
        (25, "AddOffsetsToTxn", MOVED),
        (26, "EndTxn", MOVED),
        (28, "TxnOffsetCommit", MOVED),
        (32, "DescribeConfigs", TIMED_OUT),
        (68, "ConsumerGroupHeartbeat", MOVED),
    ]
};

/// Kafka's protocol, for clients of one topic and a group of the same name.
pub(crate) struct Kafka {
    broker: SocketAddr,
    name: String,
    /// A separate mock broker that encodes error responses, so that this file does not have to.
    encoder: Mutex<Option<Mock>>,
}

impl Kafka {
    pub(crate) fn new(broker: SocketAddr, name: &str) -> Self {
        Self { broker, name: name.to_owned(), encoder: Mutex::default() }
    }

    fn find_name(&self, frame: &[u8]) -> Option<usize> {
        let name = compact_string(&self.name);
        frame.windows(name.len()).position(|window| window == name)
    }
}

impl Protocol for Kafka {
    fn request(&self, frame: &[u8]) -> Option<(i32, String)> {
        let key = i16_at(frame, 0);
        let name = match REQUESTS.iter().find(|request| request.0 == key) {
            Some((_, "Metadata", _)) if self.find_name(frame).is_none() => {
                OTHER_METADATA.to_owned()
            }
            Some((_, name, _)) => (*name).to_owned(),
            None => format!("ApiKey{key}"),
        };
        Some((i32::from_be_bytes(*frame[4..].first_chunk()?), name))
    }

    fn response(&self, frame: &[u8]) -> Option<i32> {
        frame.first_chunk().copied().map(i32::from_be_bytes)
    }

    fn reject(&self, request: &[u8]) -> io::Result<Vec<u8>> {
        let (key, version) = (i16_at(request, 0), i16_at(request, 2));
        let known = REQUESTS.iter().find(|request| request.0 == key);
        let (_, _, error) = *known.ok_or(io::ErrorKind::Unsupported)?;
        let code = (error as i16).to_be_bytes();
        if key == Api::Metadata as i16 {
            // A topic's error code precedes its name.
            let mut response = round_trip(self.broker, request)?;
            let name = self.find_name(&response).ok_or(io::ErrorKind::InvalidData)?;
            response[name - 2..name].copy_from_slice(&code);
            return Ok(response);
        }
        if key == Api::OffsetFetch as i16 && version >= 8 {
            // Too new for the mock. No tags, no throttling, one group; no topics; no tags.
            let (id, group) = (&request[4..8], compact_string(&self.name));
            return Ok([id, &[0, 0, 0, 0, 0, 2], &group, &[1], &code, &[0, 0]].concat());
        }
        let mut encoder = self.encoder.lock();
        let encoder = encoder.get_or_insert_with(|| Mock::start(1));
        encoder.fail_next(key, error);
        round_trip(encoder.api().bootstrap_servers().parse().unwrap(), request)
    }

    fn encode_address(&self, address: SocketAddr) -> Vec<u8> {
        [address.ip().to_string().as_bytes(), &i32::from(address.port()).to_be_bytes()].concat()
    }

    fn responds_in_order(&self) -> bool {
        true
    }
}

/// Reorders a partition's replicas, then elects the first one. The caller checks the effect.
pub(crate) fn elect(
    broker: SocketAddr,
    topic: &str,
    partition: i32,
    replicas: [i32; 3],
) -> io::Result<()> {
    let timeout_ms = 5_000_i32.to_be_bytes();
    // AlterPartitionReassignments. Array lengths are encoded plus one; zeros are empty tag lists.
    let mut reassign = [&header(45)[..], &[0], &timeout_ms, &[2], &compact_string(topic)].concat();
    reassign.extend([&[2][..], &partition.to_be_bytes(), &[4]].concat());
    reassign.extend(replicas.into_iter().flat_map(i32::to_be_bytes).chain([0, 0, 0]));
    round_trip(broker, &reassign)?;
    // ElectLeaders. A null array means all partitions.
    round_trip(broker, &[&header(43)[..], &[0xff; 4], &timeout_ms].concat()).map(drop)
}

pub(crate) fn knows_topic(broker: SocketAddr, topic: &str) -> io::Result<bool> {
    // Metadata. An empty array means all topics; naming one could create it.
    let (response, name) =
        (round_trip(broker, &[&header(3)[..], &[0; 4]].concat())?, string(topic));
    Ok(response.windows(name.len()).any(|window| window == name))
}

/// Sets a client id's fetch quota, in bytes per second and broker.
pub(crate) fn limit_fetches(broker: SocketAddr, client: &str, rate: f64) -> io::Result<()> {
    // AlterClientQuotas: one entry, of one entity and one operation; not a removal; no dry run.
    let entity = [&ONE[..], &string("client-id"), &string(client)].concat();
    let operation = [&ONE[..], &string("consumer_byte_rate"), &rate.to_be_bytes(), &[0]].concat();
    alter(broker, &[&header(49)[..], &ONE, &entity, &operation, &[0]].concat())
}

/// Overrides a setting of the brokers for one KIP-848 group.
pub(crate) fn configure_group(
    broker: SocketAddr,
    group: &str,
    name: &str,
    value: &str,
) -> io::Result<()> {
    // IncrementalAlterConfigs: one resource, of type 32; one operation, SET; no dry run.
    let operation = [&ONE[..], &string(name), &[0], &string(value)].concat();
    alter(broker, &[&header(44)[..], &ONE, &[32], &string(group), &operation, &[0]].concat())
}

/// Sends a request whose response has an error code at the start of its first entry.
fn alter(broker: SocketAddr, request: &[u8]) -> io::Result<()> {
    let response = round_trip(broker, request)?;
    match i16_at(&response, 12) {
        0 => Ok(()),
        code => Err(io::Error::other(format!("{code}: {}", String::from_utf8_lossy(&response)))),
    }
}

/// The length of an array with one element, in versions without varints.
const ONE: [u8; 4] = 1_i32.to_be_bytes();

/// Returns a request header with version 0, correlation id 0 and no client id.
fn header(key: u8) -> [u8; 10] {
    [0, key, 0, 0, 0, 0, 0, 0, 0xff, 0xff]
}

fn string(text: &str) -> Vec<u8> {
    [&i16::try_from(text.len()).unwrap().to_be_bytes(), text.as_bytes()].concat()
}

fn round_trip(broker: SocketAddr, request: &[u8]) -> io::Result<Vec<u8>> {
    let stream = TcpStream::connect(broker)?;
    stream.set_read_timeout(Some(Duration::from_secs(10)))?;
    write_frame(&stream, request)?;
    read_frame(&stream)
}

/// Encodes a string whose length fits a one-byte varint.
fn compact_string(text: &str) -> Vec<u8> {
    [&i8::try_from(text.len() + 1).unwrap().to_be_bytes(), text.as_bytes()].concat()
}

fn i16_at(frame: &[u8], at: usize) -> i16 {
    i16::from_be_bytes([frame[at], frame[at + 1]])
}
