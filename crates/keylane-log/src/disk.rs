//! The file system abstraction: the few calls that the log makes, each of which may fail.
//!
//! A [`Disk`] is a flat folder of files, and [`Folder`] is the real implementation. Tests use an
//! in-memory one (`disk/memory.rs`) that injects errors, runs out of space or file descriptors, and
//! loses unsynced data in a simulated power failure.

use std::fmt;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

#[cfg(test)]
pub(crate) mod memory;
mod owner;
mod permissions;

#[cfg(feature = "upgrade")]
pub(crate) use owner::create_subfolder;
pub(crate) use owner::open_or_create;
pub(crate) use permissions::{create_folder, exclude_others};

/// A folder of files.
pub(crate) trait Disk: Send + Sync + fmt::Debug {
    /// Lists the names of the folder's files and subfolders.
    fn list(&self) -> io::Result<Vec<String>>;
    /// Opens a file for reading, and for writing unless the disk is [`ReadOnly`].
    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>>;
    /// Creates a file, or truncates it if it exists.
    fn create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>>;
    /// Renames a file, replacing any existing file named `to`.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;
    fn remove(&self, name: &str) -> io::Result<()>;
    /// Syncs the directory, which makes earlier creations, renames and removals durable.
    fn sync_folder(&self) -> io::Result<()>;
}

/// An open file.
pub(crate) trait DiskFile: Send + Sync + fmt::Debug {
    fn length(&self) -> io::Result<u64>;
    /// Fills `bytes` from position `at`. Fails with `UnexpectedEof` if the file is too short.
    fn read_at(&self, bytes: &mut [u8], at: u64) -> io::Result<()>;
    /// Writes all of `bytes` at position `at`. After an error, any part of them may have been
    /// written.
    fn write_at(&self, bytes: &[u8], at: u64) -> io::Result<()>;
    /// Truncates the file to `length`.
    fn truncate(&self, length: u64) -> io::Result<()>;
    /// Syncs the file's content and length to disk.
    fn sync(&self) -> io::Result<()>;
    /// Whether the file still has a directory entry, which is false once it has been deleted.
    fn is_linked(&self) -> bool;
}

/// Opens a file if it exists.
pub(crate) fn open(disk: &dyn Disk, name: &str) -> io::Result<Option<Arc<dyn DiskFile>>> {
    if_found(disk.open(name))
}

/// Removes a file if it exists.
pub(crate) fn remove(disk: &dyn Disk, name: &str) -> io::Result<()> {
    if_found(disk.remove(name)).map(drop)
}

/// Turns "not found" into `None`.
pub(crate) fn if_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Creates, fills and syncs a temporary file. Removes it if that fails.
pub(crate) fn write_new(
    disk: &dyn Disk,
    name: &str,
    fill: impl FnOnce(&dyn DiskFile) -> io::Result<()>,
) -> io::Result<()> {
    let write = |file: Arc<dyn DiskFile>| fill(&*file).and_then(|()| file.sync());
    let written = disk.create(name).and_then(|file| write(file).map_err(named(name)));
    written.inspect_err(|_| drop(disk.remove(name)))
}

/// Syncs the ancestor directories of a new log, because they may have just been created too.
pub(crate) fn sync_ancestors(folder: &Path) -> io::Result<()> {
    use io::ErrorKind::{InvalidInput, PermissionDenied, ReadOnlyFilesystem, Unsupported};
    // Stop at these errors. They mean that this process cannot have created the ancestor folder, so
    // the folder needs no sync.
    let foreign = [InvalidInput, PermissionDenied, ReadOnlyFilesystem, Unsupported];
    for parent in fs::canonicalize(folder)?.ancestors().skip(1) {
        match Folder(parent.to_owned()).sync_folder() {
            Err(error) if foreign.contains(&error.kind()) => break,
            synced => synced?,
        }
    }
    Ok(())
}

/// Reads a whole file. Returns `None` if it does not exist.
pub(crate) fn read(disk: &dyn Disk, name: &str) -> io::Result<Option<Vec<u8>>> {
    let Some(file) = open(disk, name)? else { return Ok(None) };
    let length = usize::try_from(file.length()?).map_err(io::Error::other)?;
    let mut bytes = vec![0; length];
    file.read_at(&mut bytes, 0)?;
    Ok(Some(bytes))
}

/// Replaces a file atomically and durably, by writing a temporary file and renaming it.
pub(crate) fn replace(disk: &dyn Disk, name: &str, content: &[u8]) -> io::Result<()> {
    let new = format!("{name}.new");
    write_new(disk, &new, |file| file.write_at(content, 0))?;
    disk.rename(&new, name)?;
    disk.sync_folder()
}

