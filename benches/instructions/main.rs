//! Measures how many instructions a message costs in each part of the engine.
//!
//! Valgrind's callgrind counts the instructions, so the results do not depend on the machine's
//! load. The counts are compared with the baseline in `instructions.tsv`. If a count exceeds its
//! baseline by more than the factor [`TOLERANCE`], the benchmark exits with status 1, which fails
//! `cargo xtask ci`. To accept a higher count, rewrite the baseline with `-- --save`.
//!
//! Instruction counts do not show cache misses or contention between cores. The other benchmarks
//! measure those costs.
//!
//! `cargo test` runs each case once, without valgrind.
#![expect(clippy::print_stdout, reason = "a benchmark prints its figures")]

mod tasks;

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::hint::black_box;
use std::path::Path;
use std::process::{Command, ExitCode};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use benches::{debezium_key, topic_of, topic_with_headers, topic_with_keys};
use keylane_harness::memory::{MemorySource, MemoryTopic};
use keylane_verify::parts::{Committing, Inline, Options, Tracking};
use keylane_verify::{Message, Outcome, Ticket, listen};
use parking_lot::Mutex;

use self::tasks::{Tasks, yield_times};

/// The highest accepted ratio of a count to its baseline. Counts vary slightly between versions of
/// the compiler and the C library.
const TOLERANCE: f64 = 1.05;

const SHARDS: usize = 16;
const PULL: usize = 256;
/// The number of messages (or commits) that each case measures. It spans many pulls, so that one
/// pull more or less hardly changes the result.
const COUNTED: u64 = 131_072;

type Engine = Inline<MemorySource>;
/// The measured part of a case. The closure owns the case's state and is dropped after the
/// measurement, so the cost of freeing the messages in flight is not counted.
type Run = Box<dyn FnMut()>;

/// Prepares a case, and returns its measured part.
type SetUp = fn() -> Run;

