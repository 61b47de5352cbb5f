//! Runs consumers as child processes that really abort, and restarts them as a supervisor would.
//! The tests of Kafka and RocketMQ include this file too.
//!
//! A message's payload selects the listener's behaviour: `abort`, `overflow` (of the stack),
//! `fail`, `hang`, `flaky` (fails twice), or else success. All processes append their events to one
//! file.

#![allow(clippy::disallowed_methods, reason = "a supervisor polls, and listeners take time")]

use std::collections::{BTreeSet, HashMap};
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use keylane::source::Source;
use keylane::{
    Ack, BatchOutcome, CircuitBreaker, Consumer, CrashIsolation, DeadLetter, DeadLetterSink, Event,
    FailurePolicy, Handled, Message, Outcome, ProblemKind, listen,
};
use keylane_harness::process::{Process, test_command, wait_for_stop_request};
use tempfile::TempDir;

use self::journal::{Journal, Line};

// Without a path, the file's location would depend on how a crate includes this one.
#[path = "journal.rs"]
mod journal;

const VARIABLE: &str = "KEYLANE_CRASH_SPEC";
const PATIENCE: Duration = Duration::from_secs(240);
const MS: Duration = Duration::from_millis(1);

/// The processes of one test.
pub(crate) struct Supervisor {
    /// Declared first, so that the children are killed before their folder is removed.
    children: Vec<Process>,
    folder: TempDir,
    journal: Journal,
    test: &'static str,
    /// `name=value` pairs for the next processes, separated by `;`. The last one of a name counts.
    pub(crate) spec: String,
    pub(crate) starts: usize,
}

impl Supervisor {
    /// Each process runs the test with this name, which has to call [`Spec::run`].
    pub(crate) fn new(test: &'static str, spec: &str) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let journal = Journal::create(&folder.path().join("journal"));
        Self { folder, journal, test, spec: spec.to_owned(), children: Vec::new(), starts: 0 }
    }

    pub(crate) fn folder(&self) -> &Path {
        self.folder.path()
    }

    pub(crate) fn start(&mut self) {
        self.starts += 1;
        let mut child = test_command(self.test).unwrap();
        child.env(VARIABLE, format!("start={};{}", self.starts, self.spec));
        let errors = File::options().create(true).append(true).open(self.folder().join("errors"));
        child.current_dir(self.folder()).stderr(errors.unwrap());
        self.children.push(Process::spawn(&mut child).unwrap());
    }

    #[allow(dead_code, reason = "not every crate that includes this file kills a process")]
    pub(crate) fn kill(&mut self) {
        self.children.clear();
        self.journal.refresh();
    }

    /// Stops the processes gracefully.
    pub(crate) fn stop(&mut self) {
        self.children.iter_mut().for_each(Process::request_stop);
        while let Some(mut child) = self.children.pop() {
            let status = child.wait().unwrap();
            self.journal.refresh();
            assert!(status.success(), "{}", self.describe());
        }
    }

    /// Keeps this many processes running until the condition holds.
    #[track_caller]
    pub(crate) fn run_until(&mut self, processes: usize, mut is_over: impl FnMut(&Self) -> bool) {
        let (deadline, starts) = (Instant::now() + PATIENCE, self.starts);
        while !is_over(self) {
            assert!(Instant::now() < deadline && self.starts < starts + 30, "{}", self.describe());
            self.children.retain_mut(|child| child.try_wait().unwrap().is_none());
            (self.children.len()..processes).for_each(|_| self.start());
            std::thread::sleep(50 * MS);
            self.journal.refresh();
        }
    }

    /// Runs until this many messages have succeeded or been dead-lettered, then stops the
    /// processes.
    #[track_caller]
    pub(crate) fn finish(&mut self, processes: usize, messages: usize) {
        self.run_until(processes, |it| it.count("done") + it.count("letter") >= messages);
        self.stop();
        let mut next = HashMap::new();
        for (_, _, text) in self.lines("done") {
            let (key, offset) = text.rsplit_once(' ').unwrap();
            let (offset, seen) = (offset.parse::<u64>().unwrap(), next.entry(key.to_owned()));
            let seen: &mut BTreeSet<u64> = seen.or_default();
            assert!(!seen.insert(offset) || seen.last() == Some(&offset), "{text} is out of order");
        }
    }

    fn lines(&self, kind: &str) -> Vec<&Line> {
        self.journal.lines().iter().filter(|line| line.1 == kind || kind.is_empty()).collect()
    }

    /// Returns the distinct texts of all journal lines of this kind.
    pub(crate) fn texts(&self, kind: &str) -> Vec<String> {
        self.journal.texts(kind).iter().cloned().collect()
    }

    pub(crate) fn count(&self, kind: &str) -> usize {
        self.journal.texts(kind).len()
    }

    /// Asserts that only the fatal message was dead-lettered, after at most five crashes. On a busy
    /// host, a healthy message that ran in two crashes can be named as a suspect too.
    #[track_caller]
    pub(crate) fn assert_found_within_five_crashes(&self) {
        let all = self.describe();
        let [fatal] = &self.texts("fatal")[..] else { panic!("{all}") };
        let reason =
            "attempts exhausted, last error: crashed the process twice while running alone";
        assert_eq!(self.texts("letter"), [format!("{fatal}: {reason}")], "{all}");
        let suspected = self.texts("suspected");
        assert!(suspected.contains(fatal) && suspected.len() <= 3, "{all}");
        let lines = self.lines("");
        let before = lines.iter().take_while(|line| line.1 != "suspected");
        assert!(before.filter(|line| line.1 == "fatal").count() <= 4, "{all}");
        assert!(self.lines("fatal").len() <= 5, "{all}");
    }

