//! `cargo xtask peers kafka --what kill`: counts the finished messages that are redelivered after a
//! kill, while one key's hung call holds the committed offset back.

use std::collections::HashSet;
use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use keylane_kafka::{KafkaProducer, Record};

use super::kafka::Kafka;
use super::timed::{FINISHED, Timed};
use super::{Arena, Entry, Setting, unique_name};
use crate::interrupt::TemporaryFolder;
use crate::outcome::{Ended, Failure, say};

const KEYS: u64 = 1_000;
const THREADS: u32 = 16;
/// The share of the messages after which the process is killed. Both clients have committed by
/// then.
const KILLED_AFTER: f64 = 0.6;
/// The interval between progress checks. Each check reads the whole file of finished messages, so
/// more frequent checks would disturb the measurement.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// A contestant's time limit. It covers the 45 s after which a group expels a dead member by
/// default.
const CONTESTANT_TIMEOUT: Duration = Duration::from_secs(180);

/// Runs the comparison, and prints its table.
pub(super) fn run(arena: &Kafka, class_path: &str, quick: bool) -> Ended {
    let messages = if quick { 30_000 } else { 200_000 };
    let work = Duration::from_millis(1);
    let setting = Setting { queues: 8, keys: 1_000, skew: 0.0, threads: THREADS, work, messages };
    let folder = TemporaryFolder::new("keylane-kill-")?;
    let mut text = format!(
        "killed after {} of {messages} messages, with one call that never returns\n\n\
         | | finished before | of these, redelivered |\n| --- | --- | --- |\n",
        target(messages)
    );
    for (place, contestant) in arena.contestants(&setting).into_iter().enumerate() {
        let (topic, group) = (arena.empty_topic(setting.queues)?, unique_name("g"));
        fill(arena.servers(), &topic, messages)?;
        let entry =
            Entry { setting: &setting, topic: &topic, group: &group, within: CONTESTANT_TIMEOUT };
        let files = ["before", "after"].map(|name| folder.path().join(format!("{name}-{place}")));
        let command = || arena.command(&contestant, &entry, class_path);
        let enough = |finished: &Finished| finished.len() as u64 >= target(messages);
        let before = run_and_kill_when(command(), &files[0], enough)?;
        // Wait for all messages except the one whose call never returns.
        let all = |after: &Finished| before.union(after).count() as u64 >= messages - 1;
        let after = run_and_kill_when(command(), &files[1], all)?;
        let again = before.intersection(&after).count();
        say(&format!("  {contestant}: {again} of {} redelivered", before.len()));
        text.push_str(&format!("| {contestant} | {} | {again} |\n", before.len()));
    }
    super::write(&text)
}

/// The partition and offset of each finished message, as text.
type Finished = HashSet<String>;

#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a few messages")]
fn target(messages: u64) -> u64 {
    (messages as f64 * KILLED_AFTER) as u64
}

/// Runs a contestant until `is_enough` returns true, then kills it. Returns the messages that it
/// has finished.
fn run_and_kill_when(
    mut command: Command,
    file: &Path,
    is_enough: impl Fn(&Finished) -> bool,
) -> Ended<Finished> {
    let failed = |error: std::io::Error| Failure::other("run a contestant", error);
    command.env(FINISHED, file).stdin(Stdio::null()).stdout(Stdio::null());
    let mut child = command.spawn().map_err(failed)?;
    let started = Instant::now();
    loop {
        thread::sleep(CHECK_INTERVAL);
        let lines = || -> Finished {
            fs::read_to_string(file).unwrap_or_default().lines().map(str::to_owned).collect()
        };
        if is_enough(&lines()) {
            child.kill().map_err(failed)?;
            child.wait().map_err(failed)?;
            return Ok(lines());
        }
        let ended = child.try_wait().map_err(failed)?;
        if ended.is_some() || started.elapsed() > CONTESTANT_TIMEOUT {
            drop(child.kill());
            drop(child.wait());
            return Err(Failure::Other("a contestant did not finish enough messages".to_owned()));
        }
    }
}

fn fill(servers: &str, topic: &str, messages: u64) -> Ended {
    let failed = |error: &dyn std::fmt::Display| Failure::other("Kafka: send", error);
    let producer = KafkaProducer::builder(servers).set("linger.ms", "50").build();
    let producer = producer.map_err(|error| failed(&error))?;
    let sent = producer.send_all(|bulk| {
        for n in 0..messages {
            let (key, work) = match n {
                0 => ("stuck".to_owned(), Duration::from_secs(24 * 3_600)),
                n => ((n * 7 % KEYS).to_string(), Duration::from_millis(1)),
            };
            let timed = Timed { due_us: 0, work, counts: false };
            let payload = timed.text();
            let record = Record::to(topic).key(key.as_bytes()).payload(payload.as_bytes());
            bulk.push(record)?;
        }
        Ok(())
    });
    sent.map_err(|error| failed(&error))
}
