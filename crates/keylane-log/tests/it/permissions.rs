//! Tests of who may access a log's folder and files.
#![cfg(unix)]
#![expect(clippy::unwrap_used, reason = "this is part of the tests")]

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use keylane_log::admin::{self, RepairMode};
use keylane_log::{Log, Record};

use crate::damage::{copy, sample};

const GROUP: u32 = 0o070;
const OTHERS: u32 = 0o007;

fn mode(path: &Path) -> u32 {
    fs::metadata(path).unwrap().permissions().mode() & 0o7777
}

fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
}

fn entries(folder: &Path) -> Vec<PathBuf> {
    let mut paths: Vec<_> = fs::read_dir(folder).unwrap().map(|one| one.unwrap().path()).collect();
    paths.sort();
    paths
}

/// Lists the folder's entries that have any of these permission bits.
fn entries_with(folder: &Path, bits: u32) -> Vec<PathBuf> {
    entries(folder).into_iter().filter(|path| mode(path) & bits != 0).collect()
}

fn write_one_record(folder: &Path) {
    let log = Log::open(folder).unwrap();
    log.ensure_topic("t", 1).unwrap();
    log.producer("t").unwrap().send(&Record::new().with_payload("secret")).unwrap();
}

#[test]
fn a_new_log_is_private_and_its_new_parents_are_not() {
    let root = tempfile::tempdir().unwrap();
    let folder = root.path().join("parent/log");
    write_one_record(&folder);
    assert_eq!(mode(&folder), 0o700);
    assert_eq!(entries_with(&folder, GROUP | OTHERS), Vec::<PathBuf>::new());
    fs::create_dir(root.path().join("usual")).unwrap();
    assert_eq!(mode(&root.path().join("parent")), mode(&root.path().join("usual")));
}

/// The folder may be a volume that belongs to root, and which the service can use only as it is.
#[test]
fn a_new_log_in_an_existing_folder_has_private_files_and_leaves_the_folder_alone() {
    let folder = tempfile::tempdir().unwrap();
    set_mode(folder.path(), 0o777);
    write_one_record(folder.path());
    assert_eq!(mode(folder.path()), 0o777);
    assert_eq!(entries_with(folder.path(), GROUP | OTHERS), Vec::<PathBuf>::new());
}

#[test]
fn opening_a_readable_log_excludes_others_from_its_own_files_only() {
    let root = tempfile::tempdir().unwrap();
    let folder = root.path().join("log");
    fs::create_dir(&folder).unwrap();
    copy(&sample("repaired-3"), &folder);
    let foreign = [folder.join("index.html"), folder.join("repair-notes")];
    fs::write(&foreign[0], "").unwrap();
    fs::write(root.path().join("notes"), "").unwrap();
    symlink(root.path().join("notes"), &foreign[1]).unwrap();
    for path in entries(&folder) {
        set_mode(&path, 0o644);
    }
    fs::create_dir(folder.join("format-1")).unwrap();
    set_mode(&folder.join("format-1"), 0o755);
    admin::check(&folder).unwrap();
    assert_eq!(entries_with(&folder, OTHERS), entries(&folder));

    assert_eq!(Log::open(&folder).unwrap().verify().unwrap(), 18);
    assert_eq!(entries_with(&folder, OTHERS), foreign);
    assert_eq!(mode(&folder.join("segment-00000001")), 0o640);
}

/// A backup job reads the log through its group, and must be able to read later files too.
#[test]
fn a_repair_creates_files_that_the_group_can_read_only_if_it_can_read_the_log() {
    for granted in [0o600, 0o640] {
        let folder = tempfile::tempdir().unwrap();
        write_one_record(folder.path());
        let segment = folder.path().join("segment-00000001");
        fs::write(&segment, [&fs::read(&segment).unwrap()[..], b"not a frame"].concat()).unwrap();
        // A new file's mode shows what the umask permits.
        let probe = folder.path().join("probe");
        fs::write(&probe, "").unwrap();
        let permitted = mode(&probe);
        let before = entries(folder.path());
        for path in &before {
            set_mode(path, granted & permitted);
        }
        admin::repair(&folder, RepairMode::Apply).unwrap();
        write_one_record(folder.path());
        assert!(entries(folder.path()).len() > before.len());
        for path in entries(folder.path()) {
            assert_eq!(mode(&path), granted & permitted, "{path:?}");
        }
    }
}

#[cfg(feature = "upgrade")]
#[test]
fn a_migrated_log_and_its_backup_are_private() {
    let folder = tempfile::tempdir().unwrap();
    copy(&sample("history-1"), folder.path());
    admin::upgrade(&folder).unwrap();
    assert_eq!(mode(&folder.path().join("format-1")), 0o700);
    let mut readable = entries_with(folder.path(), GROUP | OTHERS);
    // The old release's lock file is empty, and stays in place.
    readable.retain(|path| !path.ends_with("lock"));
    assert_eq!(readable, Vec::<PathBuf>::new());
}
