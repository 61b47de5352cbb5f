//! Tests with real files that are torn, deleted, from another log or from another release.
//! `src/tests/damage.rs` tests single corrupt bytes on an in-memory disk.
#![expect(clippy::unwrap_used, reason = "this is part of the tests")]

use std::fs;
use std::path::{Path, PathBuf};

use keylane_log::{Log, Options, Record};
use keylane_source::QueueId;

use crate::support::{assigned, commit, read_all};

pub(crate) fn copy(from: &Path, to: &Path) {
    for entry in fs::read_dir(from).unwrap() {
        let path = entry.unwrap().path();
        let to = to.join(path.file_name().unwrap());
        if path.is_dir() {
            fs::create_dir(&to).unwrap();
            copy(&path, &to);
        } else {
            fs::copy(&path, to).unwrap();
        }
    }
}

/// Returns the path and length of the active segment.
fn newest(folder: &Path) -> (PathBuf, u64) {
    let files = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    let newest = files.filter(|path| path.to_str().unwrap().contains("segment-")).max().unwrap();
    let length = fs::metadata(&newest).unwrap().len();
    (newest, length)
}

fn payloads(folder: &Path) -> Vec<String> {
    let log = Log::open(folder).unwrap();
    let messages = read_all(&mut log.source("t", "g").unwrap()).into_values().next().unwrap();
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
    messages.iter().map(|message| text(message.payload().unwrap())).collect()
}

/// A batch that was only partly written before a crash is dropped, and later appends survive.
#[test]
fn a_torn_batch_is_dropped_and_the_next_append_takes_its_place() {
    let folder = tempfile::tempdir().unwrap();
    let torn = tempfile::tempdir().unwrap();
    let log = Log::open(folder.path()).unwrap();
    log.create_topic("t", 1).unwrap();
    let producer = log.producer("t").unwrap();
    let send = |payload: &str| producer.send(&Record::new().with_payload(payload)).unwrap().1.get();
    send("A");
    send("B");
    let (_, before) = newest(folder.path());
    // Copy the files now, so that the sync mark in the copy does not cover C.
    copy(folder.path(), torn.path());
    send(&"C".repeat(100_000));
    let (path, after) = newest(folder.path());
    assert!(after - before > 100_000);
    let bytes = fs::read(&path).unwrap();
    drop((log, producer));
    let kept = usize::try_from(before + (after - before) * 2 / 5).unwrap();
    fs::write(torn.path().join(path.file_name().unwrap()), &bytes[..kept]).unwrap();

    assert_eq!(payloads(torn.path()), ["A", "B"]);
    let log = Log::open(torn.path()).unwrap();
    let producer = log.producer("t").unwrap();
    let sent = ["D", "E"]
        .map(|payload| producer.send(&Record::new().with_payload(payload)).unwrap().1.get());
    assert_eq!(sent, [2, 3]);
    // Simulate a kill by copying the files of the open log.
    let again = tempfile::tempdir().unwrap();
    copy(torn.path(), again.path());
    assert_eq!(payloads(again.path()), ["A", "B", "D", "E"]);
}

/// Truncating a record or commit that had already been synced is damage, not a torn tail.
#[test]
fn what_was_on_the_disk_and_is_torn_is_damage() {
    for is_commit in [false, true] {
        let folder = tempfile::tempdir().unwrap();
        let log = Log::open(folder.path()).unwrap();
        log.create_topic("t", 1).unwrap();
        let mut source = log.source("t", "g").unwrap();
        assigned(&mut source);
        let (_, before) = newest(folder.path());
        let long = "C".repeat(50_000);
        if is_commit {
            commit(&mut source, QueueId::new("t", 0), 5, &long).unwrap();
        } else {
            log.producer("t").unwrap().send(&Record::new().with_payload(&long)).unwrap();
        }
        let (path, after) = newest(folder.path());
        drop((source, log));
        let file = fs::File::options().write(true).open(path).unwrap();
        file.set_len(before + (after - before) * 2 / 5).unwrap();
        // Open twice, to check that a failed open does not modify the log so that the next
        // succeeds.
        for _ in 0..2 {
            let error = Log::open(folder.path()).unwrap_err();
            assert!(error.is_damaged(), "{error}");
            let text = error.to_string();
            assert!(text.contains("segment-00000001: it is damaged at position"), "{text}");
            assert!(text.contains(&folder.path().display().to_string()), "{text}");
        }
        let log = Options::new().repair(true).open(folder.path()).unwrap();
        assert_eq!(log.verify().unwrap(), 0);
    }
}

