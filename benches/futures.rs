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
use std::time::{Duration, Instant};

use benches::{cpu_time, median, topic_of};
use keylane::{Consumer, IntoListener, Outcome, listen};
use keylane_source::{FetchLimits, Message, Position, SeekTo, Source, SourceEvent};
use keylane_testkit::memory::MemoryTopic;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::Semaphore;

const QUEUES: u32 = 4;
const KEYS: u64 = 100_000;
const OPEN: usize = 5_000;
const SLEEP: Duration = Duration::from_millis(50);

/// What a run took.
struct Took {
    rate: f64,
    /// Microseconds a message.
    cpu: f64,
}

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
    let (mut rates, mut cpu) = ([const { Vec::new() }; 3], [const { Vec::new() }; 3]);
    for _ in 0..repetitions {
        let bare = timed(messages, || bare(runtime, messages, sleep));
        let keylane = timed(messages, || keylane(runtime, messages, sleep));
        for (place, value) in
            [bare.rate, keylane.rate, keylane.rate / bare.rate].into_iter().enumerate()
        {
            rates[place].push(value);
        }
        for (place, value) in
            [bare.cpu, keylane.cpu, keylane.cpu / bare.cpu].into_iter().enumerate()
        {
            cpu[place].push(value);
        }
    }
    let [bare, keylane, ratio] = rates.map(|mut values| median(&mut values));
    let [bare_cpu, keylane_cpu, cpu_ratio] = cpu.map(|mut values| median(&mut values));
    println!(
        "  {what:13} | {bare:23.0} {keylane:9.0} | {:10.0} % | {bare_cpu:12.2} {keylane_cpu:8.2} | {cpu_ratio:10.2}x",
        ratio * 100.0
    );
}

fn timed(messages: u64, run: impl FnOnce()) -> Took {
    let (began, before) = (Instant::now(), cpu_time().unwrap_or_default());
    run();
    let (took, cpu) = (began.elapsed(), cpu_time().unwrap_or_default() - before);
    Took {
        rate: messages as f64 / took.as_secs_f64(),
        cpu: cpu.as_micros() as f64 / messages as f64,
    }
}

async fn handle(message: Message, sleep: Duration) {
    if !sleep.is_zero() {
        tokio::time::sleep(sleep).await;
    }
    std::hint::black_box(&message);
}

/// What a program does by hand that needs no order.
fn bare(runtime: &Runtime, messages: u64, sleep: Duration) {
    let mut source = topic_of(QUEUES, messages, KEYS).source();
    let places = Arc::new(Semaphore::new(OPEN));
    let (mut events, mut left) = (Vec::new(), messages);
    while left > 0 {
        let limits = FetchLimits { messages: 512, bytes: usize::MAX };
        source.poll(limits, Duration::from_secs(1), &mut events).expect("it is in memory");
        for event in events.drain(..) {
            match event {
                SourceEvent::Assigned { queue, .. } => {
                    source.seek(queue, SeekTo::Position(Position::ZERO));
                }
                SourceEvent::Fetched(fetch) => {
                    left -= fetch.messages.len() as u64;
                    for message in fetch.messages {
                        let place = runtime.block_on(Arc::clone(&places).acquire_owned());
                        runtime.spawn(async move {
                            handle(message, sleep).await;
                            drop(place);
                        });
                    }
                }
                _ => {}
            }
        }
    }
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
    timed(messages, || consume(&topic, Some(64), listener)).rate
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
    timed(messages, || consume(&topic, None, listener)).rate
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
