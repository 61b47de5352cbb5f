//! Polls the rules file, and distinguishes a complete version from one that is still being written.
//!
//! A shell command such as `render > rules.toml` truncates the file first and fills it later, or
//! never if the command fails. A truncated file must not remove any rule, such as a pause.

use std::path::{Path, PathBuf};

use super::file;

/// The number of identical consecutive reads before a version is applied, at four reads per second.
const READS_MIN: u32 = 2;
/// The number of identical consecutive reads before a version that removes a rule or limit is
/// applied. It is higher than `READS_MIN` because such a version may be only partly written.
const READS_MIN_FOR_REMOVAL: u32 = 13;

pub(super) struct Watched {
    path: PathBuf,
    latest: Version,
    /// Why the latest version could not be applied.
    pub(super) error: Option<String>,
}

struct Version {
    text: Result<String, String>,
    inode: Option<u64>,
    /// Whether this version is a new file, as after a rename, rather than an edit in place.
    is_replacement: bool,
    reads: u32,
    /// Whether this version was already applied or rejected.
    is_settled: bool,
}

#[cfg(unix)]
fn inode(path: &Path) -> Option<u64> {
    path.metadata().ok().map(|metadata| std::os::unix::fs::MetadataExt::ino(&metadata))
}

#[cfg(not(unix))]
fn inode(_: &Path) -> Option<u64> {
    None
}

/// Returns the error for a file that may have been emptied by accident.
pub(super) fn emptied(path: &Path) -> String {
    format!("{} is empty; to remove all rules and limits, write `rules = []` to it", path.display())
}

impl Watched {
    /// Starts watching. `text` is the content that is already applied.
    pub(super) fn new(path: PathBuf, text: String) -> Self {
        let latest = Version {
            text: Ok(text),
            inode: inode(&path),
            is_replacement: false,
            reads: 0,
            is_settled: true,
        };
        Self { path, latest, error: None }
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Reads the file. Returns a version that is stable and not [settled](Self::settle) yet.
    pub(super) fn poll(&mut self) -> Option<Result<String, String>> {
        // Read the inode before and after, so that a concurrent replacement cannot pair the old
        // text with the new inode.
        let before = inode(&self.path);
        let text = file::read(&self.path);
        let inode = inode(&self.path);
        if inode != before {
            return None;
        }
        if text != self.latest.text {
            let is_replacement = self.latest.inode.is_some() && inode != self.latest.inode;
            self.latest = Version { text, inode, is_replacement, reads: 0, is_settled: false };
        }
        let latest = &mut self.latest;
        latest.inode = inode;
        latest.reads = latest.reads.saturating_add(1);
        (!latest.is_settled && latest.reads >= READS_MIN).then(|| latest.text.clone())
    }

    /// Decides whether the latest version may remove rules or limits. Returns `None` if it is too
    /// early to tell.
    pub(super) fn may_remove_controls(&self) -> Option<Result<(), String>> {
        let Version { text, is_replacement, reads, .. } = &self.latest;
        let is_blank = text.as_ref().is_ok_and(|text| text.trim().is_empty());
        match (is_replacement, is_blank) {
            (true, false) => Some(Ok(())),
            _ if *reads < READS_MIN_FOR_REMOVAL => None,
            (false, true) => Some(Err(emptied(&self.path))),
            _ => Some(Ok(())),
        }
    }

    pub(super) fn settle(&mut self, error: Option<String>) {
        self.latest.is_settled = true;
        self.error = error;
    }
}
