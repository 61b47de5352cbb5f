//! The embedded log as a stage, in a temporary folder or in a persistent one (`--dir`).
//!
//! # Resuming in a persistent folder
//!
//! A run may be killed at any moment, while it produces or consumes, and the next run resumes it:
//!
//! - A queue's messages are written in order, and batches are atomic. So each queue holds a prefix
//!   of its messages, and the next run writes the rest.
//! - The next run consumes as the same group, from its committed offsets. Earlier messages are
//!   counted separately, and never as delivered.
//! - Once a group has committed everything, the next run uses a new group.
//!
//! A file next to the log identifies its workload. A run with a different workload is refused.

use std::fs;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use keylane_log::{Batch, Fsync, Log, Options, Producer, Record};
use keylane_source::{Offset, Position, QueueId, Source};

use super::{Producing, Stored, Writer};
use crate::interrupt::TemporaryFolder;
use crate::load::plan::{Plan, RunPlan};
use crate::load::workload::Workload;
use crate::outcome::{Ended, Failure};

const TOPIC: &str = "load";
/// The name of the file that identifies the folder's workload.
const CONTENT: &str = "content.txt";
/// The number of records per append.
const BATCH: usize = 256;
/// Syncs in the background. If appends waited for the disk, its latency would limit the generator's
/// rate and count as the consumer's latency.
const FSYNC: Fsync = Fsync::Interval(Duration::from_millis(100));

/// A log, its topic and the group that consumes it.
pub(in crate::load) struct LogStage {
    log: Log,
    producer: Producer,
    group: String,
    /// The temporary folder. Declared last, so that it is removed after the log is closed.
    _temporary: Option<TemporaryFolder>,
}

struct LogWriter(Producer);

impl LogStage {
    /// Opens or creates the folder.
    pub(super) fn open(plan: &Plan, run: RunPlan, workload: &Workload) -> Ended<Self> {
        let (temporary, folder) = match &plan.dir {
            Some(dir) => (None, persistent_log_path(dir, run, workload)?),
            None => {
                let temporary = TemporaryFolder::new("keylane-load-")?;
                let folder = temporary.path().join("log");
                (Some(temporary), folder)
            }
        };
        let open = || -> Result<_, keylane_log::Error> {
            let log = Options::new().fsync(FSYNC).open(&folder)?;
            let queues = u32::try_from(workload.queues.len()).unwrap_or(u32::MAX);
            log.ensure_topic(TOPIC, queues)?;
            let producer = log.producer(TOPIC)?;
            let group = group(&log, workload.messages)?;
            Ok(Self { log, producer, group, _temporary: temporary })
        };
        open().map_err(|error| Failure::other(format!("log in {}", folder.display()), error))
    }

    pub(super) fn writer(&self) -> Box<dyn Writer> {
        Box::new(LogWriter(self.producer.clone()))
    }

    pub(super) fn produce(&self, producing: &Producing<'_>) -> Ended {
        let stored = self.stored()?;
        for Stored { queue, end, .. } in &stored {
            let end = Position::new(*end).unwrap_or(Position::ZERO);
            producing.recorder.produced_range(*queue, Offset::ZERO, end);
            producing.produced.note(*queue, Offset::ZERO, Instant::now());
        }
        let there: Vec<u64> = stored.iter().map(|stored| stored.end).collect();
        self.writer().write(producing, there)
    }

    pub(super) fn source(&self) -> Ended<Box<dyn Source>> {
        let source = self.log.source(TOPIC, &self.group);
        let source = source.map_err(|error| Failure::other("consume from the log", error))?;
        Ok(Box::new(source))
    }

    pub(super) fn stored(&self) -> Ended<Vec<Stored>> {
        let read = || -> Result<Vec<Stored>, keylane_log::Error> {
            let queues = self.log.topic(TOPIC)?.queues;
            let groups = self.log.groups(TOPIC)?;
            let group = groups.iter().find(|group| group.group == self.group);
            let stored = queues.iter().enumerate().map(|(index, queue)| Stored {
                queue: queue.queue,
                committed: group.and_then(|group| group.queues.get(index)?.committed),
                end: queue.end.get(),
            });
            Ok(stored.collect())
        };
        read().map_err(|error| Failure::other("inspect the log", error))
    }
}