#[test]
fn another_logs_records_are_not_taken_for_this_ones() {
    let [one, other] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    for folder in [&one, &other] {
        let log = Log::open(folder.path()).unwrap();
        log.create_topic("t", 1).unwrap();
        log.producer("t").unwrap().send(&Record::new().with_payload("x")).unwrap();
    }
    let (path, _) = newest(other.path());
    fs::copy(&path, one.path().join("segment-00000002")).unwrap();
    let error = Log::open(one.path()).unwrap_err();
    let sentence = "segment-00000002: its head is damaged, or it is another file";
    assert!(error.is_damaged() && error.to_string().contains(sentence), "{error}");
}

#[cfg(unix)]
#[test]
fn files_that_are_deleted_under_the_log_stop_it() {
    use keylane_log::Health;
    use keylane_source::{Source, SourceStatus};

    let folder = tempfile::tempdir().unwrap();
    let log = Log::open(folder.path()).unwrap();
    log.create_topic("t", 1).unwrap();
    let producer = log.producer("t").unwrap();
    producer.send(&Record::new()).unwrap();
    let source = log.source("t", "g").unwrap();
    assert!(matches!(log.health(), Health::Working));
    fs::remove_dir_all(folder.path()).unwrap();
    let error = producer.send(&Record::new()).unwrap_err();
    assert!(error.is_damaged(), "{error}");
    assert!(producer.send(&Record::new()).unwrap_err().is_stopped());
    let Health::Stopped(error) = log.health() else { panic!("{:?}", log.health()) };
    assert!(error.to_string().contains("segment-00000001 was deleted under the log"), "{error}");
    let SourceStatus::Trouble(error) = source.status() else { panic!("{:?}", source.status()) };
    assert!(error.is_fatal(), "{error}");
}

/// Every file and its content.
pub(crate) fn files(folder: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    let mut files = Vec::new();
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        match path.is_dir() {
            true => files.extend(self::files(&path)),
            false => files.push((path.clone(), fs::read(&path).unwrap())),
        }
    }
    files.sort();
    files
}

pub(crate) fn sample(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/samples").join(name)
}

#[test]
fn a_log_of_a_later_format_is_refused_unchanged() {
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("manifest"), "keylane-log 3\nanything\n").unwrap();
    let before = files(folder.path());
    for options in [Options::new(), Options::new().repair(true)] {
        let error = options.open(&folder).unwrap_err();
        let sentence = "open it with that release";
        assert!(error.is_other_format() && error.to_string().contains(sentence), "{error}");
    }
    assert_eq!(files(folder.path()), before, "something was changed");
}

/// The sample was written by the first release of format 2. If this test fails, the format has
/// changed: give it a new number, and keep reading this one.
#[test]
fn a_log_of_this_format_is_read_by_every_later_release() {
    let folder = tempfile::tempdir().unwrap();
    copy(&sample("format-2"), folder.path());
    let log = Log::open(folder.path()).unwrap();
    assert_eq!(log.verify().unwrap(), 6);
    let groups = log.groups("t").unwrap();
    let committed: Vec<_> = groups[0].queues.iter().map(|q| q.committed.map(|w| w.get())).collect();
    assert_eq!((&*groups[0].group, committed), ("g", vec![Some(2), None]));
    for (queue, messages) in read_all(&mut log.source("t", "other").unwrap()) {
        let payloads: Vec<_> = messages.iter().map(|m| m.payload().unwrap().to_vec()).collect();
        let expected = [0, 2, 4].map(|n| (n + queue.index()).to_string().into_bytes());
        assert_eq!(payloads, expected);
    }
}
