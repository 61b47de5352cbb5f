//! Kafka's topics, and its ways to copy one.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use keylane::{BoxError, Consumer, Message, listen};
use keylane_kafka::{KafkaProducer, KafkaSource, Record};
use parking_lot::Mutex;
use rdkafka::admin::{AdminClient, AdminOptions};
use rdkafka::client::DefaultClientContext;
use rdkafka::consumer::{BaseConsumer, CommitMode, Consumer as _, ConsumerContext};
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::producer::{BaseRecord, DefaultProducerContext, Producer as _, ThreadedProducer};
use rdkafka::{ClientConfig, ClientContext, Message as _, Offset, TopicPartitionList};

use super::check::{self, Check};
use super::{CopierFlags, Topics, Way};
use crate::outcome::{Ended, Failure};
use crate::peers::kafka::{PARTITIONS, failed};
use crate::peers::unique_name;

const TIMEOUT: Duration = Duration::from_secs(60);
/// The environment variable with further properties of Keylane's producer: `name=value,...`.
const PROPERTIES: &str = "KEYLANE_PEER_PRODUCER";

pub(super) struct Kafka {
    servers: String,
    producer: KafkaProducer,
    /// Looks up the last stable offsets.
    observer: BaseConsumer,
}

/// Keeps rdkafka from logging each partition's end as an error. `poll` returns every error too.
struct Quiet;

impl ClientContext for Quiet {
    fn error(&self, _: KafkaError, _: &str) {}
}

impl ConsumerContext for Quiet {}

fn client_config(servers: &str, group: &str) -> ClientConfig {
    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", servers).set("group.id", group);
    // By default, librdkafka stops fetching for a second whenever its queue is full.
    config.set("enable.auto.commit", "false").set("fetch.queue.backoff.ms", "10");
    config
}

fn partitions(topic: &str, offset: Offset) -> Ended<TopicPartitionList> {
    let mut list = TopicPartitionList::new();
    list.add_partition_range(topic, 0, PARTITIONS.cast_signed() - 1);
    list.set_all_offsets(offset).map_err(failed("list the partitions"))?;
    Ok(list)
}

/// Returns the offsets in the order of their partitions, with zero for a missing one.
fn offsets(list: &TopicPartitionList) -> Vec<u64> {
    let mut partitions = list.elements();
    partitions.sort_by_key(|partition| partition.partition());
    let raw = partitions.iter().map(|partition| partition.offset().to_raw().unwrap_or(0));
    raw.map(|offset| u64::try_from(offset).unwrap_or(0)).collect()
}

impl Kafka {
    pub(super) fn open(servers: &str) -> Ended<Self> {
        let producer = KafkaProducer::builder(servers).build().map_err(failed("connect"))?;
        let observer = client_config(servers, "observer").create().map_err(failed("connect"))?;
        Ok(Self { servers: servers.to_owned(), producer, observer })
    }
}

impl Topics for Kafka {
    fn create(&self) -> Ended<String> {
        let topic = unique_name("t");
        self.producer.create_topic(&topic, PARTITIONS).map_err(failed("prepare"))?;
        // The broker announces a partition before it accepts writes.
        let start = Instant::now();
        while let Err(failure) = self.readable(&topic) {
            if start.elapsed() >= TIMEOUT {
                return Err(failure);
            }
            std::thread::sleep(Duration::from_millis(20));
            // librdkafka would remember that the topic was unknown.
            self.observer.fetch_metadata(Some(&topic), TIMEOUT).map_err(failed("prepare"))?;
        }
        Ok(topic)
    }

    fn delete(&self, topic: &str) -> Ended {
        let admin: AdminClient<DefaultClientContext> = ClientConfig::new()
            .set("bootstrap.servers", &self.servers)
            .create()
            .map_err(failed("connect"))?;
        let runtime = tokio::runtime::Builder::new_current_thread().build();
        let deleted = admin.delete_topics(&[topic], &AdminOptions::new());
        let deleted = runtime.map_err(failed("start a runtime"))?.block_on(deleted);
        deleted.map(drop).map_err(failed("delete a topic"))
    }

    fn fill(&self, topic: &str, numbers: Range<u64>) -> Ended {
        let sent = self.producer.send_all(|bulk| {
            for number in numbers {
                let key = check::key(number);
                let payload = check::payload(number, 0);
                let record = Record::to(topic).partition(check::queue(number, PARTITIONS));
                bulk.push(record.key(key.as_bytes()).payload(&payload))?;
            }
            Ok(())
        });
        sent.map_err(failed("send"))
    }

    fn send(&self, topic: &str, number: u64, sent_us: u64) -> Ended {
        let key = check::key(number);
        let payload = check::payload(number, sent_us);
        let record = Record::to(topic).partition(check::queue(number, PARTITIONS));
        self.producer.send(record.key(key.as_bytes()).payload(&payload)).map_err(failed("send"))
    }

    /// The count includes the transactions' markers, of which there are some 100 per second.
    fn readable(&self, topic: &str) -> Ended<u64> {
        let ends = self.observer.offsets_for_times(partitions(topic, Offset::End)?, TIMEOUT);
        let ends = ends.map_err(failed("look up the ends"))?;
        for partition in ends.elements() {
            partition.error().map_err(failed("look up an end"))?;
        }
        Ok(offsets(&ends).into_iter().sum())
    }

