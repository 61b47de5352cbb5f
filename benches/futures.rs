//! **What does order per key cost an async listener?**
//!
//! The same futures on a runtime of two threads, two ways in turn:
//!
//! - *bare*: a loop that spawns one for each message, at most so many at a time by a semaphore; nothing
//!   is kept in order, tracked or committed;
//! - *keylane*: order per key, with `listen::async_each`.
//!
//! First futures that sleep 50 ms, 100,000 keys, 5,000 open at a time: messages a second. *64 threads*
//! that block instead stand beside it, and *tickets* of a listener that spawns the same futures by hand.
//! Then futures that are ready at once: CPU time a message.
//!
//! `-- ready` prints the last part alone. Medians, as ratios. Every run of keylane checks that
//! everything was delivered and committed.
#![expect(clippy::print_stdout, reason = "a benchmark prints its figures")]

use std::sync::Arc;
use std::time::Duration;

use benches::{interleave, measure, pull, topic_of};
use keylane::{Consumer, IntoListener, Outcome, listen};
use keylane_source::Message;
use keylane_testkit::memory::MemoryTopic;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::Semaphore;

const QUEUES: u32 = 4;
const KEYS: u64 = 100_000;
const OPEN: usize = 5_000;
const SLEEP: Duration = Duration::from_millis(50);

fn main() {
    // `cargo test` runs benchmarks once, to see that they work.
    let once = !std::env::args().any(|argument| argument == "--bench");
    let (sleeping, ready, repetitions) =
        if once { (2_000, 10_000, 1) } else { (400_000, 2_000_000, 5) };
    let runtime = Builder::new_multi_thread().worker_threads(2).enable_time().build();
    let runtime = runtime.expect("threads for the runtime");
    println!("medians of {repetitions} interleaved runs");
    println!(
        "                | throughput, msg/s: bare   keylane | keylane/bare | CPU µs: bare  keylane | keylane/bare"
    );
    if !std::env::args().any(|argument| argument == "ready") {
        compare(&runtime, "50 ms each", sleeping, SLEEP, repetitions);
        println!("  64 threads    | {:33.0} |", threads(sleeping.min(20_000)));
        println!("  tickets       | {:33.0} |", tickets(&runtime, sleeping));
    }
    compare(&runtime, "ready at once", ready, Duration::ZERO, repetitions);
}

fn compare(runtime: &Runtime, what: &str, messages: u64, sleep: Duration, repetitions: usize) {
    let [bare, keylane, ratio, bare_cpu, keylane_cpu, cpu_ratio] = interleave(repetitions, || {
        let [base, base_cpu] = measure(messages, || bare(runtime, messages, sleep));
        let [ours, cpu] = measure(messages, || keylane(runtime, messages, sleep));
        [base, ours, ours / base, base_cpu, cpu, cpu / base_cpu]
    });
    println!(
        "  {what:13} | {bare:23.0} {keylane:9.0} | {:10.0} % | {bare_cpu:12.2} {keylane_cpu:8.2} | {cpu_ratio:10.2}x",
        ratio * 100.0
    );
}

async fn handle(message: Message, sleep: Duration) {
    if !sleep.is_zero() {
        tokio::time::sleep(sleep).await;
    }
    std::hint::black_box(&message);
}

/// What a program does by hand that needs no order.
fn bare(runtime: &Runtime, messages: u64, sleep: Duration) {
    let source = topic_of(QUEUES, messages, KEYS).source();
    let places = Arc::new(Semaphore::new(OPEN));
    pull(source, messages, 512, |fetched| {
        for message in fetched {
            let place = runtime.block_on(Arc::clone(&places).acquire_owned());
            runtime.spawn(async move {
                handle(message, sleep).await;
                drop(place);
            });
        }
    });
    let all = u32::try_from(OPEN).expect("a few thousand");
    drop(runtime.block_on(places.acquire_many(all)));
}

fn keylane(runtime: &Runtime, messages: u64, sleep: Duration) {
    let listener = listen::async_each_on(runtime.handle().clone(), move |message, _| async move {
        handle(message, sleep).await;
        Ok(Outcome::Done)
    });
    consume(&topic_of(QUEUES, messages, KEYS), None, listener.open_max(OPEN));
}

/// Messages a second with 64 threads that block.
fn threads(messages: u64) -> f64 {
    let topic = topic_of(QUEUES, messages, KEYS);
    let listener = listen::each(|_, _| {
        std::thread::sleep(SLEEP);
        Ok(Outcome::Done)
    });
    measure(messages, || consume(&topic, Some(64), listener))[0]
}

/// Messages a second of futures that a blocking listener spawns, with a ticket each. What bounds them
/// is the budget.
fn tickets(runtime: &Runtime, messages: u64) -> f64 {
    let topic = topic_of(QUEUES, messages, KEYS);
    let runtime = runtime.handle().clone();
    let listener = listen::each(move |message: &Message, context| {
        let (message, (ticket, later)) = (message.clone(), context.defer());
        runtime.spawn(async move {
            handle(message, SLEEP).await;
            ticket.done();
        });
        Ok(later)
    });
    measure(messages, || consume(&topic, None, listener))[0]
}

fn consume(topic: &MemoryTopic, shards: Option<usize>, listener: impl IntoListener) {
    let mut builder = Consumer::builder(topic.source()).commit_interval(Duration::from_millis(50));
    if let Some(shards) = shards {
        builder = builder.shards(shards);
    }
    let consumer = builder.start(listener).expect("the options are right");
    while !topic.is_committed() {
        std::thread::park_timeout(Duration::from_millis(1));
    }
    let report = consumer.stop(Duration::from_secs(10)).expect("it stops");
    assert_eq!((report.unfinished, report.all_committed()), (0, true));
}
