//! The process that is killed. It appends to the embedded log and consumes from it at the same
//! time, and records its history in a journal.

use std::collections::HashMap;
use std::io::Write;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use clap::{Args, ValueEnum};
use keylane::{BatchOutcome, Consumer, FailurePolicy, Message, Mode, Outcome, StartFrom, listen};
use keylane_harness::workload::{Fault, Faults, Prng, mix};
use keylane_log::{Fsync, Log, Options, Record};
use keylane_source::{Commit, Position, QueueId, Source, SourceEvent, Watermark};
use keylane_testkit::guarantee::{self, Scope};
use keylane_testkit::journal::Journal;
use keylane_testkit::recorder::{Recorded, Recorder};
use keylane_testkit::tap::Tap;

use super::{FETCH, Folder, GROUP, IN_FLIGHT, IN_FLIGHT_BYTES, QUEUES, TOPIC};
use crate::outcome::{Ended, Failure};

/// The number of keys. Each is in one queue, and a few are hot.
const KEYS: u64 = 60;
/// The share of calls that fail, so that some lanes are waiting for a retry at the kill.
const FAIL_RATE: f64 = 0.03;
/// The maximum records per batch. With up to `FILLER` bytes each, an append lasts long enough for a
/// kill to interrupt it.
const BATCH: u64 = 150;
const FILLER: u64 = 300;
/// How many messages the producer may be ahead of the watermarks.
const AHEAD: u64 = 3_000;
const COMMIT_EVERY: Duration = Duration::from_millis(10);
const COMMIT_COUNT: u64 = 50;
/// The time after which a worker is considered hung.
const LIFE_MAX: Duration = Duration::from_secs(120);

/// Runs the process that `crash` starts and kills
#[derive(Debug, Args)]
pub(crate) struct WorkerFlags {
    /// The folder that holds the log and the history
    #[arg(long)]
    pub(super) dir: std::path::PathBuf,
    #[arg(long)]
    pub(super) seed: u64,
    #[arg(long)]
    pub(super) round: u64,
    /// The event to announce on standard output
    #[arg(long, value_enum)]
    pub(super) announce: Announced,
    /// How many of these events to skip before the announcement
    #[arg(long, default_value_t = 0)]
    pub(super) nth: u64,
    /// Commits every fetched message, even if it is unfinished
    #[arg(long)]
    pub(super) commit_too_early: bool,
}

/// The event that a worker announces on its standard output.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Announced {
    /// The log is open
    Open,
    /// An append begins
    Append,
    /// A commit was sent to the log
    Commit,
    /// No event: the worker appends nothing, consumes the remaining messages, and exits
    End,
}

/// Prints a line when the chosen event occurs for the n-th time, so that the parent can time its
/// kill.
struct Announcer {
    what: Announced,
    left: AtomicU64,
}

impl Announcer {
    /// Counts an event, and announces it if it is the chosen one.
    fn at(&self, what: Announced) {
        if what == self.what && self.left.fetch_sub(1, Ordering::Relaxed) == 0 {
            // Ignore a failed write: the parent reads this only to time its kill.
            drop(writeln!(std::io::stdout(), "now"));
        }
    }
}

/// Announces commits. To test the checks, it can also commit too early.
struct Commits {
    announcer: Arc<Announcer>,
    /// With `--commit-too-early`: each queue's fetch position, which replaces the watermark in
    /// commits.
    too_early: Option<HashMap<QueueId, Watermark>>,
}

impl Tap for Commits {
    fn event(&mut self, event: &SourceEvent) {
        if let (SourceEvent::Fetched(fetch), Some(read)) = (event, &mut self.too_early) {
            read.insert(fetch.queue, fetch.position.into());
        }
    }

    fn commit(&mut self, source: &mut dyn Source, mut commit: Commit) {
        if let Some(read) = self.too_early.as_ref().and_then(|read| read.get(&commit.queue)) {
            commit.watermark = *read;
        }
        source.commit(commit);
        self.announcer.at(Announced::Commit);
    }
}

