//! The input of the webhook service: webhooks of about 300 bytes, in memory or on Kafka.

use keylane::source::Source;
use keylane::{Bytes, Message};
use keylane_harness::memory::MemoryTopic;
use keylane_harness::workload::{Keys, Prng};

pub(crate) const PARTITIONS: u32 = 8;
const KEYS: u64 = 10_000;
const TENANTS: u64 = 500;
/// The number of messages that share a buffer, like those of one fetch.
const BLOCK: usize = 250;
/// The messages of a partition repeat after this many blocks.
const BLOCKS: usize = 20;

#[derive(serde::Deserialize)]
#[expect(dead_code, reason = "decoding is the work")]
pub(crate) struct Hook {
    id: u64,
    endpoint: String,
    customer: String,
    event: String,
    data: Order,
}

#[derive(serde::Deserialize)]
#[expect(dead_code, reason = "decoding is the work")]
struct Order {
    order: String,
    cents: u64,
    note: String,
}

/// The keys and payloads of each partition. A key has one partition and one tenant.
fn records() -> Vec<Vec<(Bytes, Bytes)>> {
    let mut prng = Prng::new(1);
    let sizes = Keys::zipf(TENANTS, 1.0);
    let tenants: Vec<_> = (0..KEYS).map(|_| sizes.pick(prng.next_u64())).collect();
    let mut block = |partition: u32| {
        let mut text = String::new();
        let mut ranges = Vec::new();
        for _ in 0..BLOCK {
            let (id, partitions) = (prng.next_u64() >> 24, u64::from(PARTITIONS));
            let key = id % (KEYS / partitions) * partitions + u64::from(partition);
            let tenant = tenants[usize::try_from(key).expect("keys are few")];
            let start = text.len();
            text += &format!("endpoint-{key:05}");
            let middle = text.len();
            text += &format!(
                r#"{{"id":{id},"endpoint":"endpoint-{key:05}","customer":"customer-{tenant:03}","#
            );
            text += &format!(
                r#""event":"order.paid","data":{{"order":"o-{id}","cents":1999,"note":"{}"}}}}"#,
                "x".repeat(145)
            );
            ranges.push((start..middle, middle..text.len()));
        }
        let buffer = Bytes::from(text);
        let slices = |(key, payload)| (buffer.slice(key), buffer.slice(payload));
        ranges.into_iter().map(slices).collect::<Vec<_>>()
    };
    (0..PARTITIONS).map(|partition| (0..BLOCKS).flat_map(|_| block(partition)).collect()).collect()
}

/// Opens a backlog of this many messages: the Kafka topic, if there is one.
pub(crate) fn source(topic: Option<&str>, messages: u64) -> Box<dyn Source> {
    if let Some(source) = topic.and_then(kafka::source) {
        return source;
    }
    let records = records();
    let each = messages / u64::from(PARTITIONS);
    let topic = MemoryTopic::generate("hooks", PARTITIONS, each, move |queue, offset| {
        let records = &records[queue.index() as usize];
        let (key, json) = &records[usize::try_from(offset.get()).unwrap_or(0) % records.len()];
        Message::new(queue, offset).with_key(key.clone()).with_payload(json.clone())
    });
    Box::new(topic.source())
}

#[cfg(feature = "kafka")]
pub(crate) mod kafka {
    use std::time::SystemTime;

    use keylane::kafka::{KafkaProducer, KafkaSource, Record};
    use keylane::source::Source;

    use super::{PARTITIONS, records};

    /// Writes a new topic to the broker `KEYLANE_KAFKA`, and returns its name.
    pub(crate) fn fill(messages: u64) -> Option<String> {
        let servers = std::env::var("KEYLANE_KAFKA").ok()?;
        let name = format!("hooks-{}", SystemTime::UNIX_EPOCH.elapsed().ok()?.as_millis());
        let producer = KafkaProducer::builder(&servers).set("linger.ms", "50").build();
        let producer = producer.expect("the options are valid");
        producer.create_topic(&name, PARTITIONS).expect("the broker creates topics");
        let each = usize::try_from(messages / u64::from(PARTITIONS)).ok()?;
        let sent = producer.send_all(|bulk| {
            for (partition, records) in (0..).zip(records()) {
                for (key, json) in records.iter().cycle().take(each) {
                    let record = Record::to(&name).partition(partition).key(key).payload(json);
                    bulk.push(record)?;
                }
            }
            Ok(())
        });
        sent.expect("the broker has stored it");
        Some(name)
    }

    pub(super) fn source(topic: &str) -> Option<Box<dyn Source>> {
        let servers = std::env::var("KEYLANE_KAFKA").ok()?;
        // A new group starts at the first message.
        let group = format!("{topic}-{}", std::process::id());
        let partitions = (0..PARTITIONS).map(|partition| (topic, partition));
        let source = KafkaSource::builder(&servers, &group).assign(partitions).build();
        Some(Box::new(source.expect("the options are valid")))
    }
}

#[cfg(not(feature = "kafka"))]
pub(crate) mod kafka {
    pub(crate) fn fill(_messages: u64) -> Option<String> {
        None
    }

    pub(super) fn source(_topic: &str) -> Option<Box<dyn keylane::source::Source>> {
        None
    }
}
