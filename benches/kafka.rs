//! Compares the whole engine on a Kafka topic with a minimal loop over librdkafka.
//!
//! The topic has 100-byte messages with keys, in one or eight partitions. Three readers consume it
//! to its end:
//!
//! - *bare*: one thread that uses librdkafka's batched read, and frees each message at once. It has
//!   no routing, ordering or commits.
//! - *keylane*: the whole engine with 16 shards, and a listener that does nothing.
//! - *no headers*: like *keylane*, but the source skips message headers, as the bare loop does.
//!
//! All readers use the same fetch sizes and a fixed assignment, and are timed from their first
//! message to their last. Their runs are interleaved, and the medians are compared. Every run
//! checks the number of messages received. Keylane's runs also check that the broker has stored the
//! commits.
//!
//! *Fetched per byte* is the size of the fetch responses, divided by the size of the delivered keys
//! and payloads. It shows the worst run. Kafka's record format alone gives a value of about 1.1.
//!
//! `KEYLANE_KAFKA=host:port` names the broker. Arguments: `[messages] [repetitions]`.
#![expect(clippy::print_stdout, reason = "a benchmark prints its figures")]
#![deny(unsafe_code)]

use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use benches::{cpu_time, median};
use keylane::{Consumer, Handled, Listener, Message, Outcome, listen};
use keylane_kafka::{KafkaProducer, KafkaSource, Record};
use rdkafka::consumer::{BaseConsumer, Consumer as _};
use rdkafka::{ClientConfig, TopicPartitionList};

const KEYS: u64 = 10_000;
const BYTES: usize = 100;
const ANSWER: Duration = Duration::from_secs(30);
/// The timeout of a run.
const PATIENCE: Duration = Duration::from_secs(120);
/// Fetch settings for librdkafka. They remove fetch delays from the bare loop, because Keylane's
/// source avoids those delays too.
const SETTINGS: [(&str, &str); 3] = [
    ("fetch.queue.backoff.ms", "10"),
    ("fetch.wait.max.ms", "100"),
    ("queued.max.messages.kbytes", "16384"),
];

type Result<T> = std::result::Result<T, Box<dyn Error>>;

fn main() -> Result<()> {
    let servers = std::env::var("KEYLANE_KAFKA").map_err(
        |_| "this needs a broker: KEYLANE_KAFKA=host:port (cargo xtask brokers up kafka)",
    )?;
    let mut numbers = std::env::args().skip(1).filter_map(|argument| argument.parse().ok());
    let messages = numbers.next().unwrap_or(2_000_000);
    let repetitions = numbers.next().unwrap_or(7);
    println!("{messages} messages of {BYTES} bytes, medians of {repetitions} interleaved runs");
    println!(
        "partitions | reader     |   M/s |   CPU ns per msg | fetched per byte | of bare (each round)"
    );
    for partitions in [1, 8] {
        let topic = Topic::filled(&servers, partitions, messages)?;
        let mut sides = ["bare", "keylane", "no headers"].map(|name| (name, Runs::default()));
        for _ in 0..repetitions {
            sides[0].1.add(messages, || Ok((topic.bare()?, None)))?;
            sides[1].1.add(messages, || topic.keylane(true))?;
            sides[2].1.add(messages, || topic.keylane(false))?;
        }
        let bare = sides[0].1.rates.clone();
        for (name, mut runs) in sides {
            let each =
                runs.rates.iter().zip(&bare).map(|(rate, bare)| format!("{:.2}", rate / bare));
            let each = each.collect::<Vec<_>>().join(" ");
            let (rate, cpu) = (median(&mut runs.rates), median(&mut runs.cpu));
            let share = rate / median(&mut bare.clone()) * 100.0;
            let per_byte = |bytes: u64| format!("{:.2}", bytes as f64 / topic.bytes() as f64);
            let fetched = runs.fetched_max.map(per_byte).unwrap_or_default();
            println!(
                "{partitions:10} | {name:10} | {rate:5.2} | {cpu:16.0} | {fetched:>16} | \
                 {share:3.0}% ({each})"
            );
        }
    }
    Ok(())
}

/// One reader's results: throughput in million messages per second, and CPU time in nanoseconds per
/// message.
#[derive(Default)]
struct Runs {
    rates: Vec<f64>,
    cpu: Vec<f64>,
    fetched_max: Option<u64>,
}