    fn internal_records(&self) -> Ended<u64> {
        let all = self.observer.fetch_metadata(None, TIMEOUT).map_err(failed("list the topics"))?;
        let mut list = TopicPartitionList::new();
        for topic in all.topics().iter().filter(|topic| topic.name().starts_with("__")) {
            for partition in topic.partitions() {
                list.add_partition(topic.name(), partition.id());
            }
        }
        list.set_all_offsets(Offset::End).map_err(failed("list the partitions"))?;
        let ends = self.observer.offsets_for_times(list, TIMEOUT);
        Ok(offsets(&ends.map_err(failed("look up the ends"))?).into_iter().sum())
    }

    fn committed(&self, group: &str, topic: &str) -> Ended<Vec<u64>> {
        let mut config = client_config(&self.servers, group);
        // Do not wait for the transaction that a killed copier has left open.
        config.set("isolation.level", "read_uncommitted");
        let client: BaseConsumer = config.create().map_err(failed("connect"))?;
        let committed = client.committed_offsets(partitions(topic, Offset::Invalid)?, TIMEOUT);
        Ok(offsets(&committed.map_err(failed("look up the commits"))?))
    }

    fn read(&self, topic: &str, count: Option<u64>, check: &Arc<Mutex<Check>>) -> Ended {
        let mut config = client_config(&self.servers, "reader");
        if count.is_none() {
            config.set("enable.partition.eof", "true").set("fetch.wait.max.ms", "10");
        }
        let reader: BaseConsumer<Quiet> =
            config.create_with_context(Quiet).map_err(failed("connect"))?;
        reader.assign(&partitions(topic, Offset::Offset(0))?).map_err(failed("assign"))?;
        let mut unfinished = PARTITIONS;
        while unfinished > 0 && count.is_none_or(|count| check.lock().count() < count) {
            match reader.poll(TIMEOUT) {
                Some(Ok(output)) => check.lock().on_output(output.payload().unwrap_or_default()),
                Some(Err(KafkaError::PartitionEOF(_))) => unfinished -= 1,
                Some(Err(error)) => return Err(failed("read the outputs")(error)),
                None => return Err(Failure::other("Kafka: read the outputs", "timed out")),
            }
        }
        Ok(())
    }
}

/// Copies the topic until the process ends.
pub(super) fn copy(flags: &CopierFlags) -> Result<(), BoxError> {
    let mut source = KafkaSource::builder(&flags.address, &flags.group).subscribe([&flags.input]);
    let mut producer = KafkaProducer::builder(&flags.address);
    let properties = std::env::var(PROPERTIES).unwrap_or_default();
    for (name, value) in properties.split(',').filter_map(|property| property.split_once('=')) {
        producer = producer.set(name, value);
        if matches!(flags.way, Way::Outputs | Way::Transactions) {
            source = source.set(name, value);
        }
    }
    if flags.way == Way::Lingering {
        producer = producer.set("linger.ms", "5");
    }
    if flags.way == Way::Transactions {
        source = source.exactly_once();
    }
    let topic: &str = flags.output.clone().leak();
    let work = flags.work();
    let consumer = match flags.way {
        Way::Loop => return copy_in_a_loop(flags),
        Way::Outputs | Way::Transactions => {
            let builder = Consumer::builder(source.build()?);
            builder.shards(flags.threads).start(flags.outputs())?
        }
        Way::Send | Way::Lingering => {
            let producer = producer.build()?;
            let listener = listen::handler(move |message: &Message| {
                std::thread::sleep(work);
                producer.send(record(topic, message))
            });
            Consumer::builder(source.build()?).shards(flags.threads).start(listener)?
        }
        Way::Async => {
            let runtime = tokio::runtime::Runtime::new()?;
            let _entered = runtime.enter();
            let send = move |message: Message, producer: KafkaProducer| {
                producer.send_async(record(topic, &message))
            };
            let listener = listen::async_handler(producer.build()?, send);
            Consumer::builder(source.build()?).start(listener)?.wait()?;
            return Ok(());
        }
        way => return Err(format!("Kafka has no way {way:?}").into()),
    };
    consumer.wait()?;
    Ok(())
}

fn record<'a>(topic: &'a str, message: &'a Message) -> Record<'a> {
    let record = Record::to(topic).key(message.key().unwrap_or_default());
    record.payload(message.payload().unwrap_or_default())
}

/// Sends without waiting, and flushes before each commit, once a second.
fn copy_in_a_loop(flags: &CopierFlags) -> Result<(), BoxError> {
    const PAUSE: Duration = Duration::from_millis(1);
    let mut config = client_config(&flags.address, &flags.group);
    let consumer: BaseConsumer = config.set("auto.offset.reset", "earliest").create()?;
    consumer.subscribe(&[&flags.input])?;
    let producer: ThreadedProducer<DefaultProducerContext> = ClientConfig::new()
        .set("bootstrap.servers", &flags.address)
        .set("enable.idempotence", "true")
        .create()?;
    let mut committed_at = Instant::now();
    loop {
        for _ in 0..1_000 {
            let Some(message) = consumer.poll(None) else { continue };
            let message = message?;
            let mut record = BaseRecord::<[u8], [u8]>::to(&flags.output);
            record.key = message.key();
            record.payload = message.payload();
            while let Err((error, refused)) = producer.send(record) {
                if error.rdkafka_error_code() != Some(RDKafkaErrorCode::QueueFull) {
                    return Err(error.into());
                }
                record = refused;
                std::thread::sleep(PAUSE);
            }
        }
        if committed_at.elapsed() >= Duration::from_secs(1) {
            // A single flush with a long timeout would return only at a multiple of 100 ms.
            while producer.flush(Duration::ZERO).is_err() {
                std::thread::sleep(PAUSE);
            }
            consumer.commit_consumer_state(CommitMode::Async)?;
            committed_at = Instant::now();
        }
    }
}