/// Runs the worker process.
pub(crate) fn run(flags: &WorkerFlags) -> Ended {
    thread::spawn(|| {
        thread::sleep(LIFE_MAX);
        crate::outcome::say("the worker timed out");
        std::process::exit(3);
    });
    let folder = Folder::new(&flags.dir);
    let mut prng = Prng::new(flags.seed);
    let announcer = Arc::new(Announcer { what: flags.announce, left: AtomicU64::new(flags.nth) });
    let options = options(&mut prng);
    let opened = || -> Result<Log, keylane_log::Error> {
        let log = options.open(folder.log())?;
        log.ensure_topic(TOPIC, QUEUES)?;
        Ok(log)
    };
    let log = opened().map_err(|error| Failure::other("open the log", error))?;
    announcer.at(Announced::Open);
    let journal = Journal::open(folder.history());
    let journal = journal.map_err(|error| Failure::other("open the history", error))?;
    let history = Recorder::journaled(Scope::key(), super::member(flags.round), &journal);
    let consumer = consume(&log, &history, &announcer, flags, &mut prng)?;
    if flags.announce == Announced::End {
        return end(&log, &consumer);
    }
    produce(&log, &folder, &history, &announcer, &consumer, &mut prng)
}

/// Chooses a random fsync policy. No policy may lose acknowledged records when the process is
/// killed.
fn options(prng: &mut Prng) -> Options {
    Options::new().fsync(match prng.below(3) {
        0 => Fsync::Never,
        1 => Fsync::Interval(Duration::from_millis(3)),
        _ => Fsync::EveryBatch,
    })
}

fn consume(
    log: &Log,
    history: &Recorder,
    announcer: &Arc<Announcer>,
    flags: &WorkerFlags,
    prng: &mut Prng,
) -> Ended<Consumer> {
    let source = log.source(TOPIC, GROUP);
    let source = source.map_err(|error| Failure::other("consume from the log", error))?;
    let too_early = flags.commit_too_early.then(HashMap::new);
    let commits = Commits { announcer: Arc::clone(announcer), too_early };
    let source = commits.on(Recorded::new(source, history));
    let mode = prng.below(3);
    let builder =
        Consumer::in_mode(if mode == 0 { Mode::QueueLocked } else { Mode::KeySharded }, source)
            .shards(4)
            .in_flight_max(IN_FLIGHT)
            .in_flight_bytes_max(IN_FLIGHT_BYTES)
            .fetch_max(FETCH)
            .start_from(StartFrom::Earliest)
            .commit_interval(COMMIT_EVERY)
            .commit_count(COMMIT_COUNT)
            .failure(
                FailurePolicy::default()
                    .backoff(Duration::from_millis(1), Duration::from_millis(20)),
            );
    let handler = Arc::new(Handler {
        history: history.clone(),
        faults: Faults { seed: flags.seed, fail_rate: FAIL_RATE, panic_rate: 0.0 },
    });
    let started = if mode == 1 {
        builder.batch_max(8).start(listen::batches(move |batch| {
            let attempt = |index| batch.attempt(index);
            Ok(match handler.handle(batch, batch.shard(), attempt) {
                None => BatchOutcome::Done,
                Some(index) => BatchOutcome::FailedAt { index, error: "planned".into() },
            })
        }))
    } else {
        builder.start(listen::each(move |message, context| {
            let attempt = |_| context.attempt();
            match handler.handle(std::slice::from_ref(message), context.shard(), attempt) {
                None => Ok(Outcome::Done),
                Some(_) => Err("planned".into()),
            }
        }))
    };
    started.map_err(|error| Failure::other("start the consumer", error))
}

/// The listener's logic.
struct Handler {
    history: Recorder,
    faults: Faults,
}

