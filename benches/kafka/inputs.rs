//! Compares ordinary keys, headers and listeners with the nearest case that lacks their cost.
//!
//! Messages have 200 bytes and 20,000 keys, in eight partitions. Keylane has 64 threads unless a row
//! names another number, and otherwise its default options. Each row also shows the CPU time of the
//! source thread, which bounds a member on any number of cores.
//!
//! `KEYLANE_ROW` selects the rows whose input contains its text, for example to profile one.

use std::process::Command;
use std::time::Duration;

use benches::{Usage, interleave};
use keylane::{Consumer, ConsumerBuilder, Outcome, Ticket, listen};

use super::Result;
use super::topic::{Consumed, Shape, Topic};

const THREADS: usize = 64;
/// The memory per thread is the difference between this many threads and [`THREADS`].
const MANY_THREADS: usize = 1_024;
const CALL: Duration = Duration::from_millis(1);

const PLAIN: Shape = Shape {
    name: "plain",
    keys: 20_000,
    key: |n| format!("key-{n}").into(),
    bytes: 200,
    headers: 0,
};
const JSON: Shape = Shape { name: "json", key: |n| format!(r#"{{"id":{n}}}"#).into(), ..PLAIN };
const DEBEZIUM: Shape = Shape { name: "debezium", key: benches::debezium_key, ..PLAIN };
const FRAMED: Shape =
    Shape { name: "framed", key: |n| format!("\0\0\0\0\x07key-{n}").into(), ..PLAIN };
const HEADERS: Shape = Shape { name: "headers", headers: 6, ..PLAIN };

type Baseline = fn(&Topic) -> Result<Duration>;
type Ours = fn(&Topic) -> Result<Consumed>;

/// Each row's input, what it is compared with, and its messages as a fraction of the argument.
const ROWS: [(&str, &str, Shape, u64, Baseline, Ours); 8] = [
    ("plain keys", "a bare loop", PLAIN, 1, Topic::bare, handler),
    (r#"keys such as `{"id":7}`"#, "no key identity", JSON, 1, without_identity, handler),
    (
        "Debezium's keys, with their schema",
        "no key identity",
        DEBEZIUM,
        1,
        without_identity,
        handler,
    ),
    ("keys with a schema id", "no key identity", FRAMED, 1, without_identity, handler),
    ("six headers", "a bare loop, which skips them", HEADERS, 1, Topic::bare, handler),
    ("a future that yields once", "one that is ready", PLAIN, 1, ready, |topic| {
        future(topic, true)
    }),
    ("tickets", "a handler", PLAIN, 1, |topic| Ok(handler(topic)?.took), tickets),
    (
        "calls of 1 ms on 256 threads",
        "channels by hand",
        PLAIN,
        4,
        |topic| by_hand(topic, 256),
        |topic| sleeping(topic, 256),
    ),
];

pub(crate) fn run(servers: &str, messages: u64, repetitions: u64) -> Result<()> {
    let topic = |shape, divisor: u64| Topic::filled(servers, shape, 8, messages / divisor);
    if let Ok(reader) = std::env::var("KEYLANE_READER") {
        return print_peak(&topic(PLAIN, 4)?, &reader);
    }
    println!("{messages} messages, medians of {repetitions} interleaved runs");
    println!("input | compared with | msg/s: baseline Keylane | source thread: ns per message");
    let only = std::env::var("KEYLANE_ROW").unwrap_or_default();
    for (input, compared, shape, divisor, baseline, ours) in ROWS {
        if !input.contains(&only) {
            continue;
        }
        let topic = topic(shape, divisor)?;
        let messages = topic.messages as f64;
        let [baseline, ours, source] = interleave(usize::try_from(repetitions)?, || {
            let baseline = baseline(&topic).expect("the baseline failed");
            let Consumed { took, source, .. } = ours(&topic).expect("Keylane failed");
            let rate = |took: Duration| messages / took.as_secs_f64();
            [rate(baseline), rate(took), source.as_secs_f64() * 1e9 / messages]
        });
        println!("{input} | {compared} | {baseline:.0} {ours:.0} | {source:.0}");
    }
    if "memory".contains(&only) {
        let [by_hand, ours] = [memory_per_thread("by-hand")?, memory_per_thread("keylane")?];
        println!("kB per thread, by hand and Keylane: {by_hand:.0} {ours:.0}");
    }
    Ok(())
}

/// Each peak is measured in a new process, because an allocator keeps freed memory.
fn memory_per_thread(reader: &str) -> Result<f64> {
    let peak = |threads: usize| -> Result<f64> {
        let mut command = Command::new(std::env::current_exe()?);
        command.args(std::env::args().skip(1)).env("KEYLANE_READER", format!("{reader} {threads}"));
        Ok(String::from_utf8(command.output()?.stdout)?.trim().parse()?)
    };
    Ok((peak(MANY_THREADS)? - peak(THREADS)?) / (MANY_THREADS - THREADS) as f64 / 1e3)
}

fn print_peak(topic: &Topic, reader: &str) -> Result<()> {
    let (name, threads) = reader.split_once(' ').ok_or("KEYLANE_READER has no threads")?;
    match name {
        "by-hand" => by_hand(topic, threads.parse()?)?,
        _ => sleeping(topic, threads.parse()?)?.took,
    };
    println!("{}", Usage::own().peak().ok_or("the system does not report memory")?);
    Ok(())
}

fn calling(
    topic: &Topic,
    configure: impl FnOnce(ConsumerBuilder) -> ConsumerBuilder,
    call: fn(),
) -> Result<Consumed> {
    topic.consume(
        |source| Ok(configure(Consumer::builder(source.build()?).shards(THREADS))),
        |builder, seen| {
            builder.start(listen::each(move |_, context| {
                call();
                seen.count(context.shard());
                Ok(Outcome::Done)
            }))
        },
    )
}

fn handler(topic: &Topic) -> Result<Consumed> {
    calling(topic, |builder| builder, || {})
}

fn without_identity(topic: &Topic) -> Result<Duration> {
    Ok(calling(topic, |builder| builder.order_by(0, |_, _| None), || {})?.took)
}

fn sleeping(topic: &Topic, threads: usize) -> Result<Consumed> {
    calling(topic, |builder| builder.shards(threads), || std::thread::sleep(CALL))
}

fn by_hand(topic: &Topic, threads: usize) -> Result<Duration> {
    topic.by_hand(threads, || std::thread::sleep(CALL))
}

fn ready(topic: &Topic) -> Result<Duration> {
    Ok(future(topic, false)?.took)
}

fn future(topic: &Topic, yields: bool) -> Result<Consumed> {
    let runtime = tokio::runtime::Runtime::new()?;
    let _entered = runtime.enter();
    topic.consume(
        |source| Ok(Consumer::builder(source.build()?)),
        |builder, seen| {
            builder.start(listen::async_each(move |_, context| {
                seen.count(context.shard());
                async move {
                    if yields {
                        tokio::task::yield_now().await;
                    }
                    Ok(Outcome::Done)
                }
            }))
        },
    )
}

/// The listener passes each ticket to one other thread, which settles it at once.
fn tickets(topic: &Topic) -> Result<Consumed> {
    let (sender, receiver) = crossbeam_channel::unbounded();
    std::thread::spawn(move || receiver.into_iter().for_each(Ticket::done));
    topic.consume(
        |source| Ok(Consumer::builder(source.build()?).shards(THREADS)),
        |builder, seen| {
            builder.start(listen::each(move |_, context| {
                let (ticket, deferred) = context.defer();
                sender.send(ticket)?;
                seen.count(context.shard());
                Ok(deferred)
            }))
        },
    )
}
