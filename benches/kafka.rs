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
//! `KEYLANE_KAFKA=host:port` names the broker. Arguments: `[messages] [repetitions]`, and `inputs`
//! or `links` for the table of [`inputs`] or [`links`] instead.
#![expect(clippy::print_stdout, reason = "a benchmark prints its figures")]
#![deny(unsafe_code)]

#[path = "kafka/bare.rs"]
mod bare;
#[path = "kafka/inputs.rs"]
mod inputs;
#[path = "kafka/links.rs"]
mod links;
#[path = "kafka/topic.rs"]
mod topic;

use std::error::Error;
use std::time::Duration;

use benches::{cpu_time, median};
use keylane::{Consumer, Outcome, listen};

use self::topic::{Shape, Topic};

const PLAIN: Shape = Shape {
    name: "bench",
    keys: 10_000,
    key: |n| format!("key-{n}").into(),
    bytes: 100,
    headers: 0,
};
/// The maximum number of messages per read, for both Keylane and the bare loop.
const BATCH: usize = 4_096;

type Result<T> = std::result::Result<T, Box<dyn Error>>;

fn main() -> Result<()> {
    let servers = std::env::var("KEYLANE_KAFKA").map_err(
        |_| "this needs a broker: KEYLANE_KAFKA=host:port (cargo xtask brokers up kafka)",
    )?;
    let mut numbers = std::env::args().skip(1).filter_map(|argument| argument.parse().ok());
    let messages = numbers.next().unwrap_or(2_000_000);
    if std::env::args().any(|argument| argument == "inputs") {
        return inputs::run(&servers, messages, numbers.next().unwrap_or(3));
    }
    if std::env::args().any(|argument| argument == "links") {
        return links::run(&servers, numbers.next().unwrap_or(3));
    }
    let repetitions = numbers.next().unwrap_or(7);
    println!(
        "{messages} messages of {} bytes, medians of {repetitions} interleaved runs",
        PLAIN.bytes
    );
    println!(
        "partitions | reader     |   M/s |   CPU ns per msg | fetched per byte | of bare (each round)"
    );
    for partitions in [1, 8] {
        let topic = Topic::filled(&servers, PLAIN, partitions, messages)?;
        let mut sides = ["bare", "keylane", "no headers"].map(|name| (name, Runs::default()));
        for _ in 0..repetitions {
            sides[0].1.add(messages, || Ok((topic.bare()?, None)))?;
            sides[1].1.add(messages, || keylane(&topic, true))?;
            sides[2].1.add(messages, || keylane(&topic, false))?;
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

fn keylane(topic: &Topic, headers: bool) -> Result<Run> {
    let run = topic.consume(
        |source| {
            Ok(Consumer::builder(source.headers(headers).build()?)
                .shards(16)
                // Fetch as many messages at once as the bare loop does, and allow 16 fetches in flight.
                .fetch_max(BATCH)
                .in_flight_max(16 * BATCH))
        },
        |builder, seen| {
            builder.start(listen::each(move |_, context| {
                seen.count(context.shard());
                Ok(Outcome::Done)
            }))
        },
    )?;
    Ok((run.took, Some(run.fetched_bytes)))
}
