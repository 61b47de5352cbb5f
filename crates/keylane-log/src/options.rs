//! The options for opening a log, with their defaults and trade-offs.

use std::path::Path;
use std::time::Duration;

use crate::{Error, Log};

const FSYNC_INTERVAL_RANGE: std::ops::RangeInclusive<Duration> =
    Duration::from_millis(1)..=Duration::from_secs(3600);

/// When appends and commits are synced to disk.
///
/// Under every policy an acknowledged record or commit has been handed to the operating system: it
/// survives a process crash (`kill -9`, a panic, an abort) at any instant. The policies differ in
/// what a power failure or a crash of the operating system can lose.
///
/// | policy | acknowledged after | a power failure can lose |
/// | --- | --- | --- |
/// | `EveryBatch` | `fsync` | nothing that was acknowledged |
/// | `Interval(d)` | `write` | the writes of the last `d`, plus the duration of one `fsync` |
/// | `Never` | `write` | what the operating system had not written by itself |
///
/// A power failure leaves a prefix of all writes, across topics, and [`Log::power_loss`] reports
/// the possible loss. Creating or deleting a topic and completing a 64 MiB segment are synced under
/// every policy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum Fsync {
    /// Syncs before each append or group of commits is acknowledged. Concurrent writers share one
    /// `fsync` (group commit), so throughput grows with the number of producers. Consumers see a
    /// record only once it is synced. This is the default.
    #[default]
    EveryBatch,
    /// Syncs in the background, this long after the first unsynced write. The range is 1 ms to 1 h.
    Interval(Duration),
    /// Leaves syncing to the operating system, except for one sync when the log is closed.
    Never,
}

/// Which records are kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum Retention {
    /// Keeps all records until [`Log::trim`] is called. This is the default.
    #[default]
    Keep,
    /// Removes the records that every group has committed, like [`Log::trim`], in the background
    /// soon after a commit. Topics without a group keep all records.
    Consumed,
}

/// Options for opening a log.
///
/// ```
/// use keylane_log::{Options, Retention};
///
/// let folder = tempfile::tempdir()?;
/// let log = Options::new().retention(Retention::Consumed).open(folder.path())?;
/// # drop(log);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Clone)]
pub struct Options {
    pub(crate) fsync: Fsync,
    pub(crate) retention: Retention,
    pub(crate) existing_only: bool,
    pub(crate) repair: bool,
    pub(crate) upgrade: bool,
    /// The size at which the log rolls to a new segment. Tests use smaller sizes.
    pub(crate) segment_bytes: u32,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            fsync: Fsync::default(),
            retention: Retention::default(),
            existing_only: false,
            repair: false,
            upgrade: true,
            segment_bytes: 64 << 20,
        }
    }
}

impl Options {
    /// The defaults: every write is synced, every record is kept, and a missing folder is created.
    pub fn new() -> Self {
        Self::default()
    }

    /// When writes are synced to disk. Default: before they are acknowledged.
    #[must_use]
    pub fn fsync(mut self, fsync: Fsync) -> Self {
        self.fsync = fsync;
        self
    }

    /// Which records are kept. Default: all.
    #[must_use]
    pub fn retention(mut self, retention: Retention) -> Self {
        self.retention = retention;
        self
    }

    /// Whether a missing or empty folder is an error ([`Error::is_not_found`]) instead of a new
    /// log. Default: false.
    #[must_use]
    pub fn existing_only(mut self, existing_only: bool) -> Self {
        self.existing_only = existing_only;
        self
    }

    /// Repairs a log that would otherwise be refused as damaged. Default: false.
    ///
    /// Intact records stay readable, unusable bytes are quarantined, and [`Log::recovery`] reports
    /// what is lost. Lost commits cause redelivery. Unlike with
    /// [`admin::repair`](crate::admin::repair), consumers stop at losses in the middle of a queue
    /// until you call [`Log::skip_damage`].
    #[must_use]
    pub fn repair(mut self, repair: bool) -> Self {
        self.repair = repair;
        self
    }

    /// Whether a build with the Cargo feature `upgrade` migrates a log of an earlier format,
    /// instead of refusing it. Default: true.
    #[must_use]
    pub fn upgrade(mut self, upgrade: bool) -> Self {
        self.upgrade = upgrade;
        self
    }

    /// Opens the log in `folder`, or creates one if the folder is missing or empty.
    ///
    /// On Unix, a new log is accessible only to its owner. Opening an existing log keeps its
    /// group's access, and removes that of all other users.
    ///
    /// # Errors
    ///
    /// [`Error::is_locked`] if another process or handle has the log open.
    ///
    /// [`Error::is_damaged`] if the newest segment or the manifest is missing, truncated or
    /// corrupt, or the folder holds something other than a log. Nothing is changed, and
    /// [`repair`](Self::repair) recovers the intact data.
    ///
    /// [`Error::is_other_format`] if a later release wrote the log, or an earlier one did and the
    /// Cargo feature `upgrade` is off.
    ///
    /// [`Error::is_invalid`] if an option is out of range.
    ///
    /// [`Error::is_io`] if I/O fails, the process cannot open 16 files, or there is no space for a
    /// new log (just over 4 MiB) or for crash recovery.
    pub fn open(&self, folder: impl AsRef<Path>) -> Result<Log, Error> {
        if let Fsync::Interval(interval) = self.fsync
            && !FSYNC_INTERVAL_RANGE.contains(&interval)
        {
            return Err(Error::invalid(format!(
                "fsync: an interval of {interval:?} is outside of 1 ms to 1 h"
            )));
        }
        Log::open_with(folder.as_ref(), self)
    }
}