/// All cases. The last [`DEEP`] cases are slow to set up in valgrind, so they run only with `--
/// --deep`.
const CASES: [(&str, SetUp); 30] = [
    ("router: from the source to the channels", || router(Options::None)),
    ("router, with Kafka's default order", || router(Options::KafkaOrder)),
    ("router, with JSON keys", || encoded_keys(|n| format!(r#"{{"id":{n}}}"#).into())),
    ("router, with Debezium's keys", || encoded_keys(debezium_key)),
    ("router, with route_by", || router(Options::RouteBy)),
    ("router, with a service's key and tenant", || router(Options::Tenants)),
    ("shard: from a channel to finished", || shard(Options::None)),
    ("shard, with breaker and timeout", || shard(Options::Breaker)),
    ("shard, with a key rate too", || shard(Options::KeyRate)),
    ("shard, with tickets", tickets),
    ("async: ready at once", || futures(Options::None, 0)),
    ("async, with breaker and timeout", || futures(Options::Breaker, 0)),
    ("async, with a key rate too", || futures(Options::KeyRate, 0)),
    ("async: yields once", || futures(Options::None, 1)),
    ("async, 100 tenants: ready at once", || futures(Options::Tenants, 0)),
    ("async, 100 tenants: yields once", || futures(Options::Tenants, 1)),
    ("tracker: registered, finished, watermark", tracker),
    ("committer: a commit and its answer", committer),
    ("engine: 1 queue", || turns(1, 10_000, 20_000, PULL)),
    ("engine: 1 queue, six headers", with_headers),
    ("engine: 100 queues", || turns(100, 10_000, 20_000, PULL)),
    ("engine: 10,000 queues", || turns(10_000, 10_000, 20_000, PULL)),
    ("engine: 10 keys", || turns(1, 10, 20_000, PULL)),
    ("engine: 100,000 keys", || turns(1, 100_000, 20_000, PULL)),
    ("engine, default window: 1 queue", || default_window(1)),
    ("engine, default window: 100 queues", || default_window(100)),
    ("engine, pulls of 8: 10 in flight", || turns(1, 10_000, 10, 8)),
    ("engine, pulls of 8: 10,000 in flight", || turns(1, 10_000, 10_000, 8)),
    ("engine: 10,000,000 keys", || turns(1, 10_000_000, 20_000, PULL)),
    ("engine, pulls of 8: 1,000,000 in flight", || turns(1, 10_000, 1_000_000, 8)),
];
const DEEP: usize = 2;

/// Creates an engine whose listener does nothing, and polls its source once.
fn engine(queues: u32, keys: u64, in_flight: Option<usize>, pull: usize, flow: Options) -> Engine {
    let messages = (in_flight.unwrap_or(0) as u64 + 2 * COUNTED).max(u64::from(queues) * 1_024);
    let topic = topic_of(queues, messages.next_multiple_of(u64::from(queues)), keys);
    engine_on(&topic, in_flight, pull, flow)
}

fn engine_on(topic: &MemoryTopic, in_flight: Option<usize>, pull: usize, flow: Options) -> Engine {
    let nothing = listen::each(|message: &Message, _| {
        black_box(message.payload());
        Ok(Outcome::Done)
    });
    let mut engine = Inline::new(topic.source(), SHARDS, in_flight, pull, flow, nothing);
    engine.pull();
    engine
}

fn router(options: Options) -> Run {
    let mut engine = engine(4, 10_000, Some(1 << 20), PULL, options);
    Box::new(move || engine.pull_messages(COUNTED))
}

fn encoded_keys(encode: fn(u64) -> Vec<u8>) -> Run {
    let topic = topic_with_keys(4, 2 * COUNTED, encode);
    let mut engine = engine_on(&topic, Some(1 << 20), PULL, Options::KafkaOrder);
    Box::new(move || engine.pull_messages(COUNTED))
}

/// Prepares a case that settles the open tickets after one call of each shard.
fn tickets() -> Run {
    let open = Arc::new(Mutex::new(Vec::new()));
    let opened = Arc::clone(&open);
    let listener = listen::each(move |_: &Message, context| {
        let (ticket, deferred) = context.defer();
        opened.lock().push(ticket);
        Ok(deferred)
    });
    let source = topic_of(4, COUNTED, 10_000).source();
    let mut engine = Inline::new(source, SHARDS, Some(1 << 20), PULL, Options::None, listener);
    engine.pull_messages(COUNTED);
    Box::new(move || {
        let mut settled = 0;
        while settled < COUNTED {
            engine.handle(1);
            settled += open.lock().drain(..).map(Ticket::done).map(|()| 1).sum::<u64>();
        }
    })
}

fn shard(flow: Options) -> Run {
    let mut engine = engine(4, 10_000, Some(1 << 20), PULL, flow);
    engine.pull_messages(COUNTED);
    Box::new(move || engine.handle(usize::MAX))
}

fn futures(options: Options, yields: u32) -> Run {
    let (tasks, handled) = (Tasks::default(), Arc::new(AtomicU64::new(0)));
    let counter = Arc::clone(&handled);
    let listener = listen::async_each_on(tasks.clone(), move |message: Message, _| {
        counter.fetch_add(1, Relaxed);
        async move {
            black_box(message.payload());
            yield_times(yields).await;
            Ok(Outcome::Done)
        }
    });
    let source = topic_of(4, COUNTED, 10_000).source();
    let mut engine = Inline::new(source, SHARDS, Some(1 << 20), PULL, options, listener);
    engine.pull_messages(COUNTED);
    Box::new(move || {
        while handled.load(Relaxed) < COUNTED {
            engine.handle(usize::MAX);
            tasks.run();
        }
    })
}

fn tracker() -> Run {
    let mut tracking = Tracking::new();
    Box::new(move || {
        black_box(tracking.run(COUNTED));
    })
}

fn committer() -> Run {
    let mut committing = Committing::new();
    Box::new(move || {
        black_box(committing.run(1, COUNTED));
    })
}

/// Prepares a case that keeps the engine near its in-flight limit. The case alternates between
/// handling messages and pulling replacements.
fn turns(queues: u32, keys: u64, in_flight: usize, pull: usize) -> Run {
    let engine = engine(queues, keys, Some(in_flight), pull, Options::None);
    // Leave room for one poll, which returns one fetch from each of up to eight queues.
    keep_full(engine, in_flight as u64 - pull as u64 * u64::from(queues.min(8)))
}

/// Like [`turns`] on one queue, but with messages that have headers.
fn with_headers() -> Run {
    const IN_FLIGHT: usize = 20_000;
    let topic = topic_with_headers(1, IN_FLIGHT as u64 + 2 * COUNTED);
    keep_full(engine_on(&topic, Some(IN_FLIGHT), PULL, Options::None), (IN_FLIGHT - PULL) as u64)
}

fn keep_full(mut engine: Engine, full: u64) -> Run {
    while engine.in_flight() < full {
        engine.pull();
    }
    Box::new(move || {
        let until = engine.handled() + COUNTED;
        while engine.handled() < until {
            let mut handled = true;
            while handled && engine.in_flight() > full {
                let before = engine.handled();
                engine.handle(1);
                handled = engine.handled() > before;
            }
            engine.pull();
        }
    })
}

/// Prepares a case with the default in-flight window. The source is faster than the listener, so
/// the window grows from its initial size and stays full.
fn default_window(queues: u32) -> Run {
    let mut engine = engine(queues, 10_000, None, 4 * PULL, Options::None);
    Box::new(move || {
        while engine.handled() < COUNTED {
            engine.handle(1);
            engine.pull();
        }
    })
}

/// Runs the measured part of a case. Valgrind counts only inside this function, by name.
#[inline(never)]
fn counted_from_here(run: &mut Run) {
    run();
}

fn main() -> ExitCode {
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    let has = |flag: &str| arguments.iter().any(|argument| argument == flag);
    if let Some((_, set_up)) = CASES.iter().find(|(name, _)| has(name)) {
        counted_from_here(&mut set_up());
        return ExitCode::SUCCESS;
    }
    if !has("--bench") {
        let quick = CASES.iter().take(CASES.len() - DEEP);
        quick.for_each(|(_, set_up)| counted_from_here(&mut set_up()));
        return ExitCode::SUCCESS;
    }
    let chosen = if has("--deep") { &CASES[..] } else { &CASES[..CASES.len() - DEEP] };
    match compare(chosen, has("--save")) {
        Ok(code) => code,
        Err(error) => {
            println!("{error}");
            ExitCode::FAILURE
        }
    }
}

/// Measures the cases and compares them with the baseline. With `save`, rewrites the baseline.
fn compare(cases: &[(&str, SetUp)], save: bool) -> Result<ExitCode, String> {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("instructions.tsv");
    let told = |error| format!("{}: {error}", file.display());
    let text = std::fs::read_to_string(&file).map_err(told)?;
    let before = read(&text);
    let mut now = String::new();
    let mut dearer = 0;
    println!("instructions per message, over {COUNTED}; the baseline, and the ratio");
    for (name, _) in cases {
        let each = count(name)? as f64 / COUNTED as f64;
        // Writing to a string does not fail.
        let _ = writeln!(now, "{name}\t{each:.1}");
        let known = before.get(name).copied().unwrap_or(f64::NAN);
        let ratio = each / known;
        let fails = !save && (ratio.is_nan() || ratio > TOLERANCE);
        dearer += usize::from(fails);
        let mark = if fails { "  too many" } else { "" };
        println!("{name:<42} {each:9.1} {known:9.1} {ratio:6.3}{mark}");
    }
    if save {
        // A run without `--deep` keeps the counts of the cases that it has left out.
        for (name, _) in &CASES[cases.len()..] {
            if let Some(known) = before.get(name) {
                let _ = writeln!(now, "{name}\t{known:.1}");
            }
        }
        std::fs::write(&file, now).map_err(told)?;
    }
    Ok(if dearer == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn read(text: &str) -> BTreeMap<&str, f64> {
    let line = |line| -> Option<(_, f64)> {
        let (name, each): (&str, &str) = str::split_once(line, '\t')?;
        Some((name, each.parse().ok()?))
    };
    text.lines().filter_map(line).collect()
}

/// Runs a case in valgrind, and returns its instruction count.
fn count(name: &str) -> Result<u64, String> {
    let this = std::env::current_exe().map_err(|error| format!("this program: {error}"))?;
    let output = Command::new("valgrind")
        // Keep glibc from copying long buffers with `rep movsb`. Valgrind counts that instruction
        // once per byte, which would make long copies look expensive.
        .env("GLIBC_TUNABLES", "glibc.cpu.x86_rep_movsb_threshold=1000000000")
        .args(["--tool=callgrind", "--callgrind-out-file=/dev/null"])
        .arg("--toggle-collect=*counted_from_here*")
        .arg(this)
        .arg(name)
        .output()
        .map_err(|error| format!("valgrind: {error}"))?;
    let said = String::from_utf8_lossy(&output.stderr);
    let collected =
        said.lines().find_map(|line| line.split_once("Collected :")?.1.trim().parse().ok());
    collected.ok_or_else(|| format!("{name}: {}: {said}", output.status))
}
