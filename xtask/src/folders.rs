//! Paths in the repository and the target folder.

use std::fs::{self, File, TryLockError};
use std::path::PathBuf;

use crate::outcome::{Ended, Failure};

/// The repository's root.
pub fn root() -> PathBuf {
    let here = PathBuf::from(env!("CARGO_MANIFEST_DIR"));
    here.parent().map_or_else(|| here.clone(), PathBuf::from)
}

/// Returns cargo's target folder, honouring `CARGO_TARGET_DIR`.
pub fn target_folder() -> PathBuf {
    let set = std::env::var_os("CARGO_TARGET_DIR");
    set.map_or_else(|| root().join("target"), |folder| root().join(folder))
}

/// Acquires a named file lock, shared by all processes that use the target folder. It is held until
/// the returned file is dropped.
pub fn lock(name: &str) -> Ended<File> {
    let folder = target_folder().join("locks");
    let file = fs::create_dir_all(&folder).and_then(|()| File::create(folder.join(name)));
    let locked = file.and_then(|file| file.lock().map(|()| file));
    locked.map_err(|error| Failure::other(format!("lock {}", folder.join(name).display()), error))
}

/// Returns a folder for a temporary cluster that no other process is using, and a lock that keeps it
/// so. Folders are reused, because each has its own jars.
pub fn unused_folder(name: &str) -> Ended<(PathBuf, File)> {
    let locks = target_folder().join("locks");
    let failed = |error| Failure::other(format!("lock a file in {}", locks.display()), error);
    fs::create_dir_all(&locks).map_err(failed)?;
    let mut candidate = name.to_owned();
    let mut number = 1;
    loop {
        let file = File::create(locks.join(&candidate)).map_err(failed)?;
        match file.try_lock() {
            Ok(()) => return Ok((target_folder().join("brokers").join(candidate), file)),
            Err(TryLockError::WouldBlock) => number += 1,
            Err(TryLockError::Error(error)) => return Err(failed(error)),
        }
        candidate = format!("{name}-{number}");
    }
}
