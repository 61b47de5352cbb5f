//! Bytes fetched for a backlog with a slow listener, against a plain consumer that reads the same topic.
//!
//! Buffers have their default sizes. The listener is slow for [`SLOW_FOR`], or with `KEYLANE_FULL=1`
//! throughout; in the [`WIDE`] cases, at least until every partition has been served. Times are printed,
//! not checked. The mock cluster ignores a partition's fetch size, so these cases need real brokers.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use keylane::{Consumer, Message, Outcome, listen};
use keylane_kafka::{KafkaProducer, KafkaSource, Record};
use keylane_lab::brokers::{Brokers, Kafka, Placement, TIMEOUT, client_config, unique_name};
use keylane_source::{FetchLimits, Source, SourceError, SourceEvent};
use keylane_testkit::tap::Tap;
use parking_lot::Mutex;
use rdkafka::consumer::{BaseConsumer, Consumer as _, ConsumerContext};
use rdkafka::{ClientContext, Offset, Statistics, TopicPartitionList};

use super::retry;
use crate::stages::{Cluster, is_deep, is_full, is_selected, number};

mod bursts;
mod wide;

const THREADS: usize = 64;
const SLOW_FOR: Duration = Duration::from_secs(20);

#[derive(Debug, Clone, Copy)]
struct Case {
    name: &'static str,
    codec: &'static str,
    messages: usize,
    /// Whether payloads are 4 kB of random bytes, instead of 1 kB that compresses about ten times.
    is_random: bool,
    /// The number of partitions with a backlog. The topic has one more, which gets live messages.
    partitions: usize,
    /// Whether the first partition has half of the backlog.
    is_skewed: bool,
    keys_per_partition: usize,
    /// The producer's `batch.size`.
    batch: usize,
    /// Whether `max.partition.fetch.bytes` has the value that the warning about discards names.
    has_small_parts: bool,
    /// How many partitions fail until the others are finished.
    stuck: usize,
    has_rebalance: bool,
    call: Duration,
    ratio_max: f64,
}

const PLAIN: Case = Case {
    name: "uncompressed",
    codec: "none",
    messages: 150_000,
    is_random: false,
    partitions: 32,
    is_skewed: false,
    keys_per_partition: 100,
    batch: 500_000,
    has_small_parts: false,
    stuck: 0,
    has_rebalance: false,
    call: Duration::from_millis(50),
    ratio_max: 1.15,
};
const ZSTD: Case = Case { name: "zstd backlog", codec: "zstd", messages: 450_000, ..PLAIN };
const SMALL: Case = Case { messages: 150_000, ..ZSTD };
/// At 1 MiB each, the responses of its partitions would not fit the buffers.
const WIDE: Case =
    Case { is_random: true, batch: 16_384, has_small_parts: true, ratio_max: 1.3, ..PLAIN };
const DEEP: [Case; 16] = [
    Case {
        name: "500 partitions that overflow",
        partitions: 500,
        has_small_parts: false,
        // Serving each partition once fetches most of the topic, so fetching must outpace the listener.
        call: Duration::from_millis(250),
        ratio_max: 3.5,
        ..WIDE
    },
    Case { name: "200 deep partitions", partitions: 200, messages: 75_000, ..WIDE },
    Case { name: "500 deep partitions", partitions: 500, messages: 150_000, ..WIDE },
    Case { name: "calls of 2 s", call: Duration::from_secs(2), ..PLAIN },
    Case { name: "100 partitions", partitions: 100, messages: 300_000, ..PLAIN },
    Case { name: "5,000 msg/s", call: Duration::from_millis(12), ..ZSTD },
    Case { name: "fast listener", call: Duration::ZERO, ..ZSTD },
    Case { name: "stuck partitions", stuck: 8, ..PLAIN },
    // The next owner fetches what the first one has buffered.
    Case { name: "lz4, rebalance", codec: "lz4", has_rebalance: true, ratio_max: 1.6, ..SMALL },
    Case { name: "gzip, skewed", codec: "gzip", is_skewed: true, ..SMALL },
    Case { name: "snappy, small batches", codec: "snappy", batch: 16_384, ..SMALL },
    Case { name: "odd batches", batch: 20_000, ..PLAIN },
    Case { name: "one partition", partitions: 1, messages: 100_000, ..PLAIN },
    Case { name: "two keys per partition", keys_per_partition: 2, ..SMALL },
    Case { name: "500 partitions, zstd", partitions: 500, ..SMALL },
    Case { name: "500 partitions, small batches", partitions: 500, batch: 16_384, ..PLAIN },
];

