//! `cargo xtask peers kafka --what latency`: measures the time from a message's scheduled send to
//! its call, while one call in a hundred is slow. A second run adds one call that never returns.
//!
//! Messages are sent at a fixed rate, so a contestant that falls behind has longer waits, not fewer
//! messages. The first seconds are not measured, while the group forms and the JVM warms up.

use std::thread;
use std::time::Duration;

use keylane_harness::workload::Prng;
use keylane_kafka::{KafkaProducer, Record};

use super::kafka::Kafka;
use super::timed::{Timed, now_us};
use super::{Arena, Entry, Setting, printed, unique_name};
use crate::outcome::{Ended, Failure, say};

const RATE: u64 = 4_000;
const THREADS: u32 = 16;
const KEYS: u64 = 1_000;
const FAST: Duration = Duration::from_millis(1);
const SLOW: Duration = Duration::from_millis(100);
/// One call in this many is slow.
const SLOW_EVERY: u64 = 100;
/// The duration of the call that never returns.
const STUCK: Duration = Duration::from_secs(24 * 3_600);

/// The medians of one contestant.
struct Row {
    contestant: String,
    is_stuck: bool,
    waits_us: [u64; 4],
}

/// Runs the comparison, and prints its table.
pub(super) fn run(arena: &Kafka, class_path: &str, rounds: u32, quick: bool) -> Ended {
    let (warm, measured) = if quick { (5, 5) } else { (10, 20) };
    let mut rows: Vec<Row> = Vec::new();
    for is_stuck in [false, true] {
        let setting = Setting {
            queues: 8,
            keys: u32::try_from(KEYS).unwrap_or(u32::MAX),
            skew: 0.0,
            threads: THREADS,
            work: FAST,
            // The stuck message is never finished.
            messages: RATE * (warm + measured) - u64::from(is_stuck),
        };
        for contestant in arena.contestants(&setting) {
            let mut all = [const { Vec::new() }; 4];
            for round in 1..=rounds {
                let waits = one(arena, &contestant, class_path, &setting, (warm, is_stuck))?;
                let shown = waits.map(milliseconds).join(" / ");
                say(&format!("  {contestant}, round {round}: {shown} ms"));
                all.iter_mut().zip(waits).for_each(|(all, wait)| all.push(wait));
            }
            let waits_us = all.map(|mut all| {
                all.sort_unstable();
                all[all.len() / 2]
            });
            rows.push(Row { contestant, is_stuck, waits_us });
        }
    }
    super::write(&table(&rows))
}

/// Runs one round of a contestant, and returns its p50, p90, p99 and p99.9 wait in microseconds.
fn one(
    arena: &Kafka,
    contestant: &str,
    class_path: &str,
    setting: &Setting,
    (warm, is_stuck): (u64, bool),
) -> Ended<[u64; 4]> {
    let (topic, group) = (arena.empty_topic(setting.queues)?, unique_name("g"));
    let within = Duration::from_secs(120);
    let entry = Entry { setting, topic: &topic, group: &group, within };
    let command = arena.command(contestant, &entry, class_path);
    let measured = thread::scope(|scope| {
        let consumed = scope.spawn(|| entry.run(contestant, command));
        produce(arena.servers(), &topic, setting.messages + u64::from(is_stuck), warm, is_stuck)?;
        consumed.join().map_err(|_| Failure::Other("a contestant's watcher panicked".to_owned()))?
    })?;
    let printed = printed(contestant, &measured.stdout)?;
    if printed.delivered != setting.messages || printed.order_violations > 0 {
        say(&format!("  {contestant}: {printed:?}"));
    }
    let waits = printed.waits_us.try_into();
    waits.map_err(|_| Failure::Other(format!("{contestant} measured nothing")))
}

/// Sends each message when it is due.
fn produce(servers: &str, topic: &str, messages: u64, warm: u64, is_stuck: bool) -> Ended {
    let failed = |error: &dyn std::fmt::Display| Failure::other("Kafka: send", error);
    let producer = KafkaProducer::builder(servers).set("linger.ms", "0").build();
    let producer = producer.map_err(|error| failed(&error))?;
    let (mut drawn, start) = (Prng::new(1), now_us());
    let sent = producer.send_all(|bulk| {
        for n in 0..messages {
            let due_us = start + n * 1_000_000 / RATE;
            thread::sleep(Duration::from_micros(due_us.saturating_sub(now_us())));
            let (key, is_slow) = (drawn.below(KEYS), drawn.below(SLOW_EVERY) == 0);
            let is_stuck = is_stuck && n == warm * RATE / 2;
            let work = if is_slow { SLOW } else { FAST };
            let key = if is_stuck { "stuck".to_owned() } else { key.to_string() };
            let counts = n >= warm * RATE;
            let timed = Timed { due_us, work: if is_stuck { STUCK } else { work }, counts };
            let payload = timed.text();
            let record = Record::to(topic).key(key.as_bytes()).payload(payload.as_bytes());
            bulk.push(record)?;
        }
        Ok(())
    });
    sent.map_err(|error| failed(&error))
}

fn milliseconds(us: u64) -> String {
    let ms = us as f64 / 1e3;
    if ms < 10.0 { format!("{ms:.1}") } else { format!("{ms:.0}") }
}

fn table(rows: &[Row]) -> String {
    let mut text = format!(
        "{RATE} msg/s, {THREADS} threads, 1 ms per call, 1 % take 100 ms; latency in ms \
         from scheduled send to call\n\n| | | p50 | p90 | p99 | p99.9 |\n| --- | --- | --- | --- | --- | --- |\n"
    );
    for Row { contestant, is_stuck, waits_us } in rows {
        let what = if *is_stuck { "one call never returns" } else { "" };
        let waits = waits_us.map(milliseconds).join(" | ");
        text.push_str(&format!("| {what} | {contestant} | {} |\n", waits));
    }
    text
}