impl Writer for LogWriter {
    fn write(self: Box<Self>, producing: &Producing<'_>, mut there: Vec<u64>) -> Ended {
        let mut batch = self.0.batch();
        // At a fixed rate, batches are small, because each batch has only the messages that are
        // due.
        let mut written = 0;
        let mut ends = there.clone();
        producing.workload.each(|item| {
            if let Some(skip) = there.get_mut(item.queue as usize).filter(|skip| **skip > 0) {
                *skip -= 1;
                written += 1;
                return Ok(());
            }
            if let Some(pace) = producing.pace {
                let wait = pace.due(written).saturating_duration_since(Instant::now());
                if !wait.is_zero() {
                    self.append(&mut batch, producing)?;
                    thread::sleep(wait);
                }
                // Record the time before the append, because the listener may be called before the
                // append returns.
                let end = &mut ends[item.queue as usize];
                let offset = Offset::new(*end).unwrap_or(Offset::MAX);
                producing.produced.note(QueueId::new(TOPIC, item.queue), offset, pace.due(written));
                *end += 1;
            }
            let record = Record::new().with_payload(&item.payload).to_queue(item.queue);
            let record = match &item.key {
                Some(key) => record.with_key(key),
                None => record,
            };
            batch.push(&record).map_err(|error| Failure::other("append to the log", error))?;
            written += 1;
            if batch.len() >= BATCH {
                self.append(&mut batch, producing)?;
                (producing.written)(written);
            }
            Ok(())
        })?;
        self.append(&mut batch, producing)?;
        (producing.written)(written);
        Ok(())
    }
}

impl LogWriter {
    fn append(&self, batch: &mut Batch, producing: &Producing<'_>) -> Ended {
        let now = Instant::now();
        let appended = self.0.append(batch);
        for one in appended.map_err(|error| Failure::other("append to the log", error))? {
            let end = Position::new(one.first.get() + one.count).unwrap_or(Position::ZERO);
            producing.recorder.produced_range(one.queue, one.first, end);
            producing.produced.note(one.queue, one.first, now);
        }
        Ok(())
    }
}

/// Returns the name of the consumer group to use. This is the latest group, or a new group if the
/// latest has committed everything.
fn group(log: &Log, messages: u64) -> Result<String, keylane_log::Error> {
    let name = |n: u64| format!("run-{n}");
    let groups = log.groups(TOPIC)?;
    let number = |group: &str| group.strip_prefix("run-")?.parse::<u64>().ok();
    let last = groups
        .iter()
        .filter_map(|group| Some((number(&group.group)?, group)))
        .max_by_key(|(n, _)| *n);
    let Some((number, last)) = last else { return Ok(name(1)) };
    let written: u64 = log.topic(TOPIC)?.queues.iter().map(|queue| queue.end.get()).sum();
    let is_done = written == messages && last.queues.iter().all(|queue| queue.lag == 0);
    Ok(name(if is_done { number + 1 } else { number }))
}

/// Returns the log's path in a persistent folder, which must be empty or hold this workload.
fn persistent_log_path(dir: &Path, run: RunPlan, workload: &Workload) -> Ended<PathBuf> {
    let wanted = format!("{}, {}\n", workload.fingerprint(), super::super::plan::name(run.mode));
    let content = dir.join(CONTENT);
    let failed = |error: std::io::Error| Failure::other(content.display(), error);
    match fs::read_to_string(&content) {
        Ok(there) if there == wanted => {}
        Ok(there) => {
            return Err(Failure::usage(format!(
                "--dir {} holds something else: {}; expected: {}",
                dir.display(),
                there.trim_end(),
                wanted.trim_end()
            )));
        }
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            fs::create_dir_all(dir).map_err(failed)?;
            let is_empty = fs::read_dir(dir).map_err(failed)?.next().is_none();
            if !is_empty {
                return Err(Failure::usage(format!(
                    "--dir {} contains other files: name an empty folder, \
                     or one that does not exist",
                    dir.display()
                )));
            }
            fs::write(&content, wanted).map_err(failed)?;
        }
        Err(error) => return Err(failed(error)),
    }
    Ok(dir.join("log"))
}
