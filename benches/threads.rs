//! Measures how throughput scales with the number of threads, even when all cores are busy.
//!
//! The workload is a backlog in the embedded log, with 4 queues, 100,000 uniform keys, and calls
//! that sleep. The *bare* baseline makes the same calls on the same number of threads, without a
//! source or ordering. Each measurement starts after all threads are running. The figures are
//! medians of interleaved runs, and every run of Keylane checks each key's order.
//!
//! Arguments:
//!
//! - `1x256` selects the row with 1 ms calls and 256 threads.
//! - `sweep` measures call times from 0 to 100 ms at every thread count, and marks each sharp drop
//!   in throughput (a *cliff*).
//! - `chart FILE` draws the README's chart.
//! - `hand` compares Keylane with hand-written code that hashes keys into bounded channels, without
//!   a source or commits.
//! - `async` selects an async listener, and `batches` selects batches of four messages.
//! - `flow`, `limit`, `rate`, `tenants` and `half` add [options](Extra). The argument `options`
//!   compares each of those options with the defaults.
//! - `once` runs each measurement only once.
#![expect(clippy::print_stdout, reason = "a benchmark prints its figures")]

#[path = "threads/chart.rs"]
mod chart;
mod runner;
#[path = "threads/variant.rs"]
mod variant;
#[path = "threads/workload.rs"]
mod workload;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use benches::{cpu_time, interleave};
use keylane::{Consumer, ConsumerBuilder, Mode};
use keylane_log::{Log, Record};
use runner::{MS, has_argument, is_selected, measured_or};
use variant::Extra;
use workload::Workload;

const QUEUES: u32 = 4;
const KEYS: u64 = 100_000;
/// The default `in_flight_max` per thread, when there are many shards.
const WINDOW_PER_THREAD: u64 = 64;

/// The rows of the table, each a call duration in milliseconds and a number of threads.
const ROWS: [(u32, usize); 5] = [(1, 64), (1, 256), (1, 1_024), (10, 1_024), (10, 4_096)];
const OPTION_ROWS: [(u32, usize); 2] = [(1, 256), (1, 1_024)];
const SKEWED_ROW: (u32, usize) = (5, 256);
const HAND_ROWS: [(u32, usize); 4] = [SKEWED_ROW, (1, 256), (10, 1_024), (10, 4_096)];
const SWEEP_MILLIS: [u32; 4] = [0, 1, 10, 100];
const SWEEP_THREADS: [usize; 5] = [16, 64, 256, 1_024, 4_096];
const CHART_THREADS: [usize; 6] = [1, 4, 16, 64, 256, 1_024];

/// The threshold for marking a sharp drop in throughput (a *cliff*). Throughput is divided by the
/// best throughput at a smaller thread count. It is a cliff if that ratio is below this value, and
/// also below the same ratio for bare threads.
const CLIFF: f64 = 0.8;

#[derive(Clone, Copy)]
enum Contender {
    Bare,
    ByHand,
    Defaults,
    /// Keylane with only this option, regardless of the command line.
    Only(Option<Extra>),
    Pinned,
    QueueLocked,
}

fn main() {
    let runtime = tokio::runtime::Runtime::new().expect("threads for the runtime");
    let _context = runtime.enter();
    let backlog = |workload| Backlog::write(workload, measured_or(3_000_000, 20_000));
    let even = backlog(Workload::Even);
    let chart_file = std::env::args().skip_while(|argument| argument != "chart").nth(1);
    match chart_file.filter(|file| !file.starts_with('-')) {
        Some(file) => draw(&even, &file),
        None if has_argument("chart") => panic!("usage: chart FILE"),
        None if has_argument("sweep") => sweep(&even),
        None if has_argument("options") => options(&even),
        None if has_argument("hand") => against_hand(&even, || backlog(Workload::Skewed)),
        None => table(&even),
    }
}

fn runs() -> usize {
    if has_argument("once") { 1 } else { measured_or(3, 1) }
}

/// The rows that the arguments select.
fn selected<const N: usize>(rows: [(u32, usize); N]) -> impl Iterator<Item = (u32, usize)> {
    let name = |(millis, threads): (u32, usize)| format!("{millis}x{threads}");
    let selected = rows.into_iter().filter(move |row| is_selected(name(*row), rows.map(name)));
    selected.take(measured_or(N, 1))
}

/// Prints both throughputs, their ratio, and both CPU times.
fn print_pair(row: &str, run: impl Fn() -> [[f64; 2]; 2]) {
    let [base, ours, share, base_cpu, cpu] = interleave(runs(), || {
        let [[base, base_cpu], [ours, cpu]] = run();
        [base, ours, ours / base, base_cpu, cpu]
    });
    println!("{row:22} | {base:15.0} {ours:8.0} | {share:5.2} | {base_cpu:16.1} {cpu:8.1}");
}

