//! **What does an async service on Kafka gain, beside the loops that people write?**
//!
//! One topic of eight partitions with 1,000 keys, and one handler that
//! awaits a millisecond, three ways on a runtime of two threads:
//!
//! - *one by one*: rdkafka's `StreamConsumer`, and each message is awaited before the next;
//! - *by hand*: the same, but each key has a task of its own, which gets the key's messages through a
//!   channel. Nothing bounds what waits there, and a crash loses it;
//! - *keylane*: `listen::async_each`, with all guarantees.
//!
//! Timed from the first message to the last. Interleaved, medians. With `KEYLANE_KAFKA=host:port` it
//! reads two million messages from that broker; without, a tenth of that from librdkafka's mock cluster,
//! which keeps little more. Such short runs mostly measure how soon all partitions are being read.
#![expect(clippy::print_stdout, reason = "a benchmark prints its figures")]

mod runner;

use std::error::Error;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime};

use benches::{interleave, measure};
use keylane::Consumer;
use keylane_kafka::{KafkaProducer, KafkaSource, Record};
use rdkafka::consumer::{Consumer as _, StreamConsumer};
use rdkafka::message::OwnedMessage;
use rdkafka::producer::{BaseProducer, Producer as _};
use rdkafka::{ClientConfig, Message as _, Offset, TopicPartitionList};
use runner::{MS, TaskPerKey, async_listener, finish, measured_or};
use tokio::runtime::Runtime;
use tokio::sync::Notify;

const PARTITIONS: u32 = 8;
const KEYS: u64 = 1_000;

type Result<T> = std::result::Result<T, Box<dyn Error>>;
/// Reads the topic until the handler has had all of its messages.
type Way = fn(&Runtime, &Topic, &'static Handler) -> Result<()>;

struct Topic {
    servers: String,
    name: String,
}

/// Stands in for a database, and times the run.
#[derive(Default)]
struct Handler {
    messages: u64,
    finished: AtomicU64,
    first_at: OnceLock<Instant>,
    last_at: OnceLock<Instant>,
    done: Notify,
}

impl Handler {
    async fn handle<T>(&self, message: T) {
        self.first_at.get_or_init(Instant::now);
        tokio::time::sleep(MS).await;
        std::hint::black_box(message);
        if self.finished.fetch_add(1, Ordering::Relaxed) + 1 == self.messages {
            self.last_at.get_or_init(Instant::now);
            self.done.notify_one();
        }
    }

    fn throughput(&self) -> Option<f64> {
        Some(self.messages as f64 / (*self.last_at.get()? - *self.first_at.get()?).as_secs_f64())
    }
}

fn main() -> Result<()> {
    let (broker, runtime) = (std::env::var("KEYLANE_KAFKA").ok(), runner::runtime());
    let messages = if broker.is_some() { 2_000_000 } else { 200_000 };
    let (messages, few, rounds) = measured_or((messages, 1_000, 5), (2_000, 20, 1));
    let owner: BaseProducer = ClientConfig::new().set("test.mock.num.brokers", "1").create()?;
    let mock = owner.client().mock_cluster().ok_or("there is no mock cluster")?;
    let name = format!("async-{}", SystemTime::UNIX_EPOCH.elapsed()?.as_millis());
    let topic = Topic { servers: broker.clone().unwrap_or_else(|| mock.bootstrap_servers()), name };
    let producer = KafkaProducer::builder(&topic.servers).set("linger.ms", "50").build()?;
    match broker {
        Some(_) => _ = producer.create_topic(&topic.name, PARTITIONS)?,
        None => mock.create_topic(&topic.name, i32::try_from(PARTITIONS)?, 1)?,
    }
    fill(&producer, &topic.name, messages)?;

    let run = |way: Way, messages| {
        // Leaked, so that no contender pays for a reference count.
        let handler = Box::leak(Box::new(Handler { messages, ..Handler::default() }));
        let [_, cpu] = measure(messages, || way(&runtime, &topic, handler).expect("it reads"));
        [handler.throughput().expect("the run has finished"), cpu]
    };
    let medians: [f64; 6] = interleave(rounds, || {
        let runs = [run(one_by_one, few), run(by_hand, messages), run(keylane, messages)];
        std::array::from_fn(|at| runs[at / 2][at % 2])
    });
    println!("medians of {rounds} interleaved runs of {messages} messages");
    println!("           |      msg/s |   CPU µs per msg");
    for (name, row) in ["one by one", "by hand", "keylane"].iter().zip(medians.chunks(2)) {
        println!("{name:10} | {:10.0} | {:16.1}", row[0], row[1]);
    }
    Ok(())
}

fn fill(producer: &KafkaProducer, topic: &str, messages: u64) -> Result<()> {
    for n in 0..messages {
        let key = (n * 7_919 % KEYS).to_le_bytes();
        let partition = u32::try_from(n % KEYS % u64::from(PARTITIONS))?;
        producer.send(Record::to(topic).partition(partition).key(&key).payload(&[7; 80]))?;
    }
    Ok(producer.flush(Duration::from_secs(60))?)
}

/// Reads every partition from its start, without joining a group.
fn stream_consumer(topic: &Topic) -> Result<StreamConsumer> {
    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", &topic.servers).set("group.id", "loop");
    config.set("fetch.queue.backoff.ms", "10").set("fetch.wait.max.ms", "100");
    let consumer: StreamConsumer = config.create()?;
    let mut partitions = TopicPartitionList::new();
    for partition in 0..i32::try_from(PARTITIONS)? {
        partitions.add_partition_offset(&topic.name, partition, Offset::Beginning)?;
    }
    consumer.assign(&partitions)?;
    Ok(consumer)
}

fn one_by_one(runtime: &Runtime, topic: &Topic, handler: &'static Handler) -> Result<()> {
    runtime.block_on(async {
        let consumer = stream_consumer(topic)?;
        for _ in 0..handler.messages {
            handler.handle(consumer.recv().await?.payload()).await;
        }
        Ok(())
    })
}

fn by_hand(runtime: &Runtime, topic: &Topic, handler: &'static Handler) -> Result<()> {
    runtime.block_on(async {
        let consumer = stream_consumer(topic)?;
        let mut tasks = TaskPerKey::new();
        for _ in 0..handler.messages {
            tasks.send(consumer.recv().await?.detach(), OwnedMessage::key, |it| handler.handle(it));
        }
        tasks.join().await;
        Ok(())
    })
}

fn keylane(runtime: &Runtime, topic: &Topic, handler: &'static Handler) -> Result<()> {
    // A group of its own in each run: it starts at the first message.
    static RUNS: AtomicU64 = AtomicU64::new(0);
    let group = format!("{}-{}", topic.name, RUNS.fetch_add(1, Ordering::Relaxed));
    let partitions = (0..PARTITIONS).map(|partition| (&topic.name, partition));
    let source = KafkaSource::builder(&topic.servers, &group).assign(partitions).build()?;
    let listener = async_listener(runtime, 1_000, |message| handler.handle(message));
    let consumer = Consumer::builder(source).start(listener)?;
    runtime.block_on(handler.done.notified());
    finish(&consumer);
    Ok(())
}