#[test]
#[ignore = "needs KEYLANE_KAFKA_CLUSTER"]
fn a_backlog_on_a_real_cluster_is_fetched_about_once() {
    let (_cluster, servers) = real_servers();
    _ = env_logger::try_init();
    let mut cases = vec![PLAIN, ZSTD];
    cases.extend(DEEP.into_iter().filter(|_| is_deep()));
    cases.retain(|case| is_selected(case.name));
    let concurrency = number("KEYLANE_FAULT_CONCURRENCY").unwrap_or(4);
    let mut failed = Vec::new();
    for cases in cases.chunks(concurrency) {
        scope(|scope| {
            for (case, run) in
                Vec::from_iter(cases.iter().map(|it| (it, scope.spawn(|| it.run(&servers)))))
            {
                let ratio = run.join().unwrap();
                // Less than the whole topic would mean that responses were not counted.
                failed.extend(
                    (!(0.5..=case.ratio_max).contains(&ratio)).then_some((case.name, ratio)),
                );
            }
        });
    }
    assert_eq!(failed, []);
}

/// Returns the reserved cluster and its address, or else that of the single broker of a manual run.
fn real_servers() -> (Option<Cluster>, String) {
    match std::env::var("KEYLANE_KAFKA") {
        Ok(single) if std::env::var_os("KEYLANE_KAFKA_CLUSTER").is_none() => (None, single),
        _ => {
            let cluster = Cluster::reserve();
            let address = cluster.address();
            (Some(cluster), address)
        }
    }
}

struct Topic {
    name: String,
    brokers: Kafka,
}

impl Topic {
    fn create(servers: &str, partitions: usize) -> Self {
        let brokers =
            if servers.contains(',') { Cluster::connect() } else { Kafka::at(servers).unwrap() };
        let (name, partitions) = (unique_name("traffic"), partitions.try_into().unwrap());
        brokers.create_topic(&name, partitions, Placement::Unreplicated).unwrap();
        Self { name, brokers }
    }

    fn delete(&self) {
        self.brokers.discard_topics(&[&self.name]);
    }
}

/// What the listeners of a group have handled.
struct Progress {
    started: Instant,
    /// Whether each message is done, indexed by the number at the start of its payload.
    is_done: Vec<AtomicBool>,
    done: AtomicUsize,
    is_stuck: AtomicBool,
    first_arrivals: Mutex<Vec<Option<Duration>>>,
    live_latencies: Mutex<Vec<Duration>>,
    stalls: Mutex<Vec<String>>,
}

impl Progress {
    /// Returns the number of partitions of which no message has left the source yet.
    fn unserved(&self) -> usize {
        self.first_arrivals.lock().iter().filter(|first| first.is_none()).count()
    }
}

/// Returns a producer without idempotence, which would take a second to start.
fn live_producer(servers: &str) -> KafkaProducer {
    KafkaProducer::builder(servers).set("enable.idempotence", "false").build().unwrap()
}

/// The number at the start of the payload.
fn number_of(message: &Message) -> u64 {
    let number = message.payload().unwrap().split(|byte| *byte == b' ').next().unwrap();
    str::from_utf8(number).unwrap().parse().unwrap()
}

/// Times messages as they leave the source. It removes the live ones, which would otherwise wait for
/// a thread and pause their partition.
struct Arrivals(Arc<Progress>);

impl Tap for Arrivals {
    fn poll(
        &mut self,
        source: &mut dyn Source,
        limits: FetchLimits,
        wait: Duration,
        events: &mut Vec<SourceEvent>,
    ) -> Result<(), SourceError> {
        source.poll(limits, wait, events)?;
        let now = self.0.started.elapsed();
        for event in events {
            if let SourceEvent::QueueStatus { problem: Some(problem), .. } = event {
                self.0.stalls.lock().push(problem.to_string());
            }
            let SourceEvent::Fetched(fetch) = event else { continue };
            match self.0.first_arrivals.lock().get_mut(fetch.queue.index() as usize) {
                Some(first) => *first = first.or(fetch.messages.first().map(|_| now)),
                None => {
                    let latency = |message| now - Duration::from_micros(number_of(&message));
                    self.0.live_latencies.lock().extend(fetch.messages.drain(..).map(latency));
                }
            }
        }
        Ok(())
    }
}

