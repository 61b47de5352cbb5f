//! The thread that writes records to the state topic in order, and tracks the topic's availability.
//!
//! After a failure, records fail at once until a probe has succeeded, so that no commit waits for a
//! timeout. The engine retries the commit.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::time::{Duration, Instant};

use keylane_source::{QueueId, SourceError};
use parking_lot::Mutex;

use super::record::Record;
use super::requests::Requests;
use super::{random, spawn};
use crate::{Config, Outgoing};

const PROBE_EVERY: Duration = Duration::from_secs(1);
/// The most records per batch.
const BATCH: usize = 128;
/// A batch ends once it has this many bytes, a quarter of a broker's default limit.
const BATCH_BYTES: usize = 1 << 20;

/// Where a record is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Place {
    pub(super) queue: QueueId,
    pub(super) offset: u64,
}

pub(super) type Outcome = Result<Place, SourceError>;
type Located = Result<QueueId, SourceError>;
type Entry = (Outgoing, Box<dyn FnOnce(Outcome) + Send>);

/// A handle to the writer thread. Dropping it ends the thread once its current request has
/// returned.
pub(super) struct Writer {
    shared: Arc<Shared>,
    outbox: Sender<Entry>,
}

struct Shared {
    requests: Arc<dyn Requests>,
    group: String,
    /// The random prefix of the ids of this member's records.
    id: u64,
    records: AtomicU64,
    problem: Mutex<Option<SourceError>>,
}

impl Writer {
    pub(super) fn start(
        config: &Config,
        requests: Arc<dyn Requests>,
        locate: impl FnMut() -> Located + Send + 'static,
    ) -> Result<Self, SourceError> {
        let (group, (records, problem)) = (config.group.clone(), Default::default());
        let shared = Arc::new(Shared { requests, group, id: random(), records, problem });
        let (for_thread, route_every) = (Arc::clone(&shared), config.route_every);
        let (outbox, inbox) = mpsc::channel();
        spawn("keylane-records", move || for_thread.run(&inbox, locate, route_every))?;
        Ok(Self { shared, outbox })
    }

    /// Returns the error of the last write or probe, if it failed.
    pub(super) fn problem(&self) -> Option<SourceError> {
        self.shared.problem.lock().clone()
    }

    /// Queues a record. `done` is called once the record is stored or has failed, and must not
    /// block.
    pub(super) fn send(&self, record: &Record, done: impl FnOnce(Outcome) + Send + 'static) {
        match self.problem() {
            Some(error) => done(Err(error)),
            None => _ = self.outbox.send((self.shared.encode(record), Box::new(done))),
        }
    }

    /// Writes a record, and waits until the broker has stored it.
    pub(super) fn store(&self, record: &Record, timeout: Duration) -> Outcome {
        let (sender, receiver) = mpsc::channel();
        self.send(record, move |outcome| drop(sender.send(outcome)));
        receiver.recv_timeout(timeout).map_err(|_| no_response_error())?
    }
}

impl Shared {
    fn encode(&self, record: &Record) -> Outgoing {
        let id = format!("{:016x}-{}", self.id, self.records.fetch_add(1, Ordering::Relaxed));
        Outgoing::new(record.encode(&self.group, &id)).tag(record.tag())
    }

    fn run(&self, inbox: &Receiver<Entry>, mut locate: impl FnMut() -> Located, every: Duration) {
        let (mut located, mut probe_at): (Located, _) = (Err(no_response_error()), Instant::now());
        loop {
            if Instant::now() >= probe_at {
                let working = located.ok();
                located = locate().and_then(|queue| self.probe(queue, working));
                probe_at = Instant::now() + if located.is_ok() { every } else { PROBE_EVERY };
                *self.problem.lock() = located.clone().err();
            }
            let first = match inbox.recv_timeout(probe_at.saturating_duration_since(Instant::now()))
            {
                Ok(first) => first,
                Err(RecvTimeoutError::Timeout) => continue,
                Err(RecvTimeoutError::Disconnected) => return,
            };
            let (messages, callbacks): (Vec<_>, Vec<_>) = batch(first, inbox).into_iter().unzip();
            let places = located.clone().and_then(|queue| self.append(queue, &messages));
            if let (Ok(_), Err(error)) = (&located, &places) {
                (located, probe_at) = (Err(error.clone()), Instant::now());
                *self.problem.lock() = Some(error.clone());
            }
            for (index, done) in callbacks.into_iter().enumerate() {
                done(places.as_ref().map(|all| all[index]).map_err(Clone::clone));
            }
        }
    }

    /// Tests that the topic is readable, so that a problem shows before the next handover. Also
    /// tests writing, with a marker record. The write test is skipped for the queue in `working`,
    /// which is already known to be writable.
    fn probe(&self, queue: QueueId, working: Option<QueueId>) -> Located {
        let read = self.requests.end(queue).and_then(|end| self.requests.pull(queue, end, "*", 1));
        read.map_err(|error| unusable(queue, "read", &error))?;
        if working != Some(queue) {
            self.append(queue, &[self.encode(&Record::Marker {})])?;
        }
        Ok(queue)
    }

    fn append(&self, queue: QueueId, messages: &[Outgoing]) -> Result<Vec<Place>, SourceError> {
        let offsets = self.requests.append(queue, messages);
        let offsets = offsets.map_err(|error| unusable(queue, "written", &error))?;
        Ok(offsets.into_iter().map(|offset| Place { queue, offset }).collect())
    }
}

/// Returns `first` and the waiting records that fit into one request with it.
fn batch(first: Entry, inbox: &Receiver<Entry>) -> Vec<Entry> {
    let mut bytes = first.0.body().len();
    let mut entries = vec![first];
    while entries.len() < BATCH
        && bytes < BATCH_BYTES
        && let Ok(entry) = inbox.try_recv()
    {
        bytes += entry.0.body().len();
        entries.push(entry);
    }
    entries
}

fn unusable(queue: QueueId, action: &str, error: &SourceError) -> SourceError {
    let text = format!("the state topic {} cannot be {action}: {error}", queue.topic());
    if error.is_fatal() { SourceError::fatal(text) } else { SourceError::retryable(text) }
}

pub(super) fn no_response_error() -> SourceError {
    SourceError::retryable("the state topic does not respond")
}
