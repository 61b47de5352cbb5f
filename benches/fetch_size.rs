//! Throughput and peak memory by `fetch.max.bytes`, while catching up on JSON compressed with zstd.
//!
//! Each run has its own process, and is timed from its first message to its last. The sizes are
//! interleaved. Needs `KEYLANE_KAFKA=host:port`.
#![expect(clippy::print_stdout, reason = "a benchmark prints its figures")]

use std::hint::black_box;
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant, SystemTime};

use benches::{Usage, median};
use keylane::{BoxError, Consumer, Message, Outcome, listen};
use keylane_kafka::{KafkaProducer, KafkaSource, Record};

const PARTITIONS: u32 = 16;
const MESSAGES: u64 = 2_000_000;
const ROUNDS: usize = 7;
/// The first is librdkafka's choice for Keylane's prefetch limit.
const SIZES_MIB: [u32; 4] = [16, 4, 2, 1];

fn main() -> Result<(), BoxError> {
    let servers = std::env::var("KEYLANE_KAFKA").map_err(|_| "set KEYLANE_KAFKA=host:port")?;
    if let [_, topic, bytes, work] = &Vec::from_iter(std::env::args())[..] {
        return consume(&servers, topic, bytes, work == "parse");
    }
    let topic = fill(&servers)?;
    println!("listener | fetch.max.bytes |     msg/s | share | peak MiB");
    for work in ["none", "parse"] {
        let mut runs = SIZES_MIB.map(|_| [const { Vec::new() }; 2]);
        for _ in 0..ROUNDS {
            for (size, columns) in SIZES_MIB.iter().zip(&mut runs) {
                let mut child = Command::new(std::env::current_exe()?);
                let output = child.args([&topic, &(size << 20).to_string(), work]).output()?;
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

/// Prints messages per second and the peak memory in MiB.
fn consume(servers: &str, topic: &str, bytes: &str, parses: bool) -> Result<(), BoxError> {
    let source = KafkaSource::builder(servers, &unique_name()?).set("fetch.max.bytes", bytes);
    let source = source.assign((0..PARTITIONS).map(|partition| (topic, partition))).build()?;
    let (first, took) = (OnceLock::new(), Arc::new(OnceLock::new()));
    let (count, noted) = (AtomicU64::new(0), Arc::clone(&took));
    let listener = listen::each(move |message: &Message, _| {
        let first = first.get_or_init(Instant::now);
        if parses {
            let payload = message.payload().unwrap_or_default();
            black_box(serde_json::from_slice::<serde_json::Value>(payload)?);
        }
        if count.fetch_add(1, Relaxed) + 1 == MESSAGES {
            noted.get_or_init(|| first.elapsed());
        }
        Ok(Outcome::Done)
    });
    Consumer::builder(source).stop_at_end(true).start(listener)?.wait()?;
    let rate = MESSAGES as f64 / took.get().ok_or("messages are missing")?.as_secs_f64();
    println!("{rate} {}", Usage::own().peak().unwrap_or(0) >> 20);
    Ok(())
}