/// Prefixes an error's message with the file name, and keeps its kind.
pub(crate) fn named(name: &str) -> impl FnOnce(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{name}: {error}"))
}

/// A folder of the file system. Its errors name the file.
#[derive(Debug)]
pub(crate) struct Folder(pub(crate) PathBuf);

impl Disk for Folder {
    fn list(&self) -> io::Result<Vec<String>> {
        let names = fs::read_dir(&self.0)?;
        names.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        Named::open(name, File::options().read(true).write(true).open(self.0.join(name)))
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        // The file is not wrapped in `Named`, because a new file is usually renamed while it is
        // open.
        Ok(Arc::new(open_or_create(&self.0, name, true).map_err(named(name))?))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let renamed = fs::rename(self.0.join(from), self.0.join(to));
        renamed.map_err(named(&format!("rename {from} to {to}")))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        fs::remove_file(self.0.join(name)).map_err(named(name))
    }

    fn sync_folder(&self) -> io::Result<()> {
        // Only Unix can open a directory to sync it.
        if cfg!(unix) { File::open(&self.0)?.sync_all() } else { Ok(()) }
    }
}

/// A read-only view of a folder, which needs no write permission.
#[derive(Debug)]
pub(crate) struct ReadOnly(pub(crate) PathBuf);

impl Disk for ReadOnly {
    fn list(&self) -> io::Result<Vec<String>> {
        Folder(self.0.clone()).list()
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        Named::open(name, File::open(self.0.join(name)))
    }

    fn create(&self, _: &str) -> io::Result<Arc<dyn DiskFile>> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }

    fn rename(&self, _: &str, _: &str) -> io::Result<()> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }

    fn remove(&self, _: &str) -> io::Result<()> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }

    fn sync_folder(&self) -> io::Result<()> {
        Ok(())
    }
}

/// An open file whose errors start with the name under which it was opened.
#[derive(Debug)]
struct Named(File, String);

impl Named {
    fn open(name: &str, file: io::Result<File>) -> io::Result<Arc<dyn DiskFile>> {
        Ok(Arc::new(Self(file.map_err(named(name))?, name.to_owned())))
    }
}

impl DiskFile for Named {
    fn length(&self) -> io::Result<u64> {
        self.0.length().map_err(named(&self.1))
    }

    fn read_at(&self, bytes: &mut [u8], at: u64) -> io::Result<()> {
        self.0.read_at(bytes, at).map_err(named(&self.1))
    }

    fn write_at(&self, bytes: &[u8], at: u64) -> io::Result<()> {
        self.0.write_at(bytes, at).map_err(named(&self.1))
    }

    fn truncate(&self, length: u64) -> io::Result<()> {
        self.0.truncate(length).map_err(named(&self.1))
    }

    fn sync(&self) -> io::Result<()> {
        self.0.sync().map_err(named(&self.1))
    }

    fn is_linked(&self) -> bool {
        self.0.is_linked()
    }
}

impl DiskFile for File {
    fn length(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    #[cfg(unix)]
    fn read_at(&self, bytes: &mut [u8], at: u64) -> io::Result<()> {
        std::os::unix::fs::FileExt::read_exact_at(self, bytes, at)
    }

    #[cfg(windows)]
    fn read_at(&self, mut bytes: &mut [u8], mut at: u64) -> io::Result<()> {
        while !bytes.is_empty() {
            match std::os::windows::fs::FileExt::seek_read(self, bytes, at)? {
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                read => (bytes, at) = (&mut bytes[read..], at + read as u64),
            }
        }
        Ok(())
    }

    #[cfg(unix)]
    fn write_at(&self, bytes: &[u8], at: u64) -> io::Result<()> {
        std::os::unix::fs::FileExt::write_all_at(self, bytes, at)
    }

    #[cfg(windows)]
    fn write_at(&self, mut bytes: &[u8], mut at: u64) -> io::Result<()> {
        while !bytes.is_empty() {
            match std::os::windows::fs::FileExt::seek_write(self, bytes, at)? {
                0 => return Err(io::ErrorKind::WriteZero.into()),
                written => (bytes, at) = (&bytes[written..], at + written as u64),
            }
        }
        Ok(())
    }

    fn truncate(&self, length: u64) -> io::Result<()> {
        self.set_len(length)
    }

    fn sync(&self) -> io::Result<()> {
        self.sync_data()
    }

    #[cfg(unix)]
    fn is_linked(&self) -> bool {
        // If reading the metadata fails, assume that the file exists. The next write surfaces the
        // error.
        self.metadata().map_or(true, |file| std::os::unix::fs::MetadataExt::nlink(&file) > 0)
    }

    #[cfg(not(unix))]
    fn is_linked(&self) -> bool {
        // The link count is not available on other systems, so assume that the file still exists.
        true
    }
}
