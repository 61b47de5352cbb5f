//! The Kafka stage: a new topic for each run, with one partition per queue.

use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use keylane_kafka::{Bulk, ClientProperties, KafkaProducer, KafkaSource, Record};
use keylane_source::{Offset, QueueId, Source, Watermark};
use rdkafka::config::ClientConfig;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::{Offset as KafkaOffset, TopicPartitionList};

use super::broker::{address, produced_at, unique_name};
use super::{PROPERTIES, Producing, Stored, Writer};
use crate::brokers::Broker;
use crate::load::workload::Workload;
use crate::outcome::{Ended, Failure};

const VARIABLE: &str = "KEYLANE_KAFKA";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// A topic, and the group of the same name.
pub(in crate::load) struct KafkaStage {
    servers: String,
    properties: ClientProperties,
    name: String,
    partitions: u32,
    /// A client for offset lookups. It reads no messages, and does not join the group.
    lookup: BaseConsumer,
}

struct KafkaWriter {
    producer: KafkaProducer,
    topic: String,
    ends: Vec<u64>,
}

fn failed<E: std::fmt::Display>(doing: &str) -> impl Fn(E) -> Failure {
    move |error| Failure::other(format!("Kafka: {doing}"), error)
}

/// Reads the client properties, such as credentials, from the file that the environment names.
fn properties() -> Ended<ClientProperties> {
    std::env::var_os(PROPERTIES)
        .map_or_else(|| Ok(ClientProperties::default()), |path| read(Path::new(&path)))
}

fn read(path: &Path) -> Ended<ClientProperties> {
    ClientProperties::read(path).map_err(|error| Failure::usage(format!("{PROPERTIES}: {error}")))
}

impl KafkaStage {
    pub(super) fn open(workload: &Workload) -> Ended<Self> {
        let properties = properties()?;
        let servers = match properties.servers() {
            Some(servers) => std::env::var(VARIABLE).unwrap_or_else(|_| servers.to_owned()),
            None => address(Broker::Kafka, VARIABLE)?,
        };
        let name = unique_name();
        let partitions = u32::try_from(workload.queues.len()).unwrap_or(u32::MAX);
        let mut config = ClientConfig::new();
        config.extend(properties.consumer().map(|(name, value)| (name.into(), value.into())));
        config.set("bootstrap.servers", &servers);
        let lookup = config.set("group.id", &name).create().map_err(failed("connect"))?;
        let stage = Self { servers, properties, name, partitions, lookup };
        match stage.producer()?.create_topic(&stage.name, partitions) {
            Ok(true) => Ok(stage),
            Ok(false) => Err(failed(&stage.name)("the topic exists")),
            Err(error) => Err(failed("prepare the run")(error)),
        }
    }

    fn producer(&self) -> Ended<KafkaProducer> {
        let producer = KafkaProducer::builder(&self.servers).properties(&self.properties);
        producer.build().map_err(failed("create a producer"))
    }

    pub(super) fn writer(&self) -> Ended<Box<dyn Writer>> {
        let (producer, ends) = (self.producer()?, vec![0; self.partitions as usize]);
        Ok(Box::new(KafkaWriter { producer, topic: self.name.clone(), ends }))
    }

    pub(super) fn source(&self) -> Ended<Box<dyn Source>> {
        let builder = KafkaSource::builder(&self.servers, &self.name).subscribe([&self.name]);
        let builder = builder.properties(&self.properties);
        Ok(Box::new(builder.build().map_err(failed("join the group"))?))
    }

    pub(super) fn stored(&self) -> Ended<Vec<Stored>> {
        let mut asked = TopicPartitionList::new();
        let index = |partition: u32| i32::try_from(partition).unwrap_or(i32::MAX);
        for partition in 0..self.partitions {
            asked.add_partition(&self.name, index(partition));
        }
        let committed = self.lookup.committed_offsets(asked, REQUEST_TIMEOUT);
        let committed = committed.map_err(failed("look up the group's offsets"))?;
        let stored = |partition: u32| {
            let ends = self.lookup.fetch_watermarks(&self.name, index(partition), REQUEST_TIMEOUT);
            let (_, end) = ends.map_err(failed("look up an end"))?;
            let found = committed.find_partition(&self.name, index(partition));
            let committed = found.and_then(|found| match found.offset() {
                KafkaOffset::Offset(offset) => Watermark::from_i64(offset),
                _ => None,
            });
            let queue = QueueId::new(&self.name, partition);
            Ok(Stored { queue, committed, end: u64::try_from(end).unwrap_or(0) })
        };
        (0..self.partitions).map(stored).collect()
    }
}

impl Writer for KafkaWriter {
    fn write(mut self: Box<Self>, producing: &Producing<'_>, _there: Vec<u64>) -> Ended {
        let mut pushed = Ok(0);
        let sent = self.producer.clone().send_all(|bulk| {
            pushed = self.push_all(bulk, producing);
            Ok(())
        });
        sent.map_err(failed("send"))?;
        (producing.written)(pushed?);
        Ok(())
    }
}

impl KafkaWriter {
    /// Sends the messages, and lets the producer batch them. The topic is new, and its only
    /// producer is idempotent, so a message's offset is known before it is sent. Returns their number.
    fn push_all(&mut self, bulk: &mut Bulk<'_>, producing: &Producing<'_>) -> Ended<u64> {
        let mut written = 0;
        producing.workload.each(|item| {
            if let Some(pace) = producing.pace {
                let wait = pace.due(written).saturating_duration_since(Instant::now());
                if !wait.is_zero() {
                    thread::sleep(wait);
                }
            }
            let queue = QueueId::new(&self.topic, item.queue);
            let end = &mut self.ends[item.queue as usize];
            let offset = Offset::new(*end).unwrap_or(Offset::MAX);
            *end += 1;
            producing.recorder.produced(queue, offset);
            if producing.pace.is_some() || offset == Offset::ZERO {
                producing.produced.note(queue, offset, produced_at(producing.pace, written));
            }
            let record = Record::to(&self.topic).partition(item.queue).payload(&item.payload);
            let record = match &item.key {
                Some(key) => record.key(key),
                None => record,
            };
            bulk.push(record).map_err(failed("send"))?;
            written += 1;
            if written.is_multiple_of(1_024) {
                (producing.written)(written);
            }
            Ok(())
        })?;
        Ok(written)
    }
}