fn options(backlog: &Backlog) {
    println!(
        "call, threads, option  | msg/s: defaults   option | share | CPU µs: defaults   option"
    );
    let names = Extra::ALL.map(|(_, name)| name);
    for (millis, threads) in selected(OPTION_ROWS) {
        for (extra, name) in Extra::ALL.into_iter().filter(|(_, name)| is_selected(*name, names)) {
            let allowed = if extra == Extra::Half { threads / 2 } else { threads };
            print_pair(&format!("{millis:3} ms, {threads:5}, {name}"), || {
                [(None, allowed), (Some(extra), threads)]
                    .map(|(it, threads)| backlog.run(Contender::Only(it), millis * MS, threads))
            });
        }
    }
}

fn against_hand(even: &Backlog, write_skewed: impl Fn() -> Backlog) {
    println!(
        "call, threads, keys    |  msg/s: by hand  Keylane | ratio |  CPU µs: by hand  Keylane"
    );
    for row @ (millis, threads) in selected(HAND_ROWS) {
        let skewed = (row == SKEWED_ROW).then(&write_skewed);
        let (backlog, name) = skewed.as_ref().map_or((even, "even"), |it| (it, "skewed"));
        print_pair(&format!("{millis:3} ms, {threads:5}, {name}"), || {
            [Contender::ByHand, Contender::Defaults]
                .map(|contender| backlog.run(contender, millis * MS, threads))
        });
    }
}

fn table(backlog: &Backlog) {
    println!("call, threads | msg/s: bare  defaults  pin_shards | share | CPU µs: bare  defaults");
    for (millis, threads) in selected(ROWS) {
        let [bare, ours, pinned, share, bare_cpu, cpu] = interleave(runs(), || {
            let [[bare, bare_cpu], [ours, cpu], [pinned, _]] =
                [Contender::Bare, Contender::Defaults, Contender::Pinned]
                    .map(|contender| backlog.run(contender, millis * MS, threads));
            [bare, ours, pinned, ours / bare, bare_cpu, cpu]
        });
        print!(
            "{millis:3} ms, {threads:5} | {bare:11.0} {ours:9.0} {pinned:11.0} | {share:5.2} | "
        );
        println!("{bare_cpu:12.1} {cpu:9.1}");
    }
}

fn sweep(backlog: &Backlog) {
    println!("call, threads | msg/s: bare  defaults | of the best so far: bare  defaults");
    let name = |millis: u32| format!("{millis}ms");
    for millis in
        SWEEP_MILLIS.into_iter().filter(|it| is_selected(name(*it), SWEEP_MILLIS.map(name)))
    {
        let (mut best_bare, mut best) = (0.0_f64, 0.0_f64);
        for threads in SWEEP_THREADS {
            let [bare, ours] = interleave(runs(), || {
                [Contender::Bare, Contender::Defaults]
                    .map(|contender| backlog.run(contender, millis * MS, threads)[0])
            });
            (best_bare, best) = (best_bare.max(bare), best.max(ours));
            let (bare_kept, kept) = (bare / best_bare, ours / best);
            let mark = if kept < CLIFF.min(bare_kept) { "  cliff" } else { "" };
            print!("{millis:3} ms, {threads:5} | {bare:11.0} {ours:9.0} | ");
            println!("{bare_kept:24.2} {kept:9.2}{mark}");
        }
    }
}

fn draw(backlog: &Backlog, file: &str) {
    println!("threads | msg/s: bare  key-sharded  queue-locked");
    let points = CHART_THREADS.map(|threads| {
        let rates @ [bare, ours, locked] = interleave(3, || {
            [Contender::Bare, Contender::Defaults, Contender::QueueLocked]
                .map(|contender| backlog.run(contender, MS, threads)[0])
        });
        println!("{threads:7} | {bare:11.0} {ours:12.0} {locked:13.0}");
        (threads, rates)
    });
    chart::draw(file, ["bare threads, no order", "key-sharded", "queue-locked"], &points)
        .unwrap_or_else(|error| panic!("cannot draw {file}: {error}"));
}

/// A topic that every run reads from its start, as a new group.
struct Backlog {
    log: Log,
    workload: Workload,
    messages: u64,
    groups: AtomicU64,
    _folder: tempfile::TempDir,
}

impl Backlog {
    /// Writes the backlog to a new log. Each payload starts with the number of its key.
    fn write(workload: Workload, messages: u64) -> Self {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let log = Log::open(folder.path()).expect("the folder is empty");
        log.create_topic("bench", QUEUES).expect("the topic is new");
        let producer = log.producer("bench").expect("the topic exists");
        let (mut batch, mut payload) = (producer.batch(), [0; 100]);
        for (nth, key) in (1..=messages).zip(workload.keys()) {
            payload[..8].copy_from_slice(&key.to_le_bytes());
            let name = format!("key-{key:08}");
            batch.push(&Record::new().with_key(&name).with_payload(&payload)).expect("it is small");
            if nth % 4_096 == 0 || nth == messages {
                producer.append(&mut batch).expect("the disk has room");
            }
        }
        Self { log, workload, messages, groups: AtomicU64::new(0), _folder: folder }
    }

