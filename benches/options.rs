//! **What do the recommended options cost?**
//!
//! `flow`: throughput with the circuit breaker and `call_timeout`, and with `key_rate_limit` too, as a
//! share of the same run without options. No limit is reached. Eight queues, 100,000 keys.
//!
//! `routing`: 1 kB of JSON is parsed in `route_by` and again in the listener. The source thread's share
//! of the CPU time limits the number of cores that a consumer can use.
//!
//! `barriers`: 1 ms calls on 64 threads, with one barrier in 10,000 messages of one queue.
//!
//! `crashes`: `isolate_crashes` after none, one and two crashes, with an empty listener and with 1 ms
//! calls on 16 threads. After two, every call is recorded. Commits take no time here.
#![expect(clippy::print_stdout, reason = "a benchmark prints its figures")]

use std::hint::black_box;
use std::time::{Duration, Instant};

use benches::{cpu_time, interleave, thread_cpu_time, topic_of};
use bytes::Bytes;
use keylane::source::{Committed, FetchLimits, Source, SourceError, SourceEvent, Watermark};
use keylane::{BoxError, CircuitBreaker, Consumer, CrashIsolation, Message, Outcome, Rate, listen};
use keylane_testkit::memory::MemoryTopic;
use keylane_testkit::tap::Tap;
use serde_json::{Value, json};
use tokio::runtime::{Builder, Runtime};

const QUEUES: u32 = 8;

#[derive(Clone, Copy)]
enum Listener {
    Threads,
    Ready,
    Sleeps,
}

#[derive(Clone, Copy, PartialEq, PartialOrd)]
enum Options {
    None,
    Breaker,
    KeyRate,
}

fn main() {
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    // `cargo test` runs each benchmark once, as a smoke test.
    let (scale, rounds) =
        if arguments.iter().any(|it| it == "--bench") { (1_000, 5) } else { (1, 1) };
    let runs_all = arguments.iter().all(|it| it.starts_with('-'));
    println!("medians of {rounds} interleaved runs");
    if runs_all || arguments.iter().any(|it| it == "flow") {
        flow(scale, rounds);
    }
    if runs_all || arguments.iter().any(|it| it == "routing") {
        routing(160 * scale, rounds);
    }
    if runs_all || arguments.iter().any(|it| it == "barriers") {
        let round = || {
            let [without, with] = [false, true].map(|has| barriers(has, 100 * scale));
            [without, with / without]
        };
        let [without, share] = interleave(rounds, round);
        println!("without barriers {without:.0} msg/s; share with them {share:.2}");
    }
    if runs_all || arguments.iter().any(|it| it == "crashes") {
        crashes(scale, rounds);
    }
}

fn flow(scale: u64, rounds: usize) {
    let runtime = Builder::new_multi_thread().worker_threads(2).enable_time().build();
    let runtime = runtime.expect("threads for the runtime");
    println!("listener      | msg/s without | share: breaker and timeout, and key rate");
    for (name, listener, messages) in [
        ("16 threads", Listener::Threads, 3_200 * scale),
        ("async, ready", Listener::Ready, 3_200 * scale),
        ("async, 1 ms", Listener::Sleeps, 400 * scale),
    ] {
        let round = || {
            let [none, breaker, key_rate] = [Options::None, Options::Breaker, Options::KeyRate]
                .map(|options| throughput(&runtime, listener, options, messages));
            [none, breaker / none, key_rate / none]
        };
        let [none, breaker, key_rate] = interleave(rounds, round);
        println!("{name:13} | {none:13.0} | {breaker:26.2} {key_rate:13.2}");
    }
}

