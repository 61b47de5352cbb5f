//! **Does throughput scale with threads, also once the cores are busy?**
//!
//! A backlog in the embedded log, with 4 queues and 100,000 uniform keys, and calls that sleep.
//! *Bare* is as many threads making the same calls with no source and no order. Each contender is
//! measured over an interval that starts after its threads are running. The figures are medians of
//! interleaved runs, and every run of Keylane checks each key's order.
//!
//! Arguments: `1x256` selects the row of 1 ms and 256 threads. `sweep` measures call times from 0 to
//! 100 ms at every thread count, and marks each cliff. `chart FILE` draws the README's picture.
//! `async` and `batches` (of four) change the listener. `tenants` (100 of them), `flow` (the breaker and
//! a timeout) and `limit` (a concurrency limit that is never reached) add options. `once` sweeps with
//! single runs.
#![expect(clippy::print_stdout, reason = "a benchmark prints its figures")]

#[path = "threads/chart.rs"]
mod chart;
mod runner;
#[path = "threads/variant.rs"]
mod variant;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use benches::{cpu_time, interleave};
use keylane::{Consumer, ConsumerBuilder, Mode};
use keylane_log::{Log, LogSource, Record};
use keylane_testkit::workload::mix;
use runner::{MS, has_argument, is_selected, measured_or};

const QUEUES: u32 = 4;
const KEYS: u64 = 100_000;
/// The default `in_flight_max` with many shards.
const WINDOW_PER_THREAD: u64 = 64;

/// Milliseconds per call, and threads.
const ROWS: [(u32, usize); 5] = [(1, 64), (1, 256), (1, 1_024), (10, 1_024), (10, 4_096)];
const SWEEP_MILLIS: [u32; 4] = [0, 1, 10, 100];
const SWEEP_THREADS: [usize; 5] = [16, 64, 256, 1_024, 4_096];
const CHART_THREADS: [usize; 6] = [1, 4, 16, 64, 256, 1_024];

/// A thread count is a cliff if it keeps less than this share of the best smaller count's throughput,
/// and less than bare threads keep.
const CLIFF: f64 = 0.8;

#[derive(Clone, Copy)]
enum Contender {
    Bare,
    Defaults,
    Pinned,
    QueueLocked,
}

fn main() {
    let runtime = tokio::runtime::Runtime::new().expect("threads for the runtime");
    let _context = runtime.enter();
    let backlog = Backlog::write(measured_or(3_000_000, 20_000));
    let chart_file = std::env::args().skip_while(|argument| argument != "chart").nth(1);
    match chart_file.filter(|file| !file.starts_with('-')) {
        Some(file) => draw(&backlog, &file),
        None if has_argument("chart") => panic!("usage: chart FILE"),
        None if has_argument("sweep") => sweep(&backlog),
        None => table(&backlog),
    }
}

