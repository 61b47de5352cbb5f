//! Opens a log's folder. Checks that no other process owns it, that it holds a log or is empty, and
//! that enough file descriptors are available. A folder that fails these checks is left unchanged.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;

use keylane_source::QueueId;

use crate::background::Background;
use crate::disk::{self, Disk, Folder, ReadOnly};
use crate::error::Kind;
use crate::format::Format;
use crate::inspect::PowerLoss;
use crate::lock::{self, Access, Lock};
use crate::report::Report;
use crate::shared::Core;
use crate::state::{self, Registered};
use crate::store::{self, Losses, OpenSettings, Plan, Store};
use crate::topic::{Queue, Topic};
use crate::{Error, Options, format};

/// A folder that file systems create in their root. A folder that holds only this subfolder counts
/// as empty.
const LOST_AND_FOUND: &str = "lost+found";
/// The maximum number of files that a log has open, plus a margin for the standard library.
const DESCRIPTORS: usize = 16;

pub(crate) fn open(folder: &Path, options: &Options) -> Result<Core, Error> {
    let doing = || format!("open the log in {}", folder.display());
    let lock = lock_folder(folder, options, Access::Write)?;
    let disk = Arc::new(Folder(folder.to_owned()));
    let mut recovery = format::upgrade(folder, options).map_err(|error| error.context(doing()))?;
    let core = open_on(disk, crate::boot::id(), folder, options)
        .map_err(|error| error.context(doing()))?;
    disk::exclude_others(folder);
    recovery.append(core.recovery);
    if !recovery.is_clean() {
        let level = if recovery.has_losses() { ::log::Level::Error } else { ::log::Level::Warn };
        ::log::log!(level, "opened the log in {folder:?}:\n{recovery}");
    }
    Ok(Core { _lock: Some(lock), recovery, ..core })
}

/// Opens the log on a disk that no other log uses.
pub(crate) fn open_on(
    disk: Arc<dyn Disk>,
    boot: [u8; 16],
    folder: &Path,
    options: &Options,
) -> Result<Core, Error> {
    let settings =
        OpenSettings { fsync: options.fsync, boot, segment_bytes: options.segment_bytes };
    let open = |report: &mut Report| {
        format::check(&*disk, options)?;
        Store::open(Arc::clone(&disk), &settings, report)
    };
    let mut recovery = Report::default();
    let (store, power_loss) = match open(&mut recovery) {
        Err(error) if error.is_damaged() && options.repair => {
            let plan = Plan::new(&*disk, boot, Losses::Stop)?;
            let power_loss = plan.power_loss;
            recovery = plan.apply(&*disk)?;
            (open(&mut recovery)?.0, power_loss)
        }
        Err(error) if error.is_damaged() => {
            return Err(Error::damaged(format!(
                "{error}; `keylane log repair`, or the option `repair`, recovers what is intact"
            )));
        }
        opened => opened?,
    };
    let topics = topics(&store)?;
    // A failed cleanup is not fatal: the log is still readable, and the next trim retries it.
    if let Err(error) = store.clean() {
        ::log::warn!("could not free disk space in {folder:?}: {error}");
    }
    Ok(Core {
        folder: folder.to_owned(),
        store,
        creating: Default::default(),
        topics: topics.into(),
        live: Default::default(),
        background: Background::new(options.fsync, options.retention),
        fsync: options.fsync,
        power_loss: power_loss.map(|fsync| PowerLoss { fsync }),
        recovery,
        _lock: None,
    })
}

fn topics(store: &Store) -> Result<BTreeMap<Box<str>, Arc<Topic>>, Error> {
    let mut topics = BTreeMap::new();
    for (key, value) in store.states(state::TOPICS) {
        let (number, Registered { name, .. }) =
            (state::number_of(&key)?, Registered::decode(value)?);
        let mut queues = Vec::new();
        for (index, end) in (0..).zip(store.ends(number)) {
            let begin = store.state(&state::begin_key(number, index));
            let begin = begin.map_or(Ok(0), |begin| state::number(&begin))?;
            queues.push(Queue::new(QueueId::new(&name, index), begin, end));
        }
        let topic = Topic::new(number, &name, queues.into());
        topics.insert(name.into(), Arc::new(topic));
    }
    Ok(topics)
}

/// Locks the folder, and creates it first if the options allow that. Fails without changing the
/// folder if it holds something other than a log.
pub(crate) fn lock_folder(folder: &Path, options: &Options, access: Access) -> Result<Lock, Error> {
    let names = entries(folder)?;
    let is_log = |name: &String| {
        [format::FILE, "manifest.previous", format::STAGING].contains(&&**name)
            || store::is_store_file(name)
    };
    if !names.iter().any(is_log) && options.existing_only {
        let missing = format!("there is no log in {}", folder.display());
        return Err(Error::new(Kind::NotFound, missing));
    }
    if let Some(first) = names.first()
        && !names.iter().any(|name| name == lock::FILE || is_log(name))
    {
        return Err(Error::damaged(format!(
            "open the log in {}: there is no manifest but there is {first:?}: the manifest is \
             lost, or the folder holds something other than a log",
            folder.display()
        )));
    }
    if names.iter().any(|name| name == format::FILE) {
        let format = Format::read(&ReadOnly(folder.to_owned())).and_then(|format| match format {
            Format::First if cfg!(feature = "upgrade") => Ok(format),
            format => format.accept(options.repair),
        });
        format.map_err(|e| e.context(format!("open the log in {}", folder.display())))?;
    }
    check_descriptors(folder)?;
    disk::create_folder(folder).map_err(|error| Error::io("create the folder", folder, error))?;
    if !names.iter().any(is_log) {
        disk::sync_ancestors(folder).map_err(|e| Error::io("sync the parents of", folder, e))?;
    }
    Lock::take(folder, access)
}

/// Checks that the process can open as many files as a log needs.
fn check_descriptors(folder: &Path) -> Result<(), Error> {
    if !cfg!(unix) {
        // Other systems have no such limit, and cannot open a folder.
        return Ok(());
    }
    let there = folder.ancestors().find(|there| there.is_dir()).unwrap_or(Path::new("."));
    let opened: Result<Vec<_>, _> = (0..DESCRIPTORS).map(|_| File::open(there)).collect();
    opened.map(drop).map_err(|error| {
        let what = format!(
            "open the log in {}: it needs {DESCRIPTORS} file descriptors, and the process gets \
             fewer; raise its limit (`ulimit -n`)",
            folder.display()
        );
        Error::foreign(Kind::of(&error), what, error)
    })
}

fn entries(folder: &Path) -> Result<Vec<String>, Error> {
    let mut names = match Folder(folder.to_owned()).list() {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        listed => listed,
    }
    .map_err(|error| Error::io("list", folder, error))?;
    names.retain(|name| name != LOST_AND_FOUND);
    Ok(names)
}
