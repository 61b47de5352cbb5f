//! The spill file: space allocation, checksums, and the queue of its thread.
//!
//! The file has no name and no stable format, and is never synced: the broker still has its messages.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use crossbeam_channel::{Receiver, Sender, unbounded};
use parking_lot::Mutex;
use smallvec::SmallVec;

use crate::pipeline::in_memory;

/// Work for the spill thread.
pub(crate) type Job = Box<dyn FnOnce(&mut Scratch) + Send>;

/// A file, or a simulation of one.
pub(crate) trait Disk: Read + Write + Seek + Send {
    fn truncate(&mut self) -> io::Result<()>;
}

impl Disk for File {
    fn truncate(&mut self) -> io::Result<()> {
        self.set_len(0)
    }
}

/// The queue of the spill thread. Each lane has at most two jobs in it.
#[derive(Default)]
pub(crate) struct Jobs(Mutex<Option<Sender<Job>>>);

impl Jobs {
    pub(crate) fn open(&self) -> Receiver<Job> {
        let (sender, receiver) = unbounded();
        *self.0.lock() = Some(sender);
        receiver
    }

    pub(crate) fn submit(&self, job: Job) {
        if let Some(sender) = self.0.lock().as_ref() {
            drop(sender.send(job));
        }
    }

    pub(super) fn close(&self) {
        self.0.lock().take();
    }
}

/// Stores blobs in a file of bounded size.
pub(crate) struct Scratch {
    disk: Box<dyn Disk>,
    space: Arc<Mutex<Space>>,
    capacity: u64,
    is_written: bool,
}

/// The free ranges of the file.
#[derive(Debug)]
struct Space {
    ends_by_start: BTreeMap<u64, u64>,
    bytes: u64,
}

/// A stored blob. Dropping it frees its space, without I/O.
#[derive(Debug)]
pub(crate) struct Extent {
    ranges: SmallVec<[Range<u64>; 1]>,
    crc: u32,
    space: Arc<Mutex<Space>>,
}

impl Scratch {
    /// Creates a private file and unlinks it, so that it disappears with the process.
    pub(crate) fn create(directory: &Path, unique: u64, capacity: u64) -> io::Result<Self> {
        fs::create_dir_all(directory)?;
        let path = directory.join(format!(".keylane-spill-{unique:016x}"));
        let mut options = File::options();
        options.read(true).write(true).create_new(true);
        #[cfg(unix)]
        std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
        let file = options.open(&path)?;
        fs::remove_file(path)?;
        Ok(Self::new(Box::new(file), capacity))
    }

    pub(crate) fn new(disk: Box<dyn Disk>, capacity: u64) -> Self {
        let space = Space { ends_by_start: [(0, capacity)].into(), bytes: capacity };
        Self { disk, space: Arc::new(Mutex::new(space)), capacity, is_written: false }
    }

    pub(crate) fn write(&mut self, mut blob: &[u8]) -> io::Result<Extent> {
        let full =
            || io::Error::other(format!("it has reached its cap of {} bytes", self.capacity));
        let ranges = self.space.lock().allocate(blob.len() as u64).ok_or_else(full)?;
        let extent = Extent { ranges, crc: crc32fast::hash(blob), space: Arc::clone(&self.space) };
        self.is_written = true;
        for range in &extent.ranges {
            let (part, rest) = blob.split_at(in_memory(range.end - range.start));
            self.disk.seek(SeekFrom::Start(range.start))?;
            self.disk.write_all(part)?;
            blob = rest;
        }
        Ok(extent)
    }

    pub(crate) fn read(&mut self, extent: &Extent) -> io::Result<Vec<u8>> {
        let mut blob = Vec::new();
        for range in &extent.ranges {
            let start = blob.len();
            blob.resize(start + in_memory(range.end - range.start), 0);
            self.disk.seek(SeekFrom::Start(range.start))?;
            self.disk.read_exact(&mut blob[start..])?;
        }
        if crc32fast::hash(&blob) != extent.crc {
            return Err(io::Error::other("checksum mismatch"));
        }
        Ok(blob)
    }

    /// Returns the file's blocks to the file system if nothing is stored.
    pub(crate) fn trim(&mut self) {
        if self.is_written && self.space.lock().bytes == self.capacity {
            self.is_written = self.disk.truncate().is_err();
        }
    }
}

impl Space {
    /// Takes the lowest free bytes, which need not be contiguous.
    fn allocate(&mut self, mut bytes: u64) -> Option<SmallVec<[Range<u64>; 1]>> {
        self.bytes = self.bytes.checked_sub(bytes)?;
        let mut ranges = SmallVec::new();
        while bytes > 0 {
            let (start, end) = self.ends_by_start.pop_first().expect("free bytes are counted");
            let split = end.min(start + bytes);
            self.ends_by_start.extend((split < end).then_some((split, end)));
            ranges.push(start..split);
            bytes -= split - start;
        }
        Some(ranges)
    }

    fn free(&mut self, Range { start, end }: Range<u64>) {
        self.bytes += end - start;
        let end = self.ends_by_start.remove(&end).unwrap_or(end);
        let before = self.ends_by_start.range(..start).next_back().filter(|it| *it.1 == start);
        self.ends_by_start.insert(before.map_or(start, |it| *it.0), end);
    }
}

impl Drop for Extent {
    fn drop(&mut self) {
        let mut space = self.space.lock();
        self.ranges.drain(..).for_each(|range| space.free(range));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn freed_fragments_are_reused_up_to_the_cap_and_damage_is_detected() {
        let directory = tempfile::tempdir().unwrap();
        let mut scratch = Scratch::create(directory.path(), 1, 9).unwrap();
        let [a, b, c] = [b"aaa", b"bbb", b"ccc"].map(|blob| scratch.write(blob).unwrap());
        assert!(scratch.write(b"d").unwrap_err().to_string().contains("cap of 9 bytes"));
        drop((a, c));
        let split = scratch.write(b"123456").unwrap();
        assert_eq!(scratch.read(&split).unwrap(), b"123456");
        assert_eq!(scratch.read(&b).unwrap(), b"bbb");
        scratch.disk.write_all(b"x").unwrap();
        assert_eq!(scratch.read(&split).unwrap_err().to_string(), "checksum mismatch");
        drop((split, b));
        scratch.trim();
        assert_eq!(scratch.space.lock().ends_by_start, [(0, 9)].into());
        assert_eq!(scratch.disk.seek(SeekFrom::End(0)).unwrap(), 0);
    }
}
