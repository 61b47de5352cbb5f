//! The store: every record, and the log's state, in one stream that is cut into files.
//!
//! | file | what |
//! | --- | --- |
//! | `segment-N` | frames, each of which is one write ([`frame`]); the first one holds the state |
//! | `index-N` | where the blocks of a segment lie that is sealed ([`index_file`]) |
//! | `mark` | how far the stream had been forced to the disk ([`mark`]) |
//! | `checkpoint` | a second copy of the state, for repairs ([`checkpoint`]) |
//! | `compacting-N` | marks a segment that is being compacted in place ([`compact`]) |
//! | `quarantine-*`, `repair-N.txt` | unusable bytes and repair reports; never read or deleted |
//! | `reserve` | room for commits and removals on a full disk |
//!
//! All topics share the stream, so that one `fsync` serves every producer and every commit
//! ([`sync`]), and so that what a power failure leaves is a prefix of everything that was written.
//!
//! Invariants:
//!
//! 1. Frames are written one after the other, under the writer's lock. After a write that failed,
//!    what it left is cut off, and that is forced to the disk, before anything else is written: no
//!    refused record can come back in the place of a later one.
//! 2. A segment is on the disk, whole, before the next one has its name. So only the newest one can
//!    have a torn end.
//! 3. Files are deleted only after the state that says that no group needs them is on the disk.
//! 4. Blocks are found in the index once they are written. Readers ask for what lies before a
//!    queue's end, which is published later.
//! 5. Open and repair discard only bytes that are provably dead. They quarantine the rest.

mod cache;
mod checkpoint;
mod clean;
mod compact;
mod frame;
pub(crate) mod fuzz;
#[cfg(feature = "upgrade")]
mod import;
mod index;
mod index_file;
mod inventory;
mod load;
mod mark;
mod open;
mod quarantine;
mod read;
mod repair;
mod rewrite;
mod segment;
mod survey;
mod sync;
mod tables;
mod write;

use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use parking_lot::{Condvar, Mutex, RwLock};

use crate::Error;
use crate::disk::Disk;
use crate::error::Kind;
use index::Index;
use tables::Tables;

#[cfg(feature = "upgrade")]
pub(crate) use import::Import;
pub(crate) use open::{Life, is_store_file};
pub(crate) use read::StoredBlock;
pub(crate) use repair::{Losses, Plan};
pub(crate) use segment::reserve;
pub(crate) use tables::Change;

/// Lock order: `cleaning`, `checkpointing`, `writer`, `rewriting`, `tables`, `index`; the others
/// come last, alone.
#[derive(Debug)]
pub(crate) struct Store {
    disk: Arc<dyn Disk>,
    identity: u128,
    writer: Mutex<write::Writer>,
    tables: RwLock<Tables>,
    index: RwLock<Index>,
    synced: Mutex<sync::Synced>,
    sync_ended: Condvar,
    mark: Mutex<mark::MarkFile>,
    cache: Mutex<read::Cache>,
    /// Held by readers from looking a block up to reading it, and while a segment is replaced. What a
    /// reader opens and caches in between belongs to what it has looked up.
    pub(crate) rewriting: RwLock<()>,
    /// One at a time gives disk space back.
    cleaning: Mutex<()>,
    checkpointing: Mutex<()>,
    /// Something failed that has to be put right before the next write.
    is_unwell: AtomicBool,
    /// What failed last, for as long as it is not put right.
    trouble: Mutex<Option<Error>>,
    /// Why nothing can be written any more.
    stopped: OnceLock<Error>,
}

impl Store {
    fn segment(&self, number: u64) -> frame::Segment {
        frame::Segment { identity: self.identity, number }
    }

    /// The value that was stored under this key; `None` where there is none.
    pub(crate) fn state(&self, key: &[u8]) -> Option<Bytes> {
        self.tables.read().get(key)
    }

    pub(crate) fn has(&self, key: &[u8]) -> bool {
        self.state(key).is_some()
    }

    /// All entries whose keys begin so, in order.
    pub(crate) fn states(&self, prefix: &[u8]) -> Vec<(Vec<u8>, Bytes)> {
        let tables = self.tables.read();
        tables.all(prefix).map(|(key, value)| (key.clone(), value.clone())).collect()
    }

    /// Where each queue of a topic ends; nothing where there is no such topic.
    pub(crate) fn ends(&self, topic: u32) -> Vec<u64> {
        let tables = self.tables.read();
        tables.ends.get(&topic).into_iter().flatten().map(|end| end.offset).collect()
    }

    /// The first hole of a queue that ends behind this offset.
    pub(crate) fn hole(&self, topic: u32, queue: u32, from: u64) -> Option<Range<u64>> {
        self.tables.read().holes(topic, queue, from).next()
    }

    /// How many records a queue can have from one offset up to another: holes do not count.
    pub(crate) fn distance(&self, topic: u32, queue: u32, from: u64, to: u64) -> u64 {
        let (mut distance, mut at) = (0, from);
        for hole in self.tables.read().holes(topic, queue, from) {
            distance += hole.start.min(to).saturating_sub(at);
            at = at.max(hole.end);
        }
        distance + to.saturating_sub(at)
    }

    /// What keeps the store from writing: for good, or until it is put right.
    pub(crate) fn trouble(&self) -> Option<Error> {
        self.stopped.get().cloned().or_else(|| self.trouble.lock().clone())
    }

    /// Whether something is to be put right.
    pub(crate) fn is_in_trouble(&self) -> bool {
        self.stopped.get().is_none() && self.trouble.lock().is_some()
    }

    pub(crate) fn check_running(&self) -> Result<(), Error> {
        match self.stopped.get() {
            None => Ok(()),
            Some(error) => Err(Error::new(
                Kind::Stopped,
                format!("the log has stopped; close and open it again. Before that: {error}"),
            )),
        }
    }

    /// Writes nothing any more.
    #[cold]
    pub(crate) fn stop(&self, error: Error) -> Error {
        let _ = self.stopped.set(error.clone());
        error
    }

    /// Notes what failed; it is put right before the next write.
    #[cold]
    fn fail(&self, error: Error) -> Error {
        self.is_unwell.store(true, Ordering::Release);
        *self.trouble.lock() = Some(error.clone());
        error
    }
}
