//! **How much of a service's capacity do the adaptive limit and the ramp reach in real time?**
//!
//! The service is a pool of connections with a FIFO queue. `cargo xtask sim --downstream` has many more
//! services, in simulated time. Arguments select rows by name.
#![expect(clippy::print_stdout, reason = "a benchmark prints its figures")]

mod runner;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::thread;
use std::time::{Duration, Instant};

use keylane::{Adaptive, CircuitBreaker, Consumer, ConsumerBuilder, Message};
use keylane_testkit::memory::MemorySource;
use keylane_testkit::workload::Prng;
use runner::{MS, async_listener, is_selected, measured_or};
use tokio::sync::Semaphore;

const ROWS: [&str; 2] = ["mixed", "overload"];
/// Runs mostly sleep, so they are made at the same time.
const RUNS: u64 = 5;

type Builder = ConsumerBuilder<MemorySource>;

/// A service.
#[derive(Clone, Copy)]
struct Model {
    connections: usize,
    /// A call's duration, from a random number and the time since the start.
    duration: fn(u64, Duration) -> Duration,
    /// A call that its client drops keeps its connection until it would have ended.
    finishes: bool,
}

struct Pool {
    model: Model,
    started: Instant,
    connections: Arc<Semaphore>,
    successes: AtomicU64,
    micros: AtomicU64,
}

impl Pool {
    async fn call(&self, random: u64) {
        let started = Instant::now();
        let connection = Arc::clone(&self.connections).acquire_owned().await;
        let duration = (self.model.duration)(random, self.started.elapsed());
        let work = async move {
            tokio::time::sleep(duration).await;
            drop(connection);
        };
        match self.model.finishes {
            true => tokio::spawn(work).await.expect("it does not panic"),
            false => work.await,
        }
        self.successes.fetch_add(1, Relaxed);
        self.micros.fetch_add(runner::nanos(started.elapsed()) / 1_000, Relaxed);
    }
}

/// Returns the successes per second, and their mean latency in ms, within this part of a run.
fn run(model: Model, options: fn(Builder) -> Builder, [from, to]: [u32; 2], seed: u64) -> [f64; 2] {
    let (runtime, second) = (runner::runtime(), measured_or(1_000 * MS, 2 * MS));
    // Leaked, because the listener has to be `Copy`.
    let pool: &'static Pool = Box::leak(Box::new(Pool {
        model,
        started: Instant::now(),
        connections: Arc::new(Semaphore::new(model.connections)),
        successes: AtomicU64::new(0),
        micros: AtomicU64::new(0),
    }));
    let listener = async_listener(&runtime, 1_000, move |message: Message| {
        pool.call(Prng::new(seed << 32 | message.offset().get()).next_u64())
    });
    let source = benches::topic_of(1, 1 << 20, 5_000).source();
    let consumer = options(Consumer::builder(source)).start(listener).expect("valid options");
    let [before, after] = [from, to].map(|seconds| {
        thread::sleep((second * seconds).saturating_sub(pool.started.elapsed()));
        [&pool.successes, &pool.micros].map(|counter| counter.load(Relaxed) as f64)
    });
    drop(consumer.stop(Duration::ZERO));
    let successes = after[0] - before[0];
    [successes / f64::from(to - from), (after[1] - before[1]) / successes / 1_000.0]
}

/// Makes all runs at once. Returns each one's figures, sorted.
fn runs(model: Model, options: fn(Builder) -> Builder, seconds: [u32; 2]) -> Vec<[f64; 2]> {
    let start = |seed| thread::spawn(move || run(model, options, seconds, seed));
    let threads: Vec<_> = (1..=RUNS).map(start).collect();
    let mut all: Vec<_> = threads.into_iter().map(|it| it.join().expect("no panic")).collect();
    all.sort_by(|a, b| a[0].total_cmp(&b[0]));
    all
}

fn print(name: &str, all: &[[f64; 2]], best: f64) {
    let [least, [rate, latency], most] = [0, all.len() / 2, all.len() - 1].map(|at| all[at]);
    let [share, least, most] = [rate, least[0], most[0]].map(|rate| 100.0 * rate / best);
    println!(
        "{name:22} | {rate:4.0} msg/s | {share:3.0} % ({least:.0} to {most:.0}) | {latency:.0} ms"
    );
}

fn mixed() {
    println!("a pool of 32; 90 % of calls take 1 ms, 10 % take 500 ms; the first 60 s");
    let duration = |random, _| if random % 10 == 0 { 500 * MS } else { MS };
    let model = Model { connections: 32, duration, finishes: false };
    let fixed = thread::spawn(move || runs(model, |it| it.concurrency_limit(32), [0, 60]));
    let adaptive = runs(model, |it| it.adaptive_concurrency(Adaptive::default()), [0, 60]);
    let fixed = fixed.join().expect("no panic");
    let best = fixed[fixed.len() / 2][0];
    print("the best fixed limit", &fixed, best);
    print("adaptive", &adaptive, best);
}

fn overload() {
    println!("a pool of 40 slows from 20 to 200 ms for 30 s; a breaker, and a timeout of 1 s");
    let duration = |_, time| if time >= 3_000 * MS { 200 * MS } else { 20 * MS };
    let options =
        |it: Builder| it.call_timeout(1_000 * MS).circuit_breaker(CircuitBreaker::default());
    let threads = [false, true].map(|finishes| {
        thread::spawn(move || runs(Model { connections: 40, duration, finishes }, options, [3, 33]))
    });
    for (name, thread) in ["dropped calls end", "dropped calls go on"].into_iter().zip(threads) {
        print(name, &thread.join().expect("no panic"), 200.0);
    }
}

fn main() {
    if is_selected("mixed", ROWS) {
        mixed();
    }
    if is_selected("overload", ROWS) {
        overload();
    }
}
