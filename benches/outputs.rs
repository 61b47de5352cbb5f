//! Measures the cost of storing outputs exactly once.
//!
//! The input topic has eight partitions and 100-byte messages. Each message is forwarded to another
//! topic, in one of two ways:
//!
//! - *at least once*: the listener sends its output with a producer, and the offset is committed
//!   later;
//! - *exactly once*: the listener returns its output, and one transaction stores both the output
//!   and the offset.
//!
//! Each run is timed from the first message to the last commit. The runs are interleaved, and the
//! results are medians.
//!
//! `KEYLANE_KAFKA=host:port` names the broker. Arguments: `[messages] [repetitions]`.
#![expect(clippy::print_stdout, reason = "a benchmark prints its figures")]

use std::error::Error;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use benches::{cpu_time, median};
use keylane::{Consumer, Message, Outcome, Output, listen};
use keylane_kafka::{KafkaProducer, KafkaSource, Record};

const PARTITIONS: u32 = 8;
const PATIENCE: Duration = Duration::from_secs(120);

type Result<T> = std::result::Result<T, Box<dyn Error>>;

fn main() -> Result<()> {
    let servers = std::env::var("KEYLANE_KAFKA").map_err(
        |_| "this needs a broker: KEYLANE_KAFKA=host:port (cargo xtask brokers up kafka)",
    )?;
    let mut numbers = std::env::args().skip(1).filter_map(|argument| argument.parse().ok());
    let (messages, rounds) = (numbers.next().unwrap_or(200_000), numbers.next().unwrap_or(5));
    let topics = Topics::make(&servers, messages)?;
    let mut runs = [const { (Vec::new(), Vec::new(), Vec::new()) }; 2];
    for round in 0..rounds {
        for (exactly_once, (rates, cpu, fetched)) in [false, true].into_iter().zip(&mut runs) {
            let before = cpu_time().unwrap_or_default();
            let (took, bytes) = topics.pass_on(round, exactly_once)?;
            let used = cpu_time().unwrap_or_default().saturating_sub(before);
            // Each message has a key of 8 bytes and a payload of 100.
            fetched.push(bytes as f64 / (108 * messages) as f64);
            rates.push(messages as f64 / took.as_secs_f64());
            cpu.push(used.as_secs_f64() * 1e6 / messages as f64);
        }
    }
    println!("{messages} messages, medians of {rounds} interleaved runs");
    println!("outputs       |      msg/s |   CPU µs per msg | fetched per byte");
    for (name, (rates, cpu, fetched)) in ["at least once", "exactly once"].iter().zip(&mut runs) {
        let (rate, cpu, fetched) = (median(rates), median(cpu), median(fetched));
        println!("{name:13} | {rate:10.0} | {cpu:16.1} | {fetched:16.2}");
    }
    Ok(())
}

/// The input topic and the output topic.
struct Topics {
    servers: String,
    input: String,
    output: String,
    messages: u64,
}

impl Topics {
    fn make(servers: &str, messages: u64) -> Result<Self> {
        let now = SystemTime::now().duration_since(UNIX_EPOCH)?.as_millis();
        let [input, output] = ["in", "out"].map(|name| format!("keylane-bench-{name}-{now}"));
        let producer = KafkaProducer::builder(servers).set("linger.ms", "50").build()?;
        for name in [&input, &output] {
            assert!(producer.create_topic(name, PARTITIONS)?, "{name} exists");
        }
        producer.send_all(|bulk| {
            for n in 0..messages {
                let key = (n.wrapping_mul(7_919) % 10_000).to_le_bytes();
                let record =
                    Record::to(&input).partition(u32::try_from(n % u64::from(PARTITIONS))?);
                bulk.push(record.key(&key).payload(&[7; 100]))?;
            }
            Ok(())
        })?;
        Ok(Self { servers: servers.to_owned(), input, output, messages })
    }

    /// Forwards every message, using a new consumer group. Returns the elapsed time and the number
    /// of fetched bytes.
    fn pass_on(&self, round: u64, exactly_once: bool) -> Result<(Duration, u64)> {
        let group = format!("{}-{round}-{exactly_once}", self.input);
        let partitions = (0..PARTITIONS).map(|partition| (&self.input, partition));
        let mut source = KafkaSource::builder(&self.servers, &group).assign(partitions);
        let producer = KafkaProducer::builder(&self.servers);
        let started = Instant::now();
        let (to, plain) = (Arc::<str>::from(&*self.output), producer.clone().build()?);
        let consumer = if exactly_once {
            source = source.outputs(producer, &group);
            Consumer::builder(source.build()?).start(listen::each(
                move |message: &Message, _| {
                    let key = message.key_bytes().cloned().unwrap_or_default();
                    let payload = message.payload_bytes().cloned().unwrap_or_default();
                    let output = Output::to(Arc::clone(&to)).with_key(key).with_payload(payload);
                    Ok(Outcome::DoneWith(vec![output]))
                },
            ))?
        } else {
            Consumer::builder(source.build()?).start(listen::each(
                move |message: &Message, _| {
                    let key = message.key().unwrap_or_default();
                    let payload = message.payload().unwrap_or_default();
                    plain.send(Record::to(&to).key(key).payload(payload))?;
                    Ok(Outcome::Done)
                },
            ))?
        };
        let is_over = || {
            let metrics = consumer.metrics();
            let committed = |queue: &keylane::QueueMetrics| queue.committed == queue.watermark;
            metrics.succeeded == self.messages && metrics.queues.iter().all(committed)
        };
        while !is_over() {
            assert!(started.elapsed() < PATIENCE, "{:?}", consumer.health());
            std::thread::sleep(Duration::from_millis(2));
        }
        let took = started.elapsed();
        let report = consumer.stop(PATIENCE)?;
        assert_eq!((report.unfinished, report.all_committed()), (0, true), "{report}");
        Ok((took, consumer.metrics().fetched_bytes))
    }
}