fn table(backlog: &Backlog) {
    println!("call, threads | msg/s: bare  defaults  pin_shards | share | CPU µs: bare  defaults");
    let name = |(millis, threads): (u32, usize)| format!("{millis}x{threads}");
    let rows = ROWS.into_iter().filter(|row| is_selected(name(*row), ROWS.map(name)));
    for (millis, threads) in rows.take(measured_or(ROWS.len(), 1)) {
        let [bare, ours, pinned, share, bare_cpu, cpu] = interleave(measured_or(3, 1), || {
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
            let runs = if has_argument("once") { 1 } else { measured_or(3, 1) };
            let [bare, ours] = interleave(runs, || {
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
    println!("threads | msg/s: bare  defaults  queue-locked");
    let points = CHART_THREADS.map(|threads| {
        let rates @ [bare, ours, locked] = interleave(3, || {
            [Contender::Bare, Contender::Defaults, Contender::QueueLocked]
                .map(|contender| backlog.run(contender, MS, threads)[0])
        });
        println!("{threads:7} | {bare:11.0} {ours:9.0} {locked:13.0}");
        (threads, rates)
    });
    chart::draw(file, ["bare threads, no order", "Keylane", "queue-locked"], &points)
        .unwrap_or_else(|error| panic!("cannot draw {file}: {error}"));
}

/// A topic that every run reads from its start, as a new group.
struct Backlog {
    log: Log,
    messages: u64,
    groups: AtomicU64,
    _folder: tempfile::TempDir,
}

impl Backlog {
    /// A payload starts with the number of its key.
    fn write(messages: u64) -> Self {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let log = Log::open(folder.path()).expect("the folder is empty");
        log.create_topic("bench", QUEUES).expect("the topic is new");
        let producer = log.producer("bench").expect("the topic exists");
        let (mut batch, mut payload) = (producer.batch(), [0; 100]);
        for nth in 1..=messages {
            let key = mix(&[nth]) % KEYS;
            payload[..8].copy_from_slice(&key.to_le_bytes());
            let name = format!("key-{key:08}");
            batch.push(&Record::new().with_key(&name).with_payload(&payload)).expect("it is small");
            if nth % 4_096 == 0 || nth == messages {
                producer.append(&mut batch).expect("the disk has room");
            }
        }
        log.sync().expect("the disk has room");
        Self { log, messages, groups: AtomicU64::new(0), _folder: folder }
    }

    /// Returns the throughput, and the CPU time per message in microseconds.
    fn run(&self, contender: Contender, call: Duration, threads: usize) -> [f64; 2] {
        let source = || {
            let group = format!("run-{}", self.groups.fetch_add(1, Ordering::Relaxed));
            self.log.source("bench", &group).expect("the topic exists")
        };
        let builder = || variant::with_options(Consumer::builder(source()));
        match contender {
            Contender::Bare => bare(call, threads),
            Contender::Defaults => self.consume(builder(), call, threads),
            Contender::Pinned => self.consume(builder().pin_shards(true), call, threads),
            Contender::QueueLocked => {
                self.consume(Consumer::in_mode(Mode::QueueLocked, source()), call, threads)
            }
        }
    }

    fn consume<M>(
        &self,
        builder: ConsumerBuilder<LogSource, M>,
        call: Duration,
        threads: usize,
    ) -> [f64; 2] {
        let checker = variant::Checker::new();
        let consumer = variant::start(builder, call, threads, Arc::clone(&checker));
        let figures =
            interval(&checker.calls, WINDOW_PER_THREAD * threads as u64, self.messages * 9 / 10);
        let failed = consumer.metrics().failed;
        consumer.stop(30_000 * MS).expect("it stops");
        assert_eq!(failed, 0, "a key's messages were out of order");
        figures
    }
}

fn bare(call: Duration, threads: usize) -> [f64; 2] {
    let (calls, is_over) = (AtomicU64::new(0), AtomicBool::new(false));
    // Closed until all threads exist, because running ones would slow down the start of the others.
    let gate = std::sync::RwLock::new(());
    let work = || {
        drop(gate.read());
        while !is_over.load(Ordering::Relaxed) {
            thread::sleep(call);
            calls.fetch_add(1, Ordering::Relaxed);
            if call.is_zero() {
                // Otherwise the measuring thread would wait for every time slice.
                thread::yield_now();
            }
        }
    };
    thread::scope(|scope| {
        // Not on the measuring thread: after waking thousands, it would get no core for minutes.
        scope.spawn(|| {
            let _closed = gate.write();
            (0..threads).for_each(|_| drop(scope.spawn(work)));
        });
        let figures = interval(&calls, 0, u64::MAX);
        is_over.store(true, Ordering::Relaxed);
        figures
    })
}

/// Measures the calls of one interval after a warm-up. Within their time limits, the warm-up lasts for
/// `prefetched` calls and the interval for twice as many, so that the source has to keep up. Both end
/// before the backlog runs out at `calls_max`.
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
    // Calls have continued during that read, and their CPU time is included.
    [calls / took.as_secs_f64(), cpu.as_secs_f64() * 1e6 / (count() - calls_before) as f64]
}