fn throughput(runtime: &Runtime, listener: Listener, options: Options, messages: u64) -> f64 {
    let topic = topic_of(QUEUES, messages, 100_000);
    let mut builder = Consumer::builder(topic.source()).commit_interval(Duration::from_millis(5));
    if options >= Options::Breaker {
        builder = builder.circuit_breaker(CircuitBreaker::default());
        builder = builder.call_timeout(Duration::from_secs(10));
    }
    if options >= Options::KeyRate {
        builder = builder.key_rate_limit(Rate::per_second(1_000));
    }
    let began = Instant::now();
    let consumer = match listener {
        Listener::Threads => builder.start(listen::each(|message, _| {
            black_box(message);
            Ok(Outcome::Done)
        })),
        Listener::Ready | Listener::Sleeps => builder.start(listen::async_each_on(
            runtime.handle().clone(),
            move |message, _| async move {
                if matches!(listener, Listener::Sleeps) {
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
                black_box(message);
                Ok(Outcome::Done)
            },
        )),
    };
    let consumer = consumer.expect("the options are valid");
    wait_for(&topic);
    let rate = messages as f64 / began.elapsed().as_secs_f64();
    consumer.stop(Duration::from_secs(10)).expect("it stops");
    rate
}

fn routing(messages: u64, rounds: usize) {
    let round = || {
        let [inline, parallel] = [None, Some(2)].map(|threads| route(threads, messages));
        [inline[0], inline[1], parallel[0], parallel[1], parallel[2] / inline[2]]
    };
    let [rate, share, parallel_rate, parallel_share, cpu] = interleave(rounds, round);
    println!("route_by          |   msg/s | source thread's share of CPU | CPU time");
    println!("on source thread  | {rate:7.0} | {share:28.2} | {:8.2}", 1.0);
    println!("route_threads(2)  | {parallel_rate:7.0} | {parallel_share:28.2} | {cpu:8.2}");
}

/// Returns the throughput, the source thread's share of the CPU time, and the CPU time.
fn route(threads: Option<usize>, messages: u64) -> [f64; 3] {
    let order = |account: u64| -> Bytes {
        let item =
            |n| json!({ "sku": format!("sku-{n:06}"), "name": "x".repeat(40), "cents": 1_999 });
        let items: Vec<_> = (0..12).map(item).collect();
        json!({ "account": format!("account-{account}"), "items": items }).to_string().into()
    };
    let orders: Vec<_> = (0..10_000).map(order).collect();
    let topic = MemoryTopic::generate(
        "bench",
        QUEUES,
        messages / u64::from(QUEUES),
        move |queue, offset| {
            let place =
                usize::try_from(offset.get()).unwrap_or_default() * 8 + queue.index() as usize;
            Message::new(queue, offset).with_payload(orders[place % orders.len()].clone())
        },
    );
    let mut builder = Consumer::builder(topic.source()).commit_interval(Duration::from_millis(5));
    builder = builder.route_by(|message| {
        Ok(parse(message)?["account"].as_str().map(|account| account.to_owned().into()))
    });
    if let Some(threads) = threads {
        builder = builder.route_threads(threads);
    }
    let (began, before) = (Instant::now(), cpu_time().unwrap_or_default());
    let listener = listen::each(|message, _| parse(message).map(black_box).map(|_| Outcome::Done));
    let consumer = builder.start(listener).expect("the options are valid");
    wait_for(&topic);
    let (took, cpu) = (began.elapsed(), cpu_time().unwrap_or_default() - before);
    let source = thread_cpu_time("keylane-source").unwrap_or_default();
    consumer.stop(Duration::from_secs(10)).expect("it stops");
    [messages as f64 / took.as_secs_f64(), source.div_duration_f64(cpu), cpu.as_secs_f64()]
}

fn barriers(has_barriers: bool, messages: u64) -> f64 {
    let topic = topic_of(1, messages, 100_000);
    let mut builder = Consumer::builder(topic.source()).commit_interval(Duration::from_millis(5));
    if has_barriers {
        builder = builder.barrier(|message| message.offset().get() % 10_000 == 5_000);
    }
    let began = Instant::now();
    let consumer = builder.shards(64).start(listen::each(|_, _| {
        std::thread::sleep(Duration::from_millis(1));
        Ok(Outcome::Done)
    }));
    let consumer = consumer.expect("the options are valid");
    wait_for(&topic);
    let rate = messages as f64 / began.elapsed().as_secs_f64();
    consumer.stop(Duration::from_secs(10)).expect("it stops");
    rate
}

fn crashes(scale: u64, rounds: usize) {
    println!("call | msg/s without | share: no crash, one crash, two crashes");
    for (millis, messages) in [(0, 1_600 * scale), (1, 16 * scale)] {
        let round = || {
            let [off, none, one, two] = [None, Some(0), Some(1), Some(2)].map(|crashes| {
                let messages = if crashes == Some(2) { 16 * scale } else { messages };
                after_crashes(crashes, Duration::from_millis(millis), messages)
            });
            [off, none / off, one / off, two / off]
        };
        let [off, none, one, two] = interleave(rounds, round);
        println!("{millis} ms | {off:13.0} | {none:15.2} {one:10.2} {two:12.2}");
    }
}

/// Gives a source commit metadata, with the mark that so many crashes would have left.
struct Crashed(u32);

impl Tap for Crashed {
    fn metadata_max(&self, _: &dyn Source) -> usize {
        4_096
    }

    fn poll(
        &mut self,
        source: &mut dyn Source,
        limits: FetchLimits,
        wait: Duration,
        events: &mut Vec<SourceEvent>,
    ) -> Result<(), SourceError> {
        let polled = source.poll(limits, wait, events);
        for event in events {
            if let (SourceEvent::Assigned { committed, .. }, 1..) = (event, self.0) {
                let horizon = if self.0 > 1 { u32::MAX } else { 0 };
                let metadata = format!(";crash=o,1,{},0,{horizon},0,0", self.0 - 1);
                *committed = Committed::At { watermark: Watermark::ZERO, metadata };
            }
        }
        polled
    }
}

/// `None`: without the option.
fn after_crashes(crashes: Option<u32>, call: Duration, messages: u64) -> f64 {
    let topic = topic_of(QUEUES, messages, 100_000);
    let source = Crashed(crashes.unwrap_or(0)).on(topic.source());
    let mut builder = Consumer::builder(source).commit_interval(Duration::from_millis(5));
    if crashes.is_some() {
        builder = builder.isolate_crashes(CrashIsolation::default());
    }
    let began = Instant::now();
    let consumer = builder.start(listen::each(move |_, _| {
        if !call.is_zero() {
            std::thread::sleep(call);
        }
        Ok(Outcome::Done)
    }));
    let consumer = consumer.expect("the options are valid");
    wait_for(&topic);
    let rate = messages as f64 / began.elapsed().as_secs_f64();
    consumer.stop(Duration::from_secs(10)).expect("it stops");
    rate
}

fn parse(message: &Message) -> Result<Value, BoxError> {
    Ok(serde_json::from_slice(message.payload().unwrap_or_default())?)
}

fn wait_for(topic: &MemoryTopic) {
    while !topic.is_committed() {
        std::thread::park_timeout(Duration::from_millis(2));
    }
}
