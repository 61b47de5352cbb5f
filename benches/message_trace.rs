//! **What does RocketMQ's message trace cost a listener that takes 1 ms?**
//!
//! New groups read the same topic, alternately with and without tracing. The broker is the one that
//! `KEYLANE_ROCKETMQ` names, or else the in-process one of the adaptor's tests.
#![expect(clippy::print_stdout, reason = "a benchmark prints its figures")]

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant, SystemTime};

use benches::{cpu_time, median};
use keylane::{BoxError, Consumer, Message, Outcome, listen};
use keylane_rocketmq::{Client, Config, Outgoing, RocketMqSource};

#[expect(dead_code, clippy::unwrap_used, reason = "it can do more, and is made for tests")]
#[path = "../crates/keylane-rocketmq/tests/it/broker.rs"]
mod broker;

const BATCH: u32 = 100;

/// Returns messages per second from the first call to the last, and CPU microseconds per message.
fn consume(config: Config, messages: u32) -> Result<[f64; 2], BoxError> {
    let source = RocketMqSource::new(config)?;
    let counters = source.trace_counters();
    let (calls, (sender, times)) = (Arc::new(AtomicU32::new(0)), crossbeam_channel::unbounded());
    let listener = listen::each(move |_: &Message, _| {
        std::thread::sleep(Duration::from_millis(1));
        if [1, messages].contains(&(calls.fetch_add(1, Ordering::Relaxed) + 1)) {
            sender.send(Instant::now())?;
        }
        Ok(Outcome::Done)
    });
    let cpu = cpu_time().unwrap_or_default();
    let consumer = Consumer::builder(source).shards(16).start(listener)?;
    let limit = Duration::from_secs(300);
    let (first, last) = (times.recv_timeout(limit)?, times.recv_timeout(limit)?);
    consumer.stop(limit)?;
    let cpu = cpu_time().unwrap_or_default().saturating_sub(cpu);
    if counters.dropped() > 0 {
        println!("{} trace records were dropped, {} sent", counters.dropped(), counters.sent());
    }
    let messages = f64::from(messages);
    Ok([messages / (last - first).as_secs_f64(), cpu.as_secs_f64() * 1e6 / messages])
}

fn main() -> Result<(), BoxError> {
    // `cargo test` runs benchmarks once, to see that they work.
    let once = !std::env::args().any(|argument| argument == "--bench");
    let (messages, rounds) = if once { (4 * BATCH, 1) } else { (400 * BATCH, 9) };
    let cluster = broker::Cluster::start(&["a"]);
    let server = std::env::var("KEYLANE_ROCKETMQ").unwrap_or_else(|_| cluster.name_server.clone());
    let topic = format!("bench-{}", SystemTime::UNIX_EPOCH.elapsed()?.as_millis());
    let (client, trace_topic) = (Client::new([&server])?, format!("{topic}-trace"));
    client.create_topic(&trace_topic, 1)?;
    let route = client.create_topic(&topic, 4)?;
    for (batch, queue) in (0..messages / BATCH).zip(route.writable().iter().cycle()) {
        let message = |n| Outgoing::new(vec![b'x'; 100]).key(format!("key-{}", batch * BATCH + n));
        client.send_batch(*queue, &(0..BATCH).map(message).collect::<Vec<_>>())?;
    }
    let mut results = [const { [Vec::new(), Vec::new()] }; 2];
    for run in 0..2 * rounds {
        let config = Config::new([&server], format!("{topic}-{run}")).subscribe(&topic, "*");
        let config = if run % 2 == 1 { config.message_trace(&trace_topic) } else { config };
        for (list, figure) in results[run % 2].iter_mut().zip(consume(config, messages)?) {
            list.push(figure);
        }
    }
    let [plain, traced] = results.map(|lists| lists.map(|mut list| median(&mut list)));
    for (name, [rate, cpu]) in [("without trace", plain), ("with trace", traced)] {
        println!("{name:<14} {rate:>6.0} msg/s, {cpu:.1} µs of CPU per message");
    }
    println!("tracing costs {:.1} % of the throughput", 100.0 * (1.0 - traced[0] / plain[0]));
    Ok(())
}
