//! Throughput and peak memory by `fetch.max.bytes`, while catching up.
//!
//! `none` and `parse` read JSON compressed with zstd. `wait` reads small uncompressed messages of 1,000
//! keys with an async listener of 1 ms, so its throughput depends on how many partitions are in flight.
//!
//! Each run has its own process, and is timed from its first message to its last. The sizes are
//! interleaved. Needs `KEYLANE_KAFKA=host:port`.
#![expect(clippy::print_stdout, reason = "a benchmark prints its figures")]

mod runner;

use std::hint::black_box;
use std::process::Command;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant, SystemTime};

use benches::{Usage, median};
use keylane::{BoxError, Consumer, Message, Outcome, listen};
use keylane_kafka::{KafkaProducer, KafkaSource, Record};

const PARTITIONS: u32 = 16;
const MESSAGES: u64 = 2_000_000;
const ROUNDS: usize = 5;
/// The first is librdkafka's choice for Keylane's prefetch limit.
const SIZES_MIB: [u32; 4] = [16, 8, 4, 2];

/// The start of a run, the number of its messages so far, and its duration.
static FIRST: OnceLock<Instant> = OnceLock::new();
static COUNT: AtomicU64 = AtomicU64::new(0);
static TOOK: OnceLock<Duration> = OnceLock::new();

fn main() -> Result<(), BoxError> {
    let servers = std::env::var("KEYLANE_KAFKA").map_err(|_| "set KEYLANE_KAFKA=host:port")?;
    if let [_, topic, bytes, work] = &Vec::from_iter(std::env::args())[..] {
        return consume(&servers, topic, bytes, work);
    }
    let (json, small) = (fill(&servers)?, fill_uncompressed(&servers)?);
    println!("listener | fetch.max.bytes |     msg/s | share | peak MiB");
    for (work, topic) in [("none", &json), ("parse", &json), ("wait", &small)] {
        let mut runs = SIZES_MIB.map(|_| [const { Vec::new() }; 2]);
        for _ in 0..ROUNDS {
            for (size, columns) in SIZES_MIB.iter().zip(&mut runs) {
                let mut child = Command::new(std::env::current_exe()?);
                let output = child.args([topic, &(size << 20).to_string(), work]).output()?;
                assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
                let figures = String::from_utf8(output.stdout)?;
                for (column, figure) in columns.iter_mut().zip(figures.split_whitespace()) {
                    column.push(figure.parse()?);
                }
            }
        }
        let medians = runs.map(|columns| columns.map(|mut column| median(&mut column)));
        for (size, [rate, peak]) in SIZES_MIB.iter().zip(medians) {
            let share = rate / medians[0][0];
            println!("{work:8} | {size:11} MiB | {rate:9.0} | {share:5.2} | {peak:8.0}");
        }
    }
    Ok(())
}

fn unique_name() -> Result<String, BoxError> {
    Ok(format!("fetch-size-{}", SystemTime::UNIX_EPOCH.elapsed()?.as_nanos()))
}

fn fill(servers: &str) -> Result<String, BoxError> {
    let producer = KafkaProducer::builder(servers).set("compression.type", "zstd");
    let (producer, topic) = (producer.set("linger.ms", "20").build()?, unique_name()?);
    producer.create_topic(&topic, PARTITIONS)?;
    for id in 0..MESSAGES {
        let random = id.wrapping_mul(0x9E37_79B9_7F4A_7C15);
        let (key, cents) = (format!("customer-{}", random % 10_007), random >> 47);
        let order = serde_json::json!({
            "id": id, "customer": key, "status": "paid", "created": 1_700_000_000_000 + id,
            "trace": format!("{random:016x}"), "currency": "EUR",
            "items": [{ "sku": format!("sku-{}", cents % 500), "quantity": 1, "cents": cents }],
        });
        let order = order.to_string();
        producer.send(Record::to(&topic).key(key.as_bytes()).payload(order.as_bytes()))?;
    }
    producer.flush(Duration::from_secs(120))?;
    Ok(topic)
}

fn fill_uncompressed(servers: &str) -> Result<String, BoxError> {
    let producer = KafkaProducer::builder(servers).set("linger.ms", "50").build()?;
    let topic = unique_name()?;
    producer.create_topic(&topic, PARTITIONS)?;
    for id in 0..MESSAGES / 2 {
        producer.send(Record::to(&topic).key(&(id % 1_000).to_le_bytes()).payload(&[7; 80]))?;
    }
    producer.flush(Duration::from_secs(120))?;
    Ok(topic)
}

/// Prints messages per second and the peak memory in MiB.
fn consume(servers: &str, topic: &str, bytes: &str, work: &str) -> Result<(), BoxError> {
    let source = KafkaSource::builder(servers, &unique_name()?).set("fetch.max.bytes", bytes);
    let source = source.assign((0..PARTITIONS).map(|partition| (topic, partition))).build()?;
    let (parses, messages) =
        (work == "parse", if work == "wait" { MESSAGES / 2 } else { MESSAGES });
    let handle = move |message: &Message| {
        let first = FIRST.get_or_init(Instant::now);
        if parses {
            let payload = message.payload().unwrap_or_default();
            black_box(serde_json::from_slice::<serde_json::Value>(payload)?);
        }
        if COUNT.fetch_add(1, Relaxed) + 1 == messages {
            TOOK.get_or_init(|| first.elapsed());
        }
        Ok::<_, BoxError>(Outcome::Done)
    };
    let (builder, runtime) = (Consumer::builder(source).stop_at_end(true), runner::runtime());
    let consumer = match work {
        "wait" => builder.start(runner::async_listener(&runtime, 1_000, move |message| {
            _ = handle(&message);
            async { tokio::time::sleep(runner::MS).await }
        })),
        _ => builder.start(listen::each(move |message: &Message, _| handle(message))),
    };
    consumer?.wait()?;
    let rate = messages as f64 / TOOK.get().ok_or("messages are missing")?.as_secs_f64();
    println!("{rate} {}", Usage::own().peak().unwrap_or(0) >> 20);
    Ok(())
}