impl Case {
    fn partition_of(&self, n: usize) -> usize {
        let count = self.messages;
        match self.is_skewed {
            true => (2 * n).saturating_sub(count) * self.partitions / count,
            false => n * self.partitions / count,
        }
    }

    /// Returns the bytes fetched per byte that a plain consumer fetches.
    fn run(self, servers: &str) -> f64 {
        let topic = Topic::create(servers, self.partitions + 1);
        let producer = KafkaProducer::builder(servers)
            .set("compression.type", self.codec)
            .set("batch.size", self.batch.to_string())
            .set("linger.ms", "1000");
        let plain = Plain::new(&self, servers, &topic.name);
        self.fill(&producer.build().unwrap(), &topic.name);
        let reference = plain.read(self.messages);

        let progress = Arc::new(Progress {
            started: Instant::now(),
            is_done: (0..self.messages).map(|_| AtomicBool::new(false)).collect(),
            done: AtomicUsize::new(0),
            is_stuck: AtomicBool::new(true),
            first_arrivals: Mutex::new(vec![None; self.partitions]),
            live_latencies: Mutex::default(),
            stalls: Mutex::default(),
        });
        let members = self.consume(servers, &topic.name, &progress);
        let metrics: Vec<_> = members.iter().map(Consumer::metrics).collect();
        let ratio = metrics.iter().map(|it| it.fetched_bytes).sum::<u64>() as f64 / reference;
        let took = progress.started.elapsed();
        drop(members);
        topic.delete();
        assert_eq!(*progress.stalls.lock(), [""; 0], "{}", self.name);
        let mut latencies = progress.live_latencies.lock();
        latencies.sort();
        println!(
            "{}: {ratio:.2} times {:.1} MB, {:.1} MB discarded, finished after {took:.1?}, \
             every partition served after {:.1?}, live p99 {:.1?}",
            self.name,
            reference / 1e6,
            metrics.iter().map(|it| it.discarded_bytes).sum::<u64>() as f64 / 1e6,
            progress.first_arrivals.lock().iter().flatten().max().unwrap(),
            latencies.get(latencies.len() * 99 / 100),
        );
        ratio
    }

    fn fill(&self, producer: &KafkaProducer, topic: &str) {
        let (mut hasher, padding) = (DefaultHasher::new(), "x".repeat(830));
        let mut draw = |n: usize| {
            n.hash(&mut hasher);
            hasher.finish()
        };
        // Repeats too rarely for a batch or a buffer to compress.
        let noise = Vec::from_iter((0..500_000).flat_map(|n| draw(n).to_le_bytes()));
        let sent = producer.send_all(|bulk| {
            for (n, noise) in (0..self.messages).zip(noise.chunks(4_000).cycle()) {
                let mut payload = format!("{n} ").into_bytes();
                if self.is_random {
                    payload.extend(noise);
                } else {
                    payload.extend(padding.as_bytes());
                    (0..10).for_each(|_| payload.extend(format!("{:016x}", draw(n)).as_bytes()));
                }
                let partition = self.partition_of(n);
                let key = format!("{partition}-{}", n % self.keys_per_partition);
                let record = Record::to(topic).partition(u32::try_from(partition).unwrap());
                bulk.push(record.key(key.as_bytes()).payload(&payload))?;
            }
            Ok(())
        });
        sent.unwrap();
    }

