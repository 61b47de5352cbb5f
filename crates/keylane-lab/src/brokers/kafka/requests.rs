//! Version 0 of the administrative requests that rdkafka does not expose.

use std::io;
use std::net::TcpStream;
use std::time::Duration;

use keylane_harness::frames::{read_frame, write_frame};

use crate::links::compact_string;

/// The length of an array with one element, in versions without varints.
const ONE: [u8; 4] = 1_i32.to_be_bytes();

/// Reorders a partition's replicas, and then elects the first one. The caller checks the effect.
pub(super) fn elect(
    server: &str,
    topic: &str,
    partition: i32,
    replicas: &[i32; 3],
) -> io::Result<()> {
    let timeout_ms = 5_000_i32.to_be_bytes();
    // AlterPartitionReassignments. Array lengths are encoded plus one; zeros are empty tag lists.
    let mut reassign = [&header(45)[..], &[0], &timeout_ms, &[2], &compact_string(topic)].concat();
    reassign.extend([&[2][..], &partition.to_be_bytes(), &[4]].concat());
    reassign.extend(replicas.iter().flat_map(|node| node.to_be_bytes()).chain([0, 0, 0]));
    exchange(server, &reassign)?;
    // ElectLeaders. A null array means all partitions.
    exchange(server, &[&header(43)[..], &[0xff; 4], &timeout_ms].concat()).map(drop)
}

pub(super) fn knows_topic(server: &str, topic: &str) -> io::Result<bool> {
    // Metadata. An empty array means all topics; naming one could create it.
    let (response, name) = (exchange(server, &[&header(3)[..], &[0; 4]].concat())?, string(topic));
    Ok(response.windows(name.len()).any(|window| window == name))
}

/// Sets a client id's fetch quota, in bytes per second and broker.
pub(super) fn limit_fetches(server: &str, client: &str, rate: f64) -> io::Result<()> {
    // AlterClientQuotas: one entry, of one entity and one operation; not a removal; no dry run.
    let entity = [&ONE[..], &string("client-id"), &string(client)].concat();
    let operation = [&ONE[..], &string("consumer_byte_rate"), &rate.to_be_bytes(), &[0]].concat();
    alter(server, &[&header(49)[..], &ONE, &entity, &operation, &[0]].concat())
}

/// Overrides a setting of the brokers for one KIP-848 group.
pub(super) fn configure_group(
    server: &str,
    group: &str,
    name: &str,
    value: &str,
) -> io::Result<()> {
    // IncrementalAlterConfigs: one resource, of type 32; one operation, SET; no dry run.
    let operation = [&ONE[..], &string(name), &[0], &string(value)].concat();
    alter(server, &[&header(44)[..], &ONE, &[32], &string(group), &operation, &[0]].concat())
}

/// Sends a request on a connection of its own, and returns the response.
pub(crate) fn exchange(server: &str, request: &[u8]) -> io::Result<Vec<u8>> {
    let stream = TcpStream::connect(server)?;
    stream.set_read_timeout(Some(Duration::from_secs(10)))?;
    write_frame(&stream, request)?;
    read_frame(&stream)
}

fn alter(server: &str, request: &[u8]) -> io::Result<()> {
    let response = exchange(server, request)?;
    // The error code follows the correlation id, the throttle time and the number of entries.
    match response.get(12..14) {
        Some([0, 0]) => Ok(()),
        _ => Err(io::Error::other(response.escape_ascii().to_string())),
    }
}

/// Returns a header with correlation id 0 and no client id.
fn header(key: u8) -> [u8; 10] {
    [0, key, 0, 0, 0, 0, 0, 0, 0xff, 0xff]
}

fn string(text: &str) -> Vec<u8> {
    let length = i16::try_from(text.len()).expect("the lab's names are short");
    [&length.to_be_bytes(), text.as_bytes()].concat()
}
