//! A filled topic, and timed runs that read it to its end.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use benches::{by_hand, thread_cpu_time};
use keylane::{Consumer, ConsumerBuilder, Headers};
use keylane_kafka::{KafkaProducer, KafkaSource, KafkaSourceBuilder, Record};
use rdkafka::consumer::{BaseConsumer, Consumer as _};
use rdkafka::{ClientConfig, Message as _, Offset, TopicPartitionList};

use super::{Result, bare};

const ANSWER: Duration = Duration::from_secs(30);
/// The timeout of a run.
pub(crate) const PATIENCE: Duration = Duration::from_secs(120);
/// Fetch settings for librdkafka. They remove fetch delays from the bare loop, because Keylane's
/// source avoids those delays too.
const SETTINGS: [(&str, &str); 3] = [
    ("fetch.queue.backoff.ms", "10"),
    ("fetch.wait.max.ms", "100"),
    ("queued.max.messages.kbytes", "16384"),
];

/// What a topic's messages look like.
#[derive(Clone, Copy)]
pub(crate) struct Shape {
    pub(crate) name: &'static str,
    /// The number of distinct keys.
    pub(crate) keys: u64,
    /// Encodes a key's number.
    pub(crate) key: fn(u64) -> Vec<u8>,
    /// The size of a payload.
    pub(crate) bytes: usize,
    pub(crate) headers: usize,
}

impl Shape {
    fn key_of(self, message: u64) -> Vec<u8> {
        (self.key)(message.wrapping_mul(7_919) % self.keys)
    }
}

type Started = std::result::Result<Consumer, keylane::Error>;

/// What a run of Keylane has measured.
pub(crate) struct Consumed {
    pub(crate) took: Duration,
    pub(crate) fetched_bytes: u64,
    /// The CPU time of the source thread.
    pub(crate) source: Duration,
    /// The longest time without a call, from the consumer's start.
    pub(crate) longest_pause: Duration,
}

pub(crate) struct Topic {
    servers: String,
    name: String,
    shape: Shape,
    partitions: u32,
    pub(crate) messages: u64,
    /// An empty topic that Keylane reads too.
    beside: Option<String>,
}

impl Topic {
    /// Returns a topic with this many messages and partitions. Produces the messages unless the
    /// topic already has them.
    pub(crate) fn filled(
        servers: &str,
        shape: Shape,
        partitions: u32,
        messages: u64,
    ) -> Result<Self> {
        let name = format!("keylane-{}-{partitions}-{messages}", shape.name);
        let topic =
            Self { servers: servers.to_owned(), name, shape, partitions, messages, beside: None };
        match topic.ends().map(|ends| ends.iter().sum::<u64>()) {
            Ok(there) if there == messages => return Ok(topic),
            Ok(0) | Err(_) => {}
            Ok(there) => {
                return Err(format!("topic {} has {there} messages: delete it", topic.name).into());
            }
        }
        let producer = KafkaProducer::builder(servers).set("linger.ms", "50").build()?;
        producer.create_topic(&topic.name, partitions)?; // It may exist and be empty.
        let header = |n| (format!("header-{n}"), Some("0123456789"));
        let headers: Headers = (0..shape.headers).map(header).collect();
        let payload = vec![b'x'; shape.bytes];
        producer.send_all(|bulk| {
            for n in 0..messages {
                let key = shape.key_of(n);
                let record =
                    Record::to(&topic.name).partition(u32::try_from(n % u64::from(partitions))?);
                bulk.push(record.key(&key).payload(&payload).headers(&headers))?;
            }
            Ok(())
        })?;
        Ok(topic)
    }

    /// Makes all later clients use this address.
    pub(crate) fn connect_through(&mut self, servers: String) {
        self.servers = servers;
    }

    /// Makes Keylane also read the first partition of an empty topic.
    pub(crate) fn read_beside(&mut self, empty: &Self) {
        self.beside = Some(empty.name.clone());
    }

    /// Returns the total size of all keys and payloads.
    pub(crate) fn bytes(&self) -> usize {
        (0..self.messages).map(|n| self.shape.key_of(n).len() + self.shape.bytes).sum()
    }

    fn config(&self) -> ClientConfig {
        let mut config = ClientConfig::new();
        config.set("bootstrap.servers", &self.servers);
        SETTINGS.iter().for_each(|(name, value)| _ = config.set(*name, *value));
        config
    }

    fn ends(&self) -> Result<Vec<u64>> {
        let reader: BaseConsumer = self.config().create()?;
        let end = |index: u32| {
            let (_, end) = reader.fetch_watermarks(&self.name, i32::try_from(index)?, ANSWER)?;
            Ok(u64::try_from(end)?)
        };
        (0..self.partitions).map(end).collect()
    }