    /// Returns the throughput, and the CPU time per message in microseconds.
    fn run(&self, contender: Contender, call: Duration, threads: usize) -> [f64; 2] {
        let source = || {
            let group = format!("run-{}", self.groups.fetch_add(1, Ordering::Relaxed));
            self.log.source("bench", &group).expect("the topic exists")
        };
        let builder = || variant::with_options(Consumer::builder(source()), threads);
        match contender {
            Contender::Bare => bare(call, threads),
            Contender::ByHand => by_hand(self.workload, call, threads),
            Contender::Only(None) => self.consume(Consumer::builder(source()), call, threads),
            Contender::Only(Some(extra)) => {
                self.consume(extra.add_to(Consumer::builder(source()), threads), call, threads)
            }
            Contender::Defaults => self.consume(builder(), call, threads),
            Contender::Pinned => self.consume(builder().pin_shards(true), call, threads),
            Contender::QueueLocked => {
                self.consume(Consumer::in_mode(Mode::QueueLocked, source()), call, threads)
            }
        }
    }

    fn consume(&self, builder: ConsumerBuilder, call: Duration, threads: usize) -> [f64; 2] {
        let checker = variant::Checker::new();
        let consumer =
            variant::start(builder, (self.workload, call), threads, Arc::clone(&checker));
        let figures =
            interval(&checker.calls, WINDOW_PER_THREAD * threads as u64, self.messages * 9 / 10);
        let failed = consumer.metrics().failed;
        consumer.stop(30_000 * MS).expect("it stops");
        assert_eq!(failed, 0, "a key's messages were out of order");
        figures
    }
}

fn by_hand(workload: Workload, call: Duration, threads: usize) -> [f64; 2] {
    let (checker, is_over) = (variant::Checker::new(), AtomicBool::new(false));
    // By default, the channels together hold as many messages as Keylane's in-flight limit.
    let capacity = if has_argument("deep") { 1_024 } else { 64 };
    let goes_on = || !is_over.load(Ordering::Relaxed);
    let messages = workload.keys().zip(0..).map(|(key, offset)| (key, [key, offset]));
    let handle = |message @ [key, offset]: [u64; 2]| {
        if goes_on() {
            thread::sleep(workload.duration(call, message));
            checker.check_offset(key, offset);
        }
    };
    thread::scope(|scope| {
        scope.spawn(|| {
            benches::by_hand(threads, capacity, messages.take_while(|_| goes_on()), handle)
        });
        let figures = interval(&checker.calls, WINDOW_PER_THREAD * threads as u64, u64::MAX);
        is_over.store(true, Ordering::Relaxed);
        figures
    })
}

fn bare(call: Duration, threads: usize) -> [f64; 2] {
    let (calls, is_over) = (AtomicU64::new(0), AtomicBool::new(false));
    // Hold the workers back until all have been spawned. Running workers would slow down the
    // spawning of the rest.
    let gate = std::sync::RwLock::new(());
    let work = || {
        drop(gate.read());
        while !is_over.load(Ordering::Relaxed) {
            thread::sleep(call);
            calls.fetch_add(1, Ordering::Relaxed);
            if call.is_zero() {
                // Yield, or the measuring thread would have to wait for each worker's whole time
                // slice.
                thread::yield_now();
            }
        }
    };
    thread::scope(|scope| {
        // Spawn and release the workers on a separate thread. A thread that wakes thousands of
        // others may not be scheduled again for minutes, which would delay the measurement.
        scope.spawn(|| {
            let _closed = gate.write();
            (0..threads).for_each(|_| drop(scope.spawn(work)));
        });
        let figures = interval(&calls, 0, u64::MAX);
        is_over.store(true, Ordering::Relaxed);
        figures
    })
}

/// Returns the throughput and the CPU time per call, measured over one interval after a warm-up.
///
/// `prefetched` is the number of messages that may be read ahead. The warm-up covers that many
/// calls, and the interval twice as many, so that the result includes the source's speed. Both
/// phases also have time limits, and end before the call count reaches `calls_max`.
fn interval(calls: &AtomicU64, prefetched: u64, calls_max: u64) -> [f64; 2] {
    let count = || calls.load(Ordering::Relaxed);
    let wait = |time: Duration, enough: u64, calls_max: u64| {
        while count() == 0 {
            thread::sleep(10 * MS);
        }
        let began = Instant::now();
        let goes_on = || began.elapsed() < if count() < enough { 5 * time } else { time };
        while goes_on() && count() < calls_max {
            thread::sleep(10 * MS);
        }
    };
    let warm_up = measured_or(500 * MS, MS);
    wait(warm_up, prefetched, calls_max / 3);
    // Reading the CPU time of thousands of threads is slow, so it stays outside of the timed interval.
    let (cpu_before, calls_before) = (cpu_time().unwrap_or_default(), count());
    let began = Instant::now();
    wait(2 * warm_up, calls_before + 2 * prefetched, calls_max);
    let (calls, took) = ((count() - calls_before) as f64, began.elapsed());
    assert!(measured_or(took >= 100 * MS, true), "the backlog has run out");
    let cpu = cpu_time().unwrap_or_default() - cpu_before;
    // Count the calls again, because the CPU time includes calls made while it was being read.
    [calls / took.as_secs_f64(), cpu.as_secs_f64() * 1e6 / (count() - calls_before) as f64]
}
