//! An in-memory disk with fault injection, for tests.
//!
//! * Any call can be made to fail ([`Memory::fail_when`]). A failed write stores none, some or all of
//!   its bytes. A failed `fsync` drops the dirty data: it stays readable, but no later `fsync` makes
//!   it durable.
//! * An `fsync` can be blocked for as long as the test needs ([`Memory::hold_syncs`]).
//! * Space and file descriptors run out ([`Memory::set_room`], [`Memory::set_descriptors`]).
//! * The process is killed ([`Memory::killed`]): all written data survives.
//! * The power fails ([`Memory::cut_power`]): each sector, each file's length and the directory
//!   independently revert to a random state since their last sync.

use std::collections::BTreeMap;
use std::fmt;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::Duration;

use keylane_harness::workload::Prng;
use parking_lot::{Condvar, Mutex};

use super::{Disk, DiskFile};

const SECTOR_BYTES: usize = 512;
/// The timeout for waits, which only a failing test reaches.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A call that can fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Call {
    Open,
    Create,
    Rename,
    Remove,
    SyncFolder,
    Write,
    Truncate,
    Sync,
}

type Fails = Box<dyn FnMut(Call, &str) -> bool + Send>;

#[derive(Clone)]
pub(crate) struct Memory(Arc<Mutex<State>>, Arc<Condvar>);

struct State {
    names: BTreeMap<String, usize>,
    /// Every state of the directory since its last sync, starting with the synced state.
    names_since: Vec<BTreeMap<String, usize>>,
    files: Vec<Content>,
    fails: Fails,
    room: Option<usize>,
    descriptors: Option<usize>,
    open: usize,
    /// The number of failed writes.
    failed: usize,
    /// While this is set, every `fsync` blocks.
    holds_syncs: bool,
    /// The number of `fsync` calls in progress.
    syncing: usize,
}

#[derive(Clone, Default)]
struct Content {
    bytes: Vec<u8>,
    synced: Vec<u8>,
    /// The changes since the last sync, in order.
    since: Vec<Change>,
}

#[derive(Clone)]
enum Change {
    Write(usize, Vec<u8>),
    Truncate(usize),
}

impl Change {
    fn apply(&self, bytes: &mut Vec<u8>) {
        match self {
            Self::Write(at, new) => {
                bytes.resize(bytes.len().max(at + new.len()), 0);
                bytes[*at..at + new.len()].copy_from_slice(new);
            }
            Self::Truncate(length) => bytes.resize(*length, 0),
        }
    }
}

impl Content {
    fn change(&mut self, change: Change) {
        change.apply(&mut self.bytes);
        self.since.push(change);
    }

    /// Returns a random content that the file could have after a power failure.
    fn cut_power(&self, random: &mut Prng) -> Self {
        let mut moments = vec![self.synced.clone()];
        for change in &self.since {
            let mut next = moments.last().unwrap().clone();
            change.apply(&mut next);
            moments.push(next);
        }
        let mut any = || usize::try_from(random.below(moments.len() as u64)).unwrap();
        let mut bytes = vec![0; moments[any()].len()];
        for (index, sector) in bytes.chunks_mut(SECTOR_BYTES).enumerate() {
            let moment = &moments[any()];
            let from = (index * SECTOR_BYTES).min(moment.len());
            let left = &moment[from..(from + sector.len()).min(moment.len())];
            sector[..left.len()].copy_from_slice(left);
        }
        Self { synced: bytes.clone(), bytes, since: Vec::new() }
    }
}

impl Memory {
    pub(crate) fn new() -> Self {
        Self::with(BTreeMap::new(), Vec::new())
    }

    pub(crate) fn from_files(files: &BTreeMap<String, Vec<u8>>) -> Self {
        let content =
            |it: &Vec<u8>| Content { bytes: it.clone(), synced: it.clone(), since: vec![] };
        Self::with(files.keys().cloned().zip(0..).collect(), files.values().map(content).collect())
    }

    fn with(names: BTreeMap<String, usize>, files: Vec<Content>) -> Self {
        let state = State {
            names_since: vec![names.clone()],
            names,
            files,
            fails: Box::new(|_, _| false),
            room: None,
            descriptors: None,
            open: 0,
            failed: 0,
            holds_syncs: false,
            syncing: 0,
        };
        Self(Arc::new(Mutex::new(state)), Arc::default())
    }

