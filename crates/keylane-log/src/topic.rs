//! A topic in memory: its queues' start and end offsets, and the sources to notify of appends.
//!
//! Invariants:
//!
//! 1. A queue's `end` is published after the records are written, and under `Fsync::EveryBatch` after
//!    they are synced. A reader therefore finds every record below `end`.
//! 2. `begin` is published before the records below it are removed.
//! 3. Neither offset decreases. Appends that share an `fsync` may publish in any order. The highest
//!    end wins, which is safe because all records below it were written earlier.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::SystemTime;

use keylane_source::QueueId;
use parking_lot::Mutex;

use crate::Error;
use crate::block::SealedBody;
use crate::error::Kind;
use crate::inbox::Inbox;
use crate::shared::Core;

/// The maximum number of queues in a topic.
const QUEUES_MAX: u32 = 65_536;

#[derive(Debug)]
pub(crate) struct Topic {
    pub(crate) number: u32,
    pub(crate) name: Box<str>,
    pub(crate) queues: Box<[Queue]>,
    pub(crate) subscribers: Mutex<Vec<Arc<Inbox>>>,
    pub(crate) deleted: AtomicBool,
}

#[derive(Debug)]
pub(crate) struct Queue {
    pub(crate) id: QueueId,
    begin: AtomicU64,
    end: AtomicU64,
}

/// The offsets that one append assigned in one queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Placed {
    pub(crate) queue: u32,
    pub(crate) base: u64,
    pub(crate) count: u64,
}

/// An append that is written, but neither acknowledged nor visible to readers yet.
#[derive(Debug)]
#[must_use]
pub(crate) struct Unacknowledged {
    placed: Vec<Placed>,
    /// The stream's byte count after the append.
    written: u64,
}

impl Queue {
    pub(crate) fn new(id: QueueId, begin: u64, end: u64) -> Self {
        Self { id, begin: AtomicU64::new(begin), end: AtomicU64::new(end) }
    }

    pub(crate) fn begin(&self) -> u64 {
        self.begin.load(Ordering::Acquire)
    }

    pub(crate) fn end(&self) -> u64 {
        self.end.load(Ordering::Acquire)
    }

    pub(crate) fn set_begin(&self, begin: u64) {
        self.begin.fetch_max(begin, Ordering::AcqRel);
    }
}

impl Topic {
    pub(crate) fn new(number: u32, name: &str, queues: Box<[Queue]>) -> Self {
        let (subscribers, deleted) = Default::default();
        Self { number, name: name.into(), queues, subscribers, deleted }
    }

    /// Atomically writes block bodies to their queues, without waiting for a sync.
    pub(crate) fn write(
        &self,
        core: &Core,
        bodies: Vec<(u32, SealedBody)>,
    ) -> Result<Unacknowledged, Error> {
        if self.deleted.load(Ordering::Acquire) {
            return Err(Error::new(Kind::NotFound, format!("topic {:?} was deleted", self.name)));
        }
        let written = core.wake_on_error(core.store.append(self.number, bodies, now_ms()));
        let (placed, written) = written.map_err(|error| self.append_error(error))?;
        Ok(Unacknowledged { placed, written })
    }

    /// Waits for a sync if the policy is `Fsync::EveryBatch`, then publishes the records and returns
    /// their offsets.
    pub(crate) fn acknowledge(
        &self,
        core: &Core,
        append: Unacknowledged,
    ) -> Result<Vec<Placed>, Error> {
        core.acknowledge(append.written).map_err(|error| self.append_error(error))?;
        self.publish(append.placed.iter().map(|one| (one.queue, one.base + one.count)));
        Ok(append.placed)
    }

    fn append_error(&self, error: Error) -> Error {
        error.context(format!("append to topic {:?}", self.name))
    }

    /// Raises the queues' end offsets to at least these values, and notifies the topic's sources.
    pub(crate) fn publish(&self, ends: impl Iterator<Item = (u32, u64)>) {
        let grown = ends.filter(|(queue, end)| {
            self.queues[*queue as usize].end.fetch_max(*end, Ordering::AcqRel) < *end
        });
        let grown: Vec<_> = grown.map(|(queue, _)| queue).collect();
        if !grown.is_empty() {
            for inbox in &*self.subscribers.lock() {
                inbox.grown(grown.iter().copied());
            }
        }
    }

    /// The number of queues, from 1 to 65,536.
    pub(crate) fn queue_count(&self) -> u32 {
        u32::try_from(self.queues.len()).unwrap_or(u32::MAX)
    }

    /// Returns the queue with a user-supplied index, or an error if the index is out of range.
    pub(crate) fn queue(&self, index: u32) -> Result<&Queue, Error> {
        self.queues.get(index as usize).ok_or_else(|| {
            Error::invalid(format!(
                "queue {index} of topic {:?}, which has queues 0 to {}",
                self.name,
                self.queues.len() - 1
            ))
        })
    }
}

/// Milliseconds since the Unix epoch, or 0 if the clock is set before it.
fn now_ms() -> i64 {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since.as_millis()).unwrap_or(i64::MAX)
}

/// Checks that a topic or group name has 1 to 249 bytes and no control characters.
pub(crate) fn check_name(what: &str, name: &str) -> Result<(), Error> {
    if name.is_empty() || name.len() > 249 || name.chars().any(char::is_control) {
        return Err(Error::invalid(format!(
            "{what} {name:?}: a name has 1 to 249 bytes and no control characters"
        )));
    }
    Ok(())
}

pub(crate) fn check_queues(queues: u32) -> Result<(), Error> {
    if queues == 0 || queues > QUEUES_MAX {
        return Err(Error::invalid(format!("{queues} queues are outside of 1 to {QUEUES_MAX}")));
    }
    Ok(())
}
