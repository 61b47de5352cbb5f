//! Keeps a log's data from other users, on Unix.
//!
//! A new log is accessible only to its owner. An operator can share it with a group, for example
//! for backups, so later files give the group the same access as the manifest does. A folder that
//! already exists keeps its mode: it may be a volume that belongs to root, which the log's owner
//! can use only through the permissions for others.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io;
#[cfg(unix)]
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;

/// Creates a private folder, unless it exists. Missing parents get the usual permissions.
pub(crate) fn create_folder(folder: &Path) -> io::Result<()> {
    if let Some(parent) = folder.parent() {
        fs::create_dir_all(parent)?;
    }
    private_folder().recursive(true).create(folder)
}

#[cfg(unix)]
pub(super) fn private_folder() -> DirBuilder {
    let mut builder = DirBuilder::new();
    builder.mode(0o700);
    builder
}

/// Returns options with the mode for a new file in this folder.
#[cfg(unix)]
pub(super) fn file_options(folder: &Path) -> OpenOptions {
    let manifest = fs::metadata(folder.join(crate::format::FILE));
    let group = manifest.map_or(0, |manifest| manifest.permissions().mode() & 0o060);
    let mut options = File::options();
    options.mode(0o600 | group);
    options
}

/// Removes the permissions for others from the log's files, which a copy or an earlier release may
/// have granted. A failure is only logged: just the owner can change a mode, and some file systems
/// have none.
#[cfg(unix)]
pub(crate) fn exclude_others(folder: &Path) {
    const OTHERS: u32 = 0o007;
    const NAMES: [&str; 6] = ["checkpoint", "format-1", "lock", "manifest", "mark", "reserve"];
    const PREFIXES: [&str; 4] = ["index-", "quarantine-", "repair-", "segment-"];
    let restrict = |entry: fs::DirEntry| {
        let name = entry.file_name().to_string_lossy().into_owned();
        if !NAMES.contains(&&*name) && !PREFIXES.iter().any(|prefix| name.starts_with(prefix)) {
            return Ok(());
        }
        let metadata = entry.metadata()?;
        let mode = metadata.permissions().mode();
        if metadata.is_symlink() || mode & OTHERS == 0 {
            return Ok(());
        }
        let private = fs::Permissions::from_mode(mode & !OTHERS);
        fs::set_permissions(entry.path(), private).map_err(super::named(&name))
    };
    let mut failure = None;
    for entry in fs::read_dir(folder).into_iter().flatten() {
        failure = entry.and_then(restrict).err().or(failure);
    }
    if let Some(error) = failure {
        ::log::warn!("other users can access the log in {folder:?}: {error}");
    }
}

#[cfg(not(unix))]
pub(super) fn private_folder() -> DirBuilder {
    DirBuilder::new()
}

#[cfg(not(unix))]
pub(super) fn file_options(_: &Path) -> OpenOptions {
    File::options()
}

#[cfg(not(unix))]
pub(crate) fn exclude_others(_: &Path) {}
