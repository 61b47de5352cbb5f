//! Writing a sealed segment anew, with the blocks that are still needed: one topic that is read late
//! does not keep the records of all others.
//!
//! The new file takes the old one's name in one step, and its index file is then of another length,
//! so that a crash anywhere leaves one of the two.

use std::io;
use std::sync::Arc;

use bytes::Bytes;

use super::Store;
use super::frame::{HEAD_BYTES, Segment};
use super::index::{Entry, Lists, borrow};
use super::index_file;
use super::segment::{REWRITTEN, begin, compacting_name, segment_name};
use super::tables::Change;
use crate::Error;
use crate::block::Block;
use crate::disk::{self, DiskFile};
use crate::error::{Kind, failed};

/// How long a frame becomes, but for one block more.
const FRAME_BYTES: usize = 256 << 10;

/// A segment in the making.
struct Copy {
    file: Arc<dyn DiskFile>,
    segment: Segment,
    position: u64,
    /// Of the next frame, and how long they are together.
    blocks: Vec<Bytes>,
    bytes: usize,
}

impl Copy {
    /// Adds a block to the next frame; returns where it will lie.
    fn add(&mut self, block: Bytes) -> io::Result<u64> {
        if self.bytes > FRAME_BYTES {
            self.write()?;
        }
        let at = self.position + (HEAD_BYTES + self.bytes) as u64;
        self.bytes += block.len();
        self.blocks.push(block);
        Ok(at)
    }

    fn write(&mut self) -> io::Result<()> {
        let frame = self.segment.encode(self.position, &[], &self.blocks);
        self.file.write_at(&frame, self.position)?;
        self.position += frame.len() as u64;
        self.blocks.clear();
        self.bytes = 0;
        Ok(())
    }
}

impl Store {
    /// Shrinks a segment to its live blocks, in place if a copy does not fit. One with damage stays as
    /// it is.
    pub(super) fn rewrite(&self, number: u64) -> Result<(), Error> {
        let mut live = Lists::new();
        let runs = self.index.read().runs_of(number);
        for (key, run) in runs {
            let entries = self.entries(key, &run)?;
            if entries.iter().map(|entry| u64::from(entry.bytes)).sum::<u64>() < run.bytes.into() {
                self.index.write().leave(number);
                return Ok(());
            }
            live.insert(key, entries.to_vec());
        }
        let file = self.file(number)?;
        // On a full disk this borrows the space that commits need, so they wait instead of failing.
        let _commits_wait = Some(self.writer.lock()).filter(|writer| writer.full.is_some());
        let copied = self.copy(&*file, number, &live);
        let room = self.disk.open(REWRITTEN).and_then(|copy| copy.length()).unwrap_or(0);
        drop(self.disk.remove(REWRITTEN));
        match copied {
            Err(error) if Kind::of(&error) == Kind::Full => {
                self.compact(&*file, number, &live, room)
            }
            copied => copied,
        }
        .map_err(failed(format!("rewrite {}", segment_name(number))))
    }

    fn copy(&self, source: &dyn DiskFile, number: u64, live: &Lists) -> io::Result<()> {
        let (file, segment) = (self.disk.create(REWRITTEN)?, self.segment(number));
        let position = begin(&*file, segment, &Change::default())?;
        let mut copy = Copy { file, segment, position, blocks: Vec::new(), bytes: 0 };
        let mut moved = live.clone();
        for entry in moved.values_mut().flatten() {
            let mut bytes = vec![0; entry.bytes as usize];
            let read = source.read_at(&mut bytes, entry.at.into());
            let block = Bytes::from(bytes);
            if read.is_err() || Block::decode(block.clone()).is_err() {
                self.index.write().leave(number);
                return Ok(());
            }
            *entry = Entry::at(entry.end, copy.add(block)?, entry.bytes.into());
        }
        copy.write().and_then(|()| copy.file.sync())?;
        let _nobody_reads = self.rewriting.write();
        self.disk.rename(REWRITTEN, &segment_name(number))?;
        self.reindex(number, copy.position, &moved)
    }

    /// Records where a shrunk segment's blocks are. The caller excludes readers.
    pub(super) fn reindex(&self, number: u64, length: u64, lists: &Lists) -> io::Result<()> {
        let runs = index_file::write(&*self.disk, self.segment(number), length, &borrow(lists));
        self.index.write().replace(number, length, runs);
        self.cache.lock().forget(number);
        disk::remove(&*self.disk, &compacting_name(number))
    }
}