/// A run's duration, and its fetched bytes if the reader counts them.
type Run = (Duration, Option<u64>);

impl Runs {
    fn add(&mut self, messages: u64, run: impl FnOnce() -> Result<Run>) -> Result<()> {
        let before = cpu_time().unwrap_or_default();
        let (took, fetched) = run()?;
        let cpu = cpu_time().unwrap_or_default().saturating_sub(before).as_secs_f64();
        let rate = messages as f64 / took.as_secs_f64() / 1e6;
        self.fetched_max = self.fetched_max.max(fetched);
        self.rates.push(rate);
        self.cpu.push(cpu / messages as f64 * 1e9);
        Ok(())
    }
}

fn key(n: u64) -> String {
    format!("key-{}", n.wrapping_mul(7_919) % KEYS)
}

struct Topic {
    servers: String,
    name: String,
    partitions: u32,
    messages: u64,
}

impl Topic {
    /// Returns a topic with this many messages and partitions. Produces the messages unless the
    /// topic already has them.
    fn filled(servers: &str, partitions: u32, messages: u64) -> Result<Self> {
        let name = format!("keylane-bench-{partitions}-{messages}");
        let topic = Self { servers: servers.to_owned(), name, partitions, messages };
        let there = topic.ends().map_or(0, |ends| ends.iter().sum());
        if there == messages {
            return Ok(topic);
        }
        if there != 0 {
            return Err(format!("topic {} has {there} messages: delete it", topic.name).into());
        }
        let producer = KafkaProducer::builder(servers).set("linger.ms", "50").build()?;
        producer.create_topic(&topic.name, partitions)?; // It may exist and be empty.
        producer.send_all(|bulk| {
            for n in 0..messages {
                let key = key(n);
                let record =
                    Record::to(&topic.name).partition(u32::try_from(n % u64::from(partitions))?);
                bulk.push(record.key(key.as_bytes()).payload(&[b'x'; BYTES]))?;
            }
            Ok(())
        })?;
        Ok(topic)
    }

