//! One `fsync` for everybody who waits for one.
//!
//! Every write moves the [`Tip`]. A caller that needs its write on the disk calls [`Store::force`]: the
//! first one syncs, for all that was written until then; those that come meanwhile wait, and one of
//! them syncs next, for all of them.
//!
//! After a failed `fsync` the system may have dropped what it could not write, and the next one may
//! succeed without it. So what was not yet on the disk is read back, checked and written again
//! before the next try ([`Store::put_right`]).

use std::sync::Arc;
use std::sync::atomic::Ordering;

use parking_lot::MutexGuard;

use super::Store;
use super::frame::{Check, Scanner, Segment};
use super::write::Writer;
use crate::Error;
use crate::disk::DiskFile;
use crate::error::Kind;

/// How much is copied at a time.
const COPY_BYTES: u64 = 1 << 20;

/// Where the stream ends.
#[derive(Debug, Clone)]
pub(super) struct Tip {
    pub(super) file: Arc<dyn DiskFile>,
    pub(super) segment: Segment,
    pub(super) position: u64,
    /// All bytes written since the store was opened: grows across segments.
    pub(super) written: u64,
}

#[derive(Debug)]
pub(super) struct Synced {
    pub(super) tip: Tip,
    /// How far the segment of the tip is on the disk, and how much was written until there.
    pub(super) position: u64,
    pub(super) written: u64,
    pub(super) is_syncing: bool,
    /// A sync has failed since.
    pub(super) has_failed: bool,
}

impl Store {
    /// Forces to the disk what was written until the stream had this many bytes.
    pub(crate) fn force(&self, written: u64) -> Result<(), Error> {
        let mut synced = self.synced.lock();
        while synced.written < written {
            if synced.is_syncing {
                self.sync_ended.wait(&mut synced);
            } else if self.is_unwell.load(Ordering::Acquire) {
                MutexGuard::unlocked(&mut synced, || self.put_right(&mut self.writer.lock()))?;
            } else {
                synced.is_syncing = true;
                let tip = synced.tip.clone();
                let result = MutexGuard::unlocked(&mut synced, || tip.file.sync());
                self.end_sync(&mut synced, &tip, result)?;
            }
        }
        Ok(())
    }

    /// Forces everything to the disk.
    pub(crate) fn force_all(&self) -> Result<(), Error> {
        self.check_running()?;
        let written = self.synced.lock().tip.written;
        self.force(written)
    }

    fn end_sync(
        &self,
        synced: &mut MutexGuard<'_, Synced>,
        tip: &Tip,
        result: std::io::Result<()>,
    ) -> Result<(), Error> {
        synced.is_syncing = false;
        self.sync_ended.notify_all();
        match result {
            Ok(()) => {
                (synced.position, synced.written) = (tip.position, tip.written);
                self.mark.lock().set(tip.segment.number, tip.position);
                Ok(())
            }
            Err(error) => {
                synced.has_failed = true;
                Err(self.fail(Error::foreign(
                    Kind::of(&error),
                    format!("sync segment {}", tip.segment.number),
                    error,
                )))
            }
        }
    }

    /// Runs `act` while no thread syncs. The caller has the writer, so that the tip stays.
    pub(super) fn alone<T>(&self, act: impl FnOnce(&mut Synced) -> T) -> T {
        let mut synced = self.synced.lock();
        while synced.is_syncing {
            self.sync_ended.wait(&mut synced);
        }
        act(&mut synced)
    }

    /// Makes the stream whole again after a failure, and forces it to the disk.
    pub(super) fn put_right(&self, writer: &mut Writer) -> Result<(), Error> {
        if !self.is_unwell.load(Ordering::Acquire) {
            return Ok(());
        }
        self.check_running()?;
        self.alone(|synced| {
            let tip = synced.tip.clone();
            let result = (|| {
                if writer.is_torn {
                    tip.file.cut(tip.position)?;
                }
                if synced.has_failed && !write_again(&tip, synced.position)? {
                    return Ok(false);
                }
                synced.has_failed = true; // until the next line has succeeded
                tip.file.sync()?;
                synced.has_failed = false;
                if writer.has_new_name {
                    self.disk.sync_names()?;
                }
                Ok(true)
            })();
            match result {
                Ok(true) => {}
                Ok(false) => {
                    return Err(self.stop(Error::damaged(format!(
                        "the disk lost writes to segment {} after position {}",
                        tip.segment.number, synced.position
                    ))));
                }
                Err(error) => {
                    let doing = format!("recover segment {}", tip.segment.number);
                    return Err(self.fail(Error::foreign(Kind::of(&error), doing, error)));
                }
            }
            (writer.is_torn, writer.has_new_name) = (false, false);
            (synced.position, synced.written) = (tip.position, tip.written);
            self.is_unwell.store(false, Ordering::Release);
            if writer.full.is_none() {
                *self.trouble.lock() = None;
            }
            self.mark.lock().set(tip.segment.number, tip.position);
            Ok(())
        })
    }
}

/// Writes what lies behind `from` once more, in its place. False: it is not there any more.
pub(super) fn write_again(tip: &Tip, from: u64) -> std::io::Result<bool> {
    let (mut scanner, mut at) = (Scanner::new(&*tip.file, tip.segment)?, from);
    while at < tip.position {
        match scanner.frame(at, Check::Everything)? {
            Some(frame) => at = frame.end,
            None => return Ok(false),
        }
    }
    let mut bytes = Vec::new();
    let mut at = from;
    while at < tip.position {
        let count = COPY_BYTES.min(tip.position - at);
        bytes.resize(usize::try_from(count).unwrap_or(0), 0);
        tip.file.read_at(&mut bytes, at)?;
        tip.file.write_at(&bytes, at)?;
        at += count;
    }
    Ok(true)
}
