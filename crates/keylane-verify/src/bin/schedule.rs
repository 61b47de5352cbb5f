//! Measures the quality of the engine's scheduling, assuming that each thread has its own core.
//!
//! The engine's state machines run in simulated time, so the results are deterministic, and every
//! loss is due to the engine's decisions and not to the machine.
//!
//! 1. *Closed loop.* All messages are available at the start, and each takes 1 ms. The run time is
//!    compared with a lower bound for any schedule: the total work divided by the threads, or the
//!    work of the busiest key if that is more.
//! 2. *Open loop.* Messages arrive at a fixed rate, and one call in a hundred takes 100 ms. Their
//!    waits are compared with those of threads that share one unordered queue.
//!
//! The exit status is 1 if the engine reaches less than 95 % of the best schedule, or if its p99
//! wait at 30 or 60 % load exceeds three times the shared queue's plus 1 ms.
#![expect(clippy::print_stdout, reason = "it prints its figures")]

use std::process::ExitCode;
use std::time::Duration;

use bytes::Bytes;
use keylane_harness::arrivals::Arrival;
use keylane_harness::workload::{Keys, mix};
use keylane_verify::schedule::{self, Job, Ran};

const QUEUES: u32 = 4;
const MS: Duration = Duration::from_millis(1);
const THREADS: [usize; 4] = [16, 64, 128, 256];

fn main() -> ExitCode {
    let is_good = [closed_loop(), open_loop()];
    if is_good == [true; 2] { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn closed_loop() -> bool {
    println!("1. share of the best schedule\nthreads | uniform keys | Zipf's |  bursts");
    let (uniform, zipf) = (Keys::uniform(10_000), Keys::zipf(10_000, 1.0));
    let draw = |keys: &Keys, nth: usize| Keys::name(keys.pick(mix(&[nth as u64])));
    let mut is_good = true;
    for threads in THREADS {
        // Every 100 ms, one key gets a burst of messages that take 50 ms in total.
        let bursty = |nth: usize| match nth % (100 * threads) {
            ..50 => Bytes::from_static(b"burst"),
            _ => draw(&uniform, nth),
        };
        let shares = [
            share(threads, |nth| draw(&uniform, nth)),
            share(threads, |nth| draw(&zipf, nth)),
            share(threads, bursty),
        ];
        is_good &= shares.iter().all(|share| *share >= 0.95);
        let [uniform, zipf, bursts] = shares.map(|share| format!("{:.1} %", share * 100.0));
        println!("{threads:7} | {uniform:>12} | {zipf:>6} | {bursts:>7}");
    }
    is_good
}

/// Returns the best possible run time divided by the engine's run time. The workload takes about a
/// second.
fn share(threads: usize, key: impl Fn(usize) -> Bytes) -> f64 {
    let job = |nth| job(nth, Duration::ZERO, key(nth), MS);
    let mut jobs: Vec<_> = (0..threads * 1_000).map(job).collect();
    let seconds = schedule::at_least(threads, &jobs).as_secs_f64();
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "few messages")]
    jobs.truncate((jobs.len() as f64 / seconds) as usize);
    let took = schedule::run(threads, QUEUES, &jobs).took;
    schedule::at_least(threads, &jobs).as_secs_f64() / took.as_secs_f64()
}

fn open_loop() -> bool {
    println!("\n2. until a message is called, p50 / p90 / p99 / p99.9 in ms");
    println!("threads  load | sharing one queue                | keylane");
    let keys = Keys::uniform(100_000);
    let mut is_good = true;
    for threads in THREADS {
        for load in [0.3, 0.6, 0.8] {
            let work = |nth: usize| if nth.is_multiple_of(100) { 100 * MS } else { MS };
            let rate = load * threads as f64 / 0.001_99;
            let job = |nth: usize| {
                let at = Duration::from_secs_f64(nth as f64 / rate);
                // Slow calls occur at random positions.
                let drawn = mix(&[nth as u64]);
                let slow = usize::try_from(drawn >> 40).expect("24 bits");
                job(nth, at, Keys::name(keys.pick(drawn)), work(slow))
            };
            #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "few")]
            let jobs: Vec<_> = (0..(rate * 2.0) as usize).map(job).collect();
            let bare = percentiles(schedule::run_bare(threads, &jobs));
            let keylane = percentiles(schedule::run(threads, QUEUES, &jobs));
            is_good &= load > 0.6 || keylane[2] <= 3.0 * bare[2] + 1.0;
            let [bare, keylane] =
                [bare, keylane].map(|all| all.map(|it| format!("{it:.2}")).join(" / "));
            println!("{threads:7} {:3.0} % | {bare:32} | {keylane}", load * 100.0);
        }
    }
    is_good
}

fn job(nth: usize, at: Duration, key: Bytes, work: Duration) -> Job {
    let queue = u32::try_from(nth).expect("few messages") % QUEUES;
    Job { arrival: Arrival { at, queue, key }, work }
}

fn percentiles(ran: Ran) -> [f64; 4] {
    let mut waited = ran.waited;
    waited.sort_unstable();
    [500, 900, 990, 999].map(|at| waited[waited.len() * at / 1_000].as_secs_f64() * 1e3)
}