    pub(crate) fn fail_when(&self, fails: impl FnMut(Call, &str) -> bool + Send + 'static) {
        self.0.lock().fails = Box::new(fails);
    }

    /// Allows this many more calls that change the disk, and fails all later calls, as if the
    /// process had died.
    pub(crate) fn fail_after_changes(&self, calls: usize) {
        let mut left = 0..calls;
        self.fail_when(move |call, _| call != Call::Open && left.next().is_none());
    }

    /// Blocks every `fsync` from now on if `holds` is true, or else releases the blocked calls.
    pub(crate) fn hold_syncs(&self, holds: bool) {
        self.0.lock().holds_syncs = holds;
        self.1.notify_all();
    }

    /// Waits until an `fsync` has started.
    pub(crate) fn wait_for_sync(&self) {
        let mut state = self.0.lock();
        let waited = self.1.wait_while_for(&mut state, |state| state.syncing == 0, TIMEOUT);
        if waited.timed_out() {
            state.holds_syncs = false;
            drop(state);
            panic!("no fsync has begun");
        }
    }

    pub(crate) fn set_room(&self, room: Option<usize>) {
        self.0.lock().room = room;
    }

    pub(crate) fn set_descriptors(&self, descriptors: Option<usize>) {
        self.0.lock().descriptors = descriptors;
    }

    /// The total size of all files.
    pub(crate) fn used(&self) -> usize {
        self.0.lock().used()
    }

    /// Every file and its content.
    pub(crate) fn files(&self) -> BTreeMap<String, Vec<u8>> {
        let state = self.0.lock();
        let names = state.names.iter();
        names.map(|(name, file)| (name.clone(), state.files[*file].bytes.clone())).collect()
    }

    /// How many files are open.
    pub(crate) fn open_files(&self) -> usize {
        self.0.lock().open
    }

    /// Returns an independent copy of the disk, as the next process would find it after a kill.
    pub(crate) fn killed(&self) -> Self {
        let state = self.0.lock();
        let disk = Self::with(state.names.clone(), state.files.clone());
        disk.0.lock().names_since = state.names_since.clone();
        disk
    }

    /// Returns a copy of the disk in a random state that a power failure could leave.
    pub(crate) fn cut_power(&self, random: &mut Prng) -> Self {
        let state = self.0.lock();
        let moment = usize::try_from(random.below(state.names_since.len() as u64)).unwrap();
        let files = state.files.iter().map(|file| file.cut_power(random));
        Self::with(state.names_since[moment].clone(), files.collect())
    }

    /// Modifies a file's bytes directly, to simulate corruption.
    pub(crate) fn damage(&self, name: &str, damage: impl FnOnce(&mut Vec<u8>)) {
        let mut state = self.0.lock();
        let file = state.names[name];
        damage(&mut state.files[file].bytes);
        state.files[file].synced = state.files[file].bytes.clone();
        state.files[file].since.clear();
    }

    fn handle(&self, state: &mut State, name: &str, file: usize) -> io::Result<Arc<dyn DiskFile>> {
        state.check_descriptors()?;
        state.open += 1;
        Ok(Arc::new(Handle { disk: self.clone(), name: name.to_owned(), file }))
    }
}

impl State {
    fn call(&mut self, call: Call, name: &str) -> io::Result<()> {
        if (self.fails)(call, name) {
            return Err(io::Error::other(format!("{call:?} {name} was to fail")));
        }
        Ok(())
    }

    /// Chooses how many bytes a failing write stores: none, some or all.
    fn any_part(&mut self, bytes: usize) -> usize {
        self.failed += 1;
        bytes * (self.failed % 4) / 3
    }

    fn check_descriptors(&self) -> io::Result<()> {
        if self.descriptors.is_some_and(|descriptors| self.open >= descriptors) {
            return Err(io::Error::other("too many open files"));
        }
        Ok(())
    }

    fn used(&self) -> usize {
        self.names.values().map(|file| self.files[*file].bytes.len()).sum()
    }

