//! Gives the files that root creates in a log's folder to the user who owns the log. A service can
//! then still open its log after an operator has repaired or upgraded the log as root.

use std::fs::File;
use std::io;
use std::path::Path;

use super::permissions;

/// Opens a file for reading and writing. A new one belongs to the log's owner.
pub(crate) fn open_or_create(folder: &Path, name: &str, truncate: bool) -> io::Result<File> {
    let (path, mut options) = (folder.join(name), permissions::file_options(folder));
    options.read(true).write(true);
    // Change the owner only of a newly created file: an existing name may be a link to another
    // file.
    match options.clone().create_new(true).open(&path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            options.create(true).truncate(truncate).open(&path)
        }
        created => created.inspect(|file| chown_to_owner(file, folder)),
    }
}

/// Creates a private subfolder that belongs to the log's owner, unless it exists.
#[cfg(feature = "upgrade")]
pub(crate) fn create_subfolder(folder: &Path, name: &str) -> io::Result<()> {
    let path = folder.join(name);
    match permissions::private_folder().create(&path) {
        Err(_) if path.is_dir() => return Ok(()),
        created => created.map_err(super::named(name))?,
    }
    #[cfg(unix)]
    if let Some((user, group)) = std::fs::metadata(&path).ok().and_then(|new| owner(&new, folder)) {
        drop(std::os::unix::fs::lchown(&path, Some(user), Some(group)));
    }
    Ok(())
}

/// Gives a file that root created to the log's owner. Errors are ignored: root in a container may
/// lack the capability, and can still use the log if the owner is unchanged.
#[cfg(unix)]
fn chown_to_owner(file: &File, folder: &Path) {
    if let Some((user, group)) = file.metadata().ok().and_then(|new| owner(&new, folder)) {
        drop(std::os::unix::fs::fchown(file, Some(user), Some(group)));
    }
}

#[cfg(not(unix))]
fn chown_to_owner(_: &File, _: &Path) {}

/// The user and group that should own a new entry, if root created it in another user's log.
///
/// A mounted volume often belongs to root. In that case the owner is taken from the log's files.
#[cfg(unix)]
fn owner(new: &std::fs::Metadata, folder: &Path) -> Option<(u32, u32)> {
    use std::os::unix::fs::MetadataExt;
    if new.uid() != 0 {
        return None;
    }
    let candidates = [".", crate::format::FILE, "mark", "checkpoint", crate::lock::FILE];
    let existing = candidates.iter().filter_map(|name| std::fs::metadata(folder.join(name)).ok());
    existing.map(|entry| (entry.uid(), entry.gid())).find(|(user, _)| *user != 0)
}