impl Handler {
    /// Handles the messages of a call. Returns the index of the one that failed, if any.
    fn handle(
        &self,
        messages: &[Message],
        shard: usize,
        attempt: impl Fn(usize) -> u32,
    ) -> Option<usize> {
        let call = self.history.begin_batch(messages, shard);
        let failed = messages.iter().enumerate().position(|(index, message)| {
            let (queue, offset) = (message.queue(), message.offset());
            // Make some messages slow, so that other messages overtake them, and a kill can
            // interrupt a running call.
            if mix(&[self.faults.seed, queue.index().into(), offset.get()]).is_multiple_of(5) {
                thread::sleep(Duration::from_micros(200));
            }
            self.faults.decide(queue, offset, attempt(index)) != Fault::None
        });
        // The messages without an outcome have failed.
        call.settle_each(&vec![guarantee::Outcome::Done; failed.unwrap_or(messages.len())]);
        failed
    }
}

/// Appends records until the process is killed. Each payload names its queue and offset.
fn produce(
    log: &Log,
    folder: &Folder,
    history: &Recorder,
    announcer: &Announcer,
    consumer: &Consumer,
    prng: &mut Prng,
) -> Ended {
    let wrong = |error: keylane_log::Error| Failure::other("append to the log", error);
    let producer = log.producer(TOPIC).map_err(wrong)?;
    let mut next = ends(log)?;
    let mut batch = producer.batch();
    let filler = "x".repeat(usize::try_from(FILLER).unwrap_or(0));
    loop {
        while next.iter().sum::<u64>() > AHEAD + reached(consumer) {
            if !consumer.health().live {
                return Err(Failure::Broken(format!("the consumer ended: {:?}", consumer.wait())));
            }
            thread::sleep(Duration::from_millis(1));
        }
        for _ in 0..=prng.below(BATCH) {
            let hot = if prng.chance(0.3) { 3 } else { KEYS };
            let key = format!("account-{}", prng.below(hot));
            let queue = producer.queue_of(&key).index();
            let place = &mut next[queue as usize];
            let length = usize::try_from(prng.below(FILLER)).unwrap_or(0);
            let payload = format!("{} {}", super::payload(queue, *place), &filler[..length]);
            *place += 1;
            batch.push(&Record::new().with_key(&key).with_payload(&payload)).map_err(wrong)?;
        }
        let marked = |error| Failure::other("mark the append", error);
        std::fs::write(folder.appending(), "").map_err(marked)?;
        announcer.at(Announced::Append);
        for one in producer.append(&mut batch).map_err(wrong)? {
            let end = Position::new(one.first.get() + one.count).unwrap_or(Position::ZERO);
            history.produced_range(one.queue, one.first, end);
        }
        std::fs::remove_file(folder.appending()).map_err(marked)?;
    }
}

/// Consumes the remaining messages, commits them, and stops.
fn end(log: &Log, consumer: &Consumer) -> Ended {
    let all: u64 = ends(log)?.iter().sum();
    let limit = Instant::now() + LIFE_MAX / 2;
    while reached(consumer) < all {
        if !consumer.health().live || Instant::now() >= limit {
            let holding: Vec<_> = consumer.holding().iter().map(ToString::to_string).collect();
            return Err(Failure::Broken(format!(
                "the last consumer reached {} of {all}: {}",
                reached(consumer),
                holding.join("; ")
            )));
        }
        thread::sleep(Duration::from_millis(5));
    }
    let stopped = consumer.stop(Duration::from_secs(30));
    stopped.map(|_| ()).map_err(|error| Failure::Broken(format!("the last consumer: {error}")))
}

/// Returns the end offset of each queue.
fn ends(log: &Log) -> Ended<Vec<u64>> {
    let topic = log.topic(TOPIC).map_err(|error| Failure::other("inspect the log", error))?;
    Ok(topic.queues.iter().map(|queue| queue.end.get()).collect())
}

/// Returns the sum of all watermarks.
fn reached(consumer: &Consumer) -> u64 {
    let queues = consumer.metrics().queues;
    queues.iter().filter_map(|queue| queue.watermark).map(|watermark| watermark.get()).sum()
}

/// Opens the existing log in `folder` for the final check.
pub(super) fn open_to_check(folder: &Path) -> Ended<Log> {
    let opened = Options::new().existing_only(true).open(folder);
    opened.map_err(|error| Failure::Broken(format!("the log after the last round: {error}")))
}