    fn file(&self, name: &str) -> io::Result<usize> {
        self.names.get(name).copied().ok_or_else(|| ErrorKind::NotFound.into())
    }

    fn record_folder_state(&mut self) {
        self.names_since.push(self.names.clone());
    }
}

impl fmt::Debug for Memory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Memory")
    }
}

impl Disk for Memory {
    fn list(&self) -> io::Result<Vec<String>> {
        Ok(self.0.lock().names.keys().cloned().collect())
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let mut state = self.0.lock();
        state.call(Call::Open, name)?;
        let file = state.file(name)?;
        self.handle(&mut state, name, file)
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let mut state = self.0.lock();
        state.call(Call::Create, name)?;
        state.check_descriptors()?;
        if let Ok(file) = state.file(name) {
            state.files[file].change(Change::Truncate(0));
            return self.handle(&mut state, name, file);
        }
        let file = state.files.len();
        state.files.push(Content::default());
        state.names.insert(name.to_owned(), file);
        state.record_folder_state();
        self.handle(&mut state, name, file)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut state = self.0.lock();
        state.call(Call::Rename, from)?;
        let file = state.file(from)?;
        state.names.remove(from);
        state.names.insert(to.to_owned(), file);
        state.record_folder_state();
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let mut state = self.0.lock();
        state.call(Call::Remove, name)?;
        state.file(name)?;
        state.names.remove(name);
        state.record_folder_state();
        Ok(())
    }

    fn sync_folder(&self) -> io::Result<()> {
        let mut state = self.0.lock();
        state.call(Call::SyncFolder, "")?;
        state.check_descriptors()?;
        state.names_since = vec![state.names.clone()];
        Ok(())
    }
}

struct Handle {
    disk: Memory,
    name: String,
    file: usize,
}

impl fmt::Debug for Handle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.disk.0.lock().open -= 1;
    }
}

impl DiskFile for Handle {
    fn length(&self) -> io::Result<u64> {
        Ok(self.disk.0.lock().files[self.file].bytes.len() as u64)
    }

    fn read_at(&self, bytes: &mut [u8], at: u64) -> io::Result<()> {
        let (state, at) = (self.disk.0.lock(), usize::try_from(at).unwrap());
        let found = state.files[self.file].bytes.get(at..at + bytes.len());
        bytes.copy_from_slice(found.ok_or(ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn write_at(&self, bytes: &[u8], at: u64) -> io::Result<()> {
        let (mut state, at) = (self.disk.0.lock(), usize::try_from(at).unwrap());
        let failed = state.call(Call::Write, &self.name);
        let grows = (at + bytes.len()).saturating_sub(state.files[self.file].bytes.len());
        let left = state.room.map_or(usize::MAX, |room| room.saturating_sub(state.used()));
        let written = match (&failed, grows > left) {
            (Err(_), _) => state.any_part(bytes.len()),
            (Ok(()), true) => bytes.len() - (grows - left),
            (Ok(()), false) => bytes.len(),
        };
        state.files[self.file].change(Change::Write(at, bytes[..written].to_vec()));
        failed?;
        if written < bytes.len() { Err(ErrorKind::StorageFull.into()) } else { Ok(()) }
    }

    fn truncate(&self, length: u64) -> io::Result<()> {
        let mut state = self.disk.0.lock();
        state.call(Call::Truncate, &self.name)?;
        state.files[self.file].change(Change::Truncate(usize::try_from(length).unwrap()));
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        let Memory(state, changed) = &self.disk;
        let mut state = state.lock();
        // An `fsync` does not cover the writes that are made while it runs.
        let begun = state.files[self.file].since.len();
        state.syncing += 1;
        changed.notify_all();
        changed.wait_while(&mut state, |state| state.holds_syncs);
        state.syncing -= 1;
        let failed = state.call(Call::Sync, &self.name);
        let file = &mut state.files[self.file];
        let since: Vec<_> = file.since.drain(..begun.min(file.since.len())).collect();
        if failed.is_ok() {
            since.iter().for_each(|change| change.apply(&mut file.synced));
        }
        failed
    }

    fn is_linked(&self) -> bool {
        self.disk.0.lock().names.values().any(|file| *file == self.file)
    }
}