    /// Handles the whole backlog, while live messages arrive on the last partition.
    fn consume(self, servers: &str, topic: &str, progress: &Arc<Progress>) -> Vec<Consumer> {
        let (live, total) = (live_producer(servers), progress.is_done.len());
        let healthy = (0..total).filter(|n| self.partition_of(*n) >= self.stuck).count();
        let mut members = vec![self.start(servers, topic, progress)];
        let (mut done, mut moved_at) = (0, Instant::now());
        while done < total {
            if self.has_rebalance && members.len() == 1 && done > total / 20 {
                members.push(self.start(servers, topic, progress));
            }
            if self.is_random && done > total / 2 {
                assert_eq!(progress.unserved(), 0, "{}: partitions starve", self.name);
            }
            progress.is_stuck.store(done < healthy, SeqCst);
            if done > 0 {
                let sent = progress.started.elapsed().as_micros().to_string();
                let record = Record::to(topic).partition(u32::try_from(self.partitions).unwrap());
                live.send(record.key(b"live").payload(sent.as_bytes())).unwrap();
            }
            sleep(Duration::from_millis(50));
            if std::mem::replace(&mut done, progress.done.load(SeqCst)) != done {
                moved_at = Instant::now();
            }
            assert!(moved_at.elapsed() < TIMEOUT, "{}: stalled at {done} of {total}", self.name);
        }
        members
    }

    fn start(self, servers: &str, topic: &str, progress: &Arc<Progress>) -> Consumer {
        let mut source = KafkaSource::builder(servers, topic);
        if self.has_small_parts {
            let part = (32 << 20) / self.partitions;
            source = source.set("max.partition.fetch.bytes", part.to_string());
        }
        let source = match self.has_rebalance {
            true => source.subscribe([topic]).set("group.protocol", "consumer"),
            false => source.assign((0..).take(self.partitions + 1).map(|index| (topic, index))),
        };
        let source = Arrivals(Arc::clone(progress)).on(source.build().unwrap());
        let (progress, is_always_slow) = (Arc::clone(progress), is_full());
        let listener = listen::each(move |message: &Message, _| {
            let partition = message.queue().index() as usize;
            if partition < self.stuck && progress.is_stuck.load(SeqCst) {
                return Ok(Outcome::RetryAfter(Duration::from_secs(1)));
            }
            if is_always_slow
                || progress.started.elapsed() < SLOW_FOR
                || (self.is_random && progress.unserved() > 0)
            {
                sleep(self.call);
            }
            if !progress.is_done[usize::try_from(number_of(message)).unwrap()].swap(true, SeqCst) {
                progress.done.fetch_add(1, SeqCst);
            }
            Ok(Outcome::Done)
        });
        Consumer::builder(source).shards(THREADS).start(listener).unwrap()
    }
}

/// A plain librdkafka consumer, whose statistics count the bytes that it receives.
struct Plain(BaseConsumer<Received>, TopicPartitionList);

#[derive(Default)]
struct Received(Mutex<Vec<i64>>);

impl ClientContext for Received {
    fn stats(&self, statistics: Statistics) {
        self.0.lock().push(statistics.rx_bytes);
    }
}

impl ConsumerContext for Received {}

impl Plain {
    /// Waits until every partition has a leader.
    fn new(case: &Case, servers: &str, topic: &str) -> Self {
        let mut config = client_config(servers);
        config.set("group.id", "plain").set("enable.auto.commit", "false");
        config.set("statistics.interval.ms", "1000").set("fetch.queue.backoff.ms", "10");
        let consumer: BaseConsumer<_> = config.create_with_context(Received::default()).unwrap();
        let mut list = TopicPartitionList::new();
        for index in (0..).take(case.partitions + 1) {
            let timeout = Duration::from_secs(2);
            retry("await the leader", || consumer.fetch_watermarks(topic, index, timeout));
            list.add_partition_offset(topic, index, Offset::Offset(0)).unwrap();
        }
        Self(consumer, list)
    }

    /// Reads this many messages, and returns the bytes received.
    fn read(self, messages: usize) -> f64 {
        let Self(consumer, list) = self;
        consumer.assign(&list).unwrap();
        drop(list);
        for _ in 0..messages {
            consumer.poll(TIMEOUT).unwrap().unwrap();
        }
        let reports = &consumer.context().0;
        // The next report may have been queued before the last response.
        let known = reports.lock().len();
        while reports.lock().len() < known + 2 {
            assert!(consumer.poll(Duration::from_millis(50)).is_none());
        }
        *reports.lock().last().unwrap() as f64
    }
}