    pub(crate) fn describe(&self) -> String {
        let lines = self.lines("").into_iter().filter(|line| line.1 != "done");
        let lines: Vec<_> = lines.map(|it| format!("{} {} {}", it.0, it.1, it.2)).collect();
        let errors = fs::read_to_string(self.folder().join("errors")).unwrap_or_default();
        let last = lines[lines.len().saturating_sub(150)..].join("\n");
        format!("{} starts, {} done\n{last}\n{errors}", self.starts, self.count("done"))
    }
}

/// The settings of a child process.
#[derive(Clone)]
pub(crate) struct Spec {
    values: Arc<HashMap<String, String>>,
    journal: Arc<File>,
}

impl Spec {
    /// Reads this process's settings. Returns `None` unless a [`Supervisor`] has started it.
    pub(crate) fn of_this_process() -> Option<Self> {
        let spec = std::env::var(VARIABLE).ok()?;
        let pairs = spec.split(';').filter_map(|pair| pair.split_once('='));
        let values = pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        let journal = File::options().append(true).open("journal").unwrap();
        Some(Self { values: Arc::new(values), journal: Arc::new(journal) })
    }

    pub(crate) fn get(&self, name: &str) -> &str {
        self.values.get(name).map_or("", String::as_str)
    }

    fn write(&self, kind: &str, text: &str) {
        let line = format!("{} {kind} {text}\n", self.get("start"));
        (&*self.journal).write_all(line.as_bytes()).unwrap();
    }

    /// Consumes from each source until the standard input closes.
    pub(crate) fn run(&self, sources: Vec<impl Source + 'static>) {
        let consumers: Vec<_> = sources.into_iter().map(|source| self.consume(source)).collect();
        let input = std::thread::spawn(wait_for_stop_request);
        let (mut before, mut isolated) = (String::new(), 0);
        while !input.is_finished() {
            let health = consumers[0].health().problems;
            let problems =
                health.iter().filter(|it| it.kind == ProblemKind::CrashIsolation).count();
            // In a debug build, a snapshot blocks the source thread for milliseconds.
            if (problems > 0) != (isolated > 0) {
                isolated = consumers[0].metrics().crashes.isolated_queues;
            }
            let state = format!("problem={} metric={}", problems > 0, isolated > 0);
            if state != before {
                self.write("isolated", &state);
                before = state;
            }
            std::thread::sleep(50 * MS);
        }
        consumers.iter().for_each(|consumer| drop(consumer.stop(PATIENCE).unwrap()));
    }

    fn consume(&self, source: impl Source + 'static) -> Consumer {
        let (spec, told) = (self.clone(), self.clone());
        let observer = move |event: &Event| match event {
            Event::CrashSuspected { queue, offset, .. } => {
                told.write("suspected", &format!("{queue} {offset}"));
            }
            Event::CrashDetected { .. } | Event::CrashBlamed { .. } | Event::Ready => {
                told.write("event", &event.to_string());
            }
            _ => {}
        };
        let policy = FailurePolicy::default().backoff(20 * MS, 200 * MS);
        let limit = self.get("attempts").parse().ok();
        let builder = Consumer::builder(source)
            .isolate_crashes(CrashIsolation::default().directory(PathBuf::from("marks")))
            .failure(limit.map_or(policy, |attempts| policy.attempts_max(attempts)))
            .circuit_breaker(CircuitBreaker::default())
            .stall_after(self.get("stall_ms").parse().unwrap_or(60_000) * MS)
            .dead_letters(self.clone())
            .observer(observer);
        let started = if self.get("batches").is_empty() {
            builder.start(listen::each(move |message, it| spec.handle(message, it.attempt())))
        } else {
            builder.start(listen::batches(move |batch| {
                batch.iter().try_for_each(|message| spec.handle(message, 1).map(drop))?;
                Ok(BatchOutcome::Done)
            }))
        };
        started.unwrap()
    }

    fn handle(&self, message: &Message, attempt: u32) -> Handled {
        let (queue, offset) = (message.queue(), message.offset());
        std::thread::sleep(self.get("work_ms").parse().unwrap_or(0) * MS);
        match message.payload().unwrap_or_default() {
            _ if self.get("broken") == "true" => std::process::abort(),
            fatal @ (b"abort" | b"overflow") => {
                self.write("fatal", &format!("{queue} {offset}"));
                std::hint::black_box(if fatal == b"abort" { 0 } else { overflow(0) });
                std::process::abort()
            }
            b"fail" => return Ok(Outcome::Retry),
            b"flaky" if attempt < 3 => return Ok(Outcome::Retry),
            b"hang" => std::thread::sleep(PATIENCE),
            _ => {}
        }
        let key = String::from_utf8_lossy(message.key().unwrap_or_default());
        self.write("done", &format!("{queue} {key} {offset}"));
        Ok(Outcome::Done)
    }
}

fn overflow(depth: u64) -> u64 {
    let frame = std::hint::black_box([depth; 128]);
    if frame[0] == u64::MAX { 0 } else { overflow(depth + 1) + frame[1] }
}

impl DeadLetterSink for Spec {
    fn send(&mut self, letter: DeadLetter, ack: Ack) {
        let (queue, offset) = (letter.message.queue(), letter.message.offset());
        self.write("letter", &format!("{queue} {offset}: {}", letter.reason));
        ack.done();
    }
}