    /// Returns the total size of all keys and payloads.
    fn bytes(&self) -> usize {
        (0..self.messages).map(|n| key(n).len() + BYTES).sum()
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

    fn bare(&self) -> Result<Duration> {
        let mut config = self.config();
        config.set("group.id", "bare").set("enable.auto.commit", "false");
        let consumer: BaseConsumer = config.create()?;
        bare::read(&consumer, &self.name, self.partitions, self.messages)
    }

    fn keylane(&self, headers: bool) -> Result<Run> {
        let group = format!("bench-{}-{:?}", std::process::id(), Instant::now());
        let group: String = group.chars().filter(char::is_ascii_alphanumeric).collect();
        let partitions = (0..self.partitions).map(|index| (&self.name, index));
        let source = KafkaSource::builder(&self.servers, &group)
            .assign(partitions)
            .headers(headers)
            .build()?;
        let seen: Arc<Vec<Seen>> = Arc::new((0..SHARDS).map(|_| Seen::default()).collect());
        let counting = Arc::clone(&seen);
        let consumer = Consumer::builder(source)
            .shards(SHARDS)
            // Fetch as many messages at once as the bare loop does, and allow 16 fetches in flight.
            .fetch_max(BATCH)
            .in_flight_max(16 * BATCH)
            .start(listen::per_shard(move |shard| Nothing(Arc::clone(&counting), shard)))?;
        let total = || seen.iter().map(|seen| seen.0.load(Ordering::Relaxed)).sum::<u64>();
        let deadline = Instant::now() + PATIENCE;
        let wait = |until: u64, nap: Duration| {
            while total() < until {
                assert!(Instant::now() < deadline, "{} of {}", total(), self.messages);
                std::thread::sleep(nap);
            }
            Instant::now()
        };
        let start = wait(1, Duration::from_micros(100));
        let took = wait(self.messages, Duration::from_millis(1)) - start;
        let report = consumer.stop(ANSWER)?;
        assert_eq!((report.unfinished, report.all_committed()), (0, true), "{report}");
        let metrics = consumer.metrics();
        // Check that the listener received exactly as many messages as the topic has.
        assert_eq!((metrics.succeeded, total()), (self.messages, self.messages));
        self.check_commits(&group)?;
        Ok((took, Some(metrics.fetched_bytes)))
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

const SHARDS: usize = 16;
/// The maximum number of messages per read, for both Keylane and the bare loop.
const BATCH: usize = 4_096;

/// The number of messages that a shard has handled. Each counter has its own cache line.
#[derive(Default)]
#[repr(align(128))]
struct Seen(AtomicU64);

/// A listener that only counts its messages.
struct Nothing(Arc<Vec<Seen>>, usize);

impl Listener for Nothing {
    fn on_message(&mut self, _: &Message, _: &mut keylane::Context<'_>) -> Handled {
        let seen = &self.0[self.1].0;
        // Only this shard writes the counter, so no atomic increment is needed.
        seen.store(seen.load(Ordering::Relaxed) + 1, Ordering::Relaxed);
        Ok(Outcome::Done)
    }
}

/// The baseline: a minimal read loop over librdkafka, written only for speed.
#[expect(unsafe_code, reason = "no safe wrapper has the batched read")]
mod bare {
    use std::ffi::CString;
    use std::hint::black_box;
    use std::ptr;
    use std::time::{Duration, Instant};

    use rdkafka::consumer::{BaseConsumer, Consumer as _};
    use rdkafka::{Offset, TopicPartitionList};
    use rdkafka_sys as sys;

    use super::BATCH;

    /// How long a read waits for its batch to fill, in milliseconds.
    const WAIT_MS: i32 = 5;

    pub(super) fn read(
        consumer: &BaseConsumer,
        topic: &str,
        partitions: u32,
        messages: u64,
    ) -> super::Result<Duration> {
        let rk = consumer.client().native_ptr();
        // SAFETY: the client is alive. The returned queue is destroyed below.
        let queue = unsafe { sys::rd_kafka_queue_new(rk) };
        let name = CString::new(topic)?;
        let mut all = TopicPartitionList::new();
        for index in 0..i32::try_from(partitions)? {
            all.add_partition_offset(topic, index, Offset::Beginning)?;
            // SAFETY: the client and the name are alive. The returned reference is released below.
            let partition = unsafe { sys::rd_kafka_queue_get_partition(rk, name.as_ptr(), index) };
            assert!(!partition.is_null(), "{topic}/{index} has no queue");
            // SAFETY: both queues are alive.
            unsafe { sys::rd_kafka_queue_forward(partition, queue) };
            // SAFETY: this function owns the reference, and releases it only once.
            unsafe { sys::rd_kafka_queue_destroy(partition) };
        }
        consumer.assign(&all)?;
        drop(all);
        let took = drain(queue, messages);
        consumer.unassign()?;
        // SAFETY: this function owns the queue, and destroys it only once, while the client is
        // alive.
        unsafe { sys::rd_kafka_queue_destroy(queue) };
        Ok(took)
    }

    /// Reads the given number of messages, and returns the time from the first message to the last.
    fn drain(queue: *mut sys::rd_kafka_queue_t, messages: u64) -> Duration {
        let mut batch = vec![ptr::null_mut(); BATCH];
        let (mut start, mut seen, mut offsets) = (None, 0, 0_u64);
        let deadline = Instant::now() + super::PATIENCE;
        while seen < messages {
            assert!(Instant::now() < deadline, "{seen} of {messages}");
            let at = batch.as_mut_ptr();
            // SAFETY: the queue is alive, `at` has room for a batch, and no other thread reads the
            // queue.
            let read = unsafe { sys::rd_kafka_consume_batch_queue(queue, WAIT_MS, at, BATCH) };
            let read = usize::try_from(read).unwrap_or(0);
            if read > 0 {
                start.get_or_insert_with(Instant::now);
            }
            for message in &batch[..read] {
                // SAFETY: the read above returned this message, and it is not destroyed yet.
                let fields = unsafe { &**message };
                assert!(fields.len == super::BYTES, "an error among the messages");
                offsets = offsets.wrapping_add(fields.offset.cast_unsigned());
                black_box(fields.payload);
                // SAFETY: this function owns the message, and destroys it only once.
                unsafe { sys::rd_kafka_message_destroy(*message) };
            }
            seen += read as u64;
        }
        black_box(offsets);
        assert_eq!(seen, messages);
        start.map_or(Duration::ZERO, |start| start.elapsed())
    }
}
