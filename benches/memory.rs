//! Checks that a consumer's memory stays within the bound that docs/reference/metrics.md promises.
//!
//! Each case runs in its own process, which reads a topic much larger than the in-flight budget and
//! reports the growth of its resident memory. The cases combine:
//!
//! - the source: the embedded log, librdkafka's mock cluster (feature `kafka`), or the mock broker
//!   of the RocketMQ adaptor's tests;
//! - 1, 64 or 1,000 queues, and messages of 10 bytes, 4 kB or 1 MB, or of 10 bytes with 20 headers;
//! - the listener: *stuck* (the first call never returns, and all others return at once) or *slow*
//!   (each call takes 50 ms).
//!
//! `-- --check` runs only a few cases. The exit status is 1 if a case exceeds its bound by more
//! than a margin for the allocator's overhead. `-- log`, `kafka` or `rocketmq` selects the source.
#![expect(clippy::print_stdout, reason = "a benchmark prints its figures")]

use std::any::Any;
use std::error::Error;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use keylane::source::Source;
use keylane::{Consumer, Outcome, listen};

#[cfg(feature = "kafka")]
#[path = "memory/kafka.rs"]
mod kafka;
#[path = "memory/log.rs"]
mod log;
#[path = "memory/rocketmq.rs"]
mod rocketmq;

type Result<T> = std::result::Result<T, Box<dyn Error>>;

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;

/// The consumer's `in_flight_bytes_max`.
const BUDGET: u64 = 16 * MIB;
const SHARDS: u64 = 16;
/// The target size of a topic's payloads. Each queue gets at least two messages regardless.
const TOPIC_BYTES: u64 = 160 * MIB;
const MESSAGES_MAX: u64 = 500_000;
/// The time limit of a case. A case ends earlier if it has read its whole topic.
const TIME: Duration = Duration::from_secs(4);
/// The allowed excess over the documented bound, in percent. Allocators retain some freed memory.
const ROOM: u64 = 25;

/// A filled topic: the address or path for the child process, and a guard that keeps the topic
/// alive.
type Filled = Result<(String, Box<dyn Any>)>;

/// A kind of source, with the memory that its client may use.
struct Kind {
    name: &'static str,
    /// The client's fixed memory allowance in bytes, in addition to the engine's.
    own: u64,
    /// The number of messages that the client may buffer, regardless of their size.
    messages: u64,
    /// The client's memory allowance per queue, in bytes.
    queue: u64,
    fill: fn(Shape) -> Filled,
}

/// The sources, with the memory allowances that docs/reference/metrics.md states.
const KINDS: &[Kind] = &[
    Kind { name: "log", own: 8 * MIB, messages: 0, queue: 0, fill: log::fill },
    #[cfg(feature = "kafka")]
    Kind { name: "kafka", own: 112 * MIB, messages: 0, queue: 0, fill: kafka::fill },
    Kind { name: "rocketmq", own: 8 * MIB, messages: 16, queue: 96 * KIB, fill: rocketmq::fill },
];
const SHARD: u64 = 512 * KIB;
const QUEUE: u64 = 96 * KIB;

/// A topic's number of queues, and each message's payload size and number of headers.
#[derive(Debug, Clone, Copy)]
struct Shape {
    queues: u32,
    bytes: usize,
    headers: usize,
}

impl Shape {
    /// The names and values of each message's headers, 18 bytes each.
    fn header_list(self) -> Vec<(String, &'static str)> {
        (0..self.headers).map(|index| (format!("name-{index:03}"), "0123456789")).collect()
    }

    fn message_bytes(self) -> usize {
        self.bytes + 18 * self.headers
    }

    /// How many messages each queue has.
    fn each(self) -> u64 {
        let all = (TOPIC_BYTES / self.message_bytes() as u64).min(MESSAGES_MAX);
        (all / u64::from(self.queues)).max(2)
    }

    fn promise(self, kind: &Kind) -> u64 {
        let queues = u64::from(self.queues) * (QUEUE + kind.queue);
        2 * BUDGET + SHARDS * SHARD + queues + kind.own + kind.messages * self.bytes as u64
    }
}

fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    if let [child, kind, at, listener, queues, messages] = &arguments[..]
        && child == "child"
    {
        return run(kind, at, listener, queues.parse()?, messages.parse()?);
    }
    let has = |name: &str| arguments.iter().any(|argument| argument == name);
    let (is_check, is_bench) = (has("--check"), has("--bench"));
    let mut kinds: Vec<&Kind> = KINDS.iter().filter(|kind| has(kind.name)).collect();
    if kinds.is_empty() {
        kinds = KINDS.iter().collect();
    }
    let all = [1, 64, 1_000].into_iter().flat_map(|queues| {
        let shapes = [(10, 0), (10, 20), (4_000, 0), (1_000_000, 0)];
        let shapes = shapes.map(|(bytes, headers)| Shape { queues, bytes, headers });
        shapes.into_iter().flat_map(|shape| ["stuck", "slow"].map(|listener| (shape, listener)))
    });
    let few = [
        (64, 4_000, 0, "stuck"),
        (1_000, 10, 0, "slow"),
        (64, 1_000_000, 0, "slow"),
        (64, 10, 20, "stuck"),
    ];
    let few =
        few.map(|(queues, bytes, headers, listener)| (Shape { queues, bytes, headers }, listener));
    let cases: Vec<_> = match (is_check, is_bench) {
        (true, _) => few.into(),
        (_, true) => all.collect(),
        // Under `cargo test`, run one case as a smoke test.
        _ => few[..1].into(),
    };
    println!("a budget of {} MiB, {SHARDS} shards", BUDGET / MIB);
    println!("source   | queues |   bytes | headers | listener | handled | RSS rise |    bound");
    let mut broken = 0;
    for kind in kinds {
        for (shape, listener) in &cases {
            let (handled, grown) = measure(kind, *shape, listener)?;
            let promise = shape.promise(kind);
            let is_kept = grown <= promise + promise * ROOM / 100;
            broken += u32::from(!is_kept);
            println!(
                "{:8} | {:6} | {:7} | {:7} | {listener:8} | {handled:7} | {:4} MiB | {:4} MiB{}",
                kind.name,
                shape.queues,
                shape.bytes,
                shape.headers,
                grown / MIB,
                promise / MIB,
                if is_kept { "" } else { "  exceeded" }
            );
        }
    }
    if broken > 0 && (is_check || is_bench) {
        return Err(format!("{broken} cases took more than is promised").into());
    }
    Ok(())
}

/// Runs a case in a child process. Returns the number of handled messages, and the growth of
/// resident memory in bytes.
fn measure(kind: &Kind, shape: Shape, listener: &str) -> Result<(u64, u64)> {
    let (at, _broker) = (kind.fill)(shape)?;
    let messages = shape.each() * u64::from(shape.queues);
    let mut child = Command::new(std::env::current_exe()?);
    child.args(["child", kind.name, &at, listener]);
    let output = child.args([shape.queues.to_string(), messages.to_string()]).output()?;
    let printed = String::from_utf8_lossy(&output.stdout);
    let numbers: Vec<u64> = printed.split_whitespace().filter_map(|n| n.parse().ok()).collect();
    match numbers[..] {
        [handled, grown] if output.status.success() => Ok((handled, grown)),
        _ => Err(format!("{printed}{}", String::from_utf8_lossy(&output.stderr)).into()),
    }
}

/// The entry point of the child process, which consumes the topic.
fn run(kind: &str, at: &str, listener: &str, queues: u32, messages: u64) -> Result<()> {
    let before = benches::Usage::own().resident().ok_or("memory is unknown here")?;
    match kind {
        "log" => consume(log::source(at)?, listener, messages, before),
        #[cfg(feature = "kafka")]
        "kafka" => consume(kafka::source(at, queues)?, listener, messages, before),
        "rocketmq" => consume(rocketmq::source(at)?, listener, messages, before),
        _ => Err(format!("no source {kind} for {queues} queues").into()),
    }
}

fn consume(
    source: impl Source + 'static,
    listener: &str,
    messages: u64,
    before: u64,
) -> Result<()> {
    let (is_stuck, is_first) = (listener == "stuck", AtomicBool::new(true));
    let handled = Arc::new(AtomicU64::new(0));
    let counting = Arc::clone(&handled);
    let listener = listen::each(move |_, _| {
        if !is_stuck {
            thread::sleep(Duration::from_millis(50));
        } else if is_first.swap(false, Ordering::Relaxed) {
            loop {
                thread::park();
            }
        }
        counting.fetch_add(1, Ordering::Relaxed);
        Ok(Outcome::Done)
    });
    let consumer = Consumer::builder(source)
        .shards(usize::try_from(SHARDS)?)
        .in_flight_bytes_max(usize::try_from(BUDGET)?)
        .start(listener)?;
    let start = Instant::now();
    while start.elapsed() < TIME && handled.load(Ordering::Relaxed) < messages - 1 {
        thread::sleep(Duration::from_millis(10));
    }
    let metrics = consumer.metrics();
    if metrics.in_flight_bytes_max > BUDGET {
        return Err(format!("{} bytes in flight", metrics.in_flight_bytes_max).into());
    }
    let grown =
        benches::Usage::own().peak().ok_or("memory is unknown here")?.saturating_sub(before);
    println!("{} {grown}", handled.load(Ordering::Relaxed));
    // Exit without stopping the consumer, because the stuck listener's call never returns.
    std::process::exit(0)
}