    fn plain_consumer(&self) -> Result<BaseConsumer> {
        let mut config = self.config();
        config.set("group.id", "bare").set("enable.auto.commit", "false");
        Ok(config.create()?)
    }

    pub(crate) fn bare(&self) -> Result<Duration> {
        let consumer = self.plain_consumer()?;
        bare::read(&consumer, &self.name, self.partitions, self.messages, self.shape.bytes)
    }

    /// Reads the topic with a plain poll loop, which hashes each key to the channel of a thread.
    pub(crate) fn by_hand(&self, threads: usize, call: impl Fn() + Sync) -> Result<Duration> {
        let consumer = self.plain_consumer()?;
        let mut all = TopicPartitionList::new();
        for index in 0..i32::try_from(self.partitions)? {
            all.add_partition_offset(&self.name, index, Offset::Beginning)?;
        }
        consumer.assign(&all)?;
        let mut start = None;
        let messages = (0..self.messages).map(|_| {
            let message = consumer.poll(ANSWER).expect("a message").expect("no error");
            start.get_or_insert_with(Instant::now);
            (message.key().map(<[u8]>::to_vec), message.payload().map(<[u8]>::to_vec))
        });
        by_hand(threads, 64, messages, |_| call());
        Ok(start.map_or(Duration::ZERO, |start| start.elapsed()))
    }

    /// Reads the topic with Keylane. The listener that `start` passes must count each message.
    pub(crate) fn consume(
        &self,
        configure: impl FnOnce(KafkaSourceBuilder) -> Result<ConsumerBuilder>,
        start: impl FnOnce(ConsumerBuilder, Arc<Seen>) -> Started,
    ) -> Result<Consumed> {
        let group = format!("bench-{}-{:?}", std::process::id(), Instant::now());
        let group: String = group.chars().filter(char::is_ascii_alphanumeric).collect();
        let partitions = (0..self.partitions).map(|index| (&self.name, index));
        let partitions = partitions.chain(self.beside.iter().map(|name| (name, 0)));
        let builder = configure(KafkaSource::builder(&self.servers, &group).assign(partitions))?;
        let seen = Arc::new(Seen(std::array::from_fn(|_| Counter::default())));
        let consumer = start(builder, Arc::clone(&seen))?;
        let total = || seen.0.iter().map(|counter| counter.0.load(Ordering::Relaxed)).sum::<u64>();
        let deadline = Instant::now() + PATIENCE;
        let mut longest_pause = Duration::ZERO;
        let mut wait = |until: u64, nap: Duration| {
            let mut progress = (total(), Instant::now());
            while progress.0 < until {
                assert!(Instant::now() < deadline, "{} of {}", total(), self.messages);
                std::thread::sleep(nap);
                longest_pause = longest_pause.max(progress.1.elapsed());
                if total() > progress.0 {
                    progress = (total(), Instant::now());
                }
            }
            Instant::now()
        };
        let start = wait(1, Duration::from_micros(100));
        let took = wait(self.messages, Duration::from_millis(1)) - start;
        let source = thread_cpu_time("keylane-source").unwrap_or_default();
        let report = consumer.stop(ANSWER)?;
        assert_eq!((report.unfinished, report.all_committed()), (0, true), "{report}");
        let metrics = consumer.metrics();
        // Check that the listener received exactly as many messages as the topic has.
        assert_eq!((metrics.succeeded, total()), (self.messages, self.messages));
        self.check_commits(&group)?;
        Ok(Consumed { took, fetched_bytes: metrics.fetched_bytes, source, longest_pause })
    }

    /// Checks the group's committed offsets by reading them from the broker.
    fn check_commits(&self, group: &str) -> Result<()> {
        let reader: BaseConsumer = self.config().set("group.id", group).create()?;
        let mut asked = TopicPartitionList::new();
        for index in 0..self.partitions {
            asked.add_partition(&self.name, i32::try_from(index)?);
        }
        let committed = reader.committed_offsets(asked, ANSWER)?;
        let stored: i64 = committed.elements().iter().filter_map(|one| one.offset().to_raw()).sum();
        assert_eq!(u64::try_from(stored)?, self.messages, "{committed:?}");
        Ok(())
    }
}

/// The number of handled messages, in several counters so that threads rarely share one.
pub(crate) struct Seen([Counter; 64]);

#[derive(Default)]
#[repr(align(128))]
struct Counter(AtomicU64);

impl Seen {
    pub(crate) fn count(&self, shard: usize) {
        self.0[shard % self.0.len()].0.fetch_add(1, Ordering::Relaxed);
    }
}
