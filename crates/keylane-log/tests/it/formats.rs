//! Logs that earlier releases wrote with `tests/samples/write.rs`.
#![expect(clippy::unwrap_used, reason = "this is part of the tests")]

use std::fs;

use keylane_log::{Log, Options, Record, admin};
use keylane_source::QueueId;
use tempfile::TempDir;

use crate::damage::{copy, files, sample};
use crate::support::read_all;

fn copy_of(name: &str) -> TempDir {
    let folder = tempfile::tempdir().unwrap();
    copy(&sample(name), folder.path());
    folder
}

fn assert_whole(log: &Log, has_append_times: bool) {
    let mut lines = Vec::new();
    for topic in log.topics() {
        let bounds: Vec<_> = topic.queues.iter().map(|it| it.begin.get()..it.end.get()).collect();
        lines.push(format!("{} {bounds:?}", topic.name));
        for group in log.groups(&topic.name).unwrap() {
            let queues = group.queues.iter();
            let commits = queues.map(|it| it.committed.map(|at| (at.get(), &it.metadata)));
            lines.push(format!("{} {:?}", group.group, commits.collect::<Vec<_>>()));
        }
    }
    let expected = [
        "bare [0..2]",
        "idle [None]",
        "empty ü [0..0, 0..0]",
        "orders [4..12, 0..12, 12..12]",
        r#"audit [None, Some((7, "")), None]"#,
        r#"billing [Some((4, "note")), None, Some((12, ""))]"#,
    ];
    assert_eq!(lines, expected);
    let read = |topic| read_all(&mut log.source(topic, "new").unwrap()).into_values().flatten();
    assert_eq!(read("orders").count(), 20);
    for message in read("orders") {
        let n = 3 * message.offset().get() + u64::from(message.queue().index());
        let (key, payload) = (format!("key {n}"), format!("payload {n}"));
        assert_eq!(message.key(), Some(key.as_bytes()));
        assert_eq!(message.payload(), Some(payload.as_bytes()));
        assert_eq!(message.timestamp_ms(), Some(1000 + n.cast_signed()));
        let headers: Vec<_> = message.headers().iter().collect();
        assert_eq!(headers, [(&b"trace"[..], Some(key.as_bytes())), (&b"flag"[..], None)]);
    }
    let bare: Vec<_> = read("bare").collect();
    let found: Vec<_> = bare.iter().map(|it| (it.key(), it.payload())).collect();
    assert_eq!(found, [(None, None), (Some(&[][..]), Some(&[7; 2000][..]))]);
    assert_eq!(bare[0].timestamp_ms().is_some(), has_append_times);
    let sent = log.producer("orders").unwrap().send(&Record::new().to_queue(2)).unwrap();
    log.create_topic("new", 1).unwrap();
    assert_eq!((sent.1.get(), log.verify().unwrap()), (12, 23));
}

#[test]
fn format_2_opens_whole() {
    let folder = copy_of("history-2");
    assert!(admin::check(&folder).unwrap().is_clean());
    assert!(admin::upgrade(&folder).unwrap().is_clean());
    assert_whole(&Log::open(&folder).unwrap(), true);
}

#[test]
fn a_repaired_log_opens_with_its_hole_and_keeps_the_repairs_files() {
    let folder = copy_of("repaired-3");
    let kept = || {
        let is_kept = |name: &str| name.starts_with("quarantine-") || name.starts_with("repair-");
        let mut files = files(folder.path());
        files.retain(|(path, _)| is_kept(path.file_name().unwrap().to_str().unwrap()));
        files
    };
    let before = kept();
    assert!(admin::check(&folder).unwrap().is_clean());
    let log = Log::open(&folder).unwrap();
    assert!(log.recovery().is_none());
    assert_eq!(log.verify().unwrap(), 18);
    let read = read_all(&mut log.source("orders", "new").unwrap());
    let offsets = read[&QueueId::new("orders", 1)].iter().map(|it| it.offset().get());
    assert!(offsets.eq((0..4).chain(8..12)));
    assert!(before.len() == 2 && kept() == before);
}

#[test]
fn a_checkpoint_restores_topics_and_commits_without_any_segment() {
    let folder = copy_of("repaired-3");
    for name in ["segment-00000001", "segment-00000002", "index-00000001"] {
        fs::remove_file(folder.path().join(name)).unwrap();
    }
    let log = Options::new().repair(true).open(&folder).unwrap();
    let topics: Vec<_> = log.topics().into_iter().map(|topic| topic.name).collect();
    assert_eq!(topics, ["bare", "empty ü", "orders"]);
    let billing = log.groups("orders").unwrap().pop().unwrap();
    let commit = (billing.queues[0].committed.unwrap().get(), &*billing.queues[0].metadata);
    assert_eq!((&*billing.group, commit), ("billing", (4, "note")));
}

#[cfg(not(feature = "upgrade"))]
#[test]
fn format_1_is_refused_unchanged_and_the_error_names_the_remedies() {
    let folder = copy_of("history-1");
    for has_manifest in [true, false] {
        if !has_manifest {
            fs::remove_file(folder.path().join("manifest")).unwrap();
        }
        let before = files(folder.path());
        for repair in [false, true] {
            let error = Options::new().repair(repair).open(&folder).unwrap_err();
            let remedies = "feature `upgrade`, or run `keylane log upgrade FOLDER`";
            assert!(error.is_other_format() && error.to_string().contains(remedies), "{error}");
        }
        assert!(files(folder.path()) == before);
    }
}

#[cfg(feature = "upgrade")]
#[test]
fn format_1_is_upgraded_whole_and_its_files_are_kept() {
    let folder = copy_of("history-1");
    let content = |path: &str| files(&folder.path().join(path)).into_iter().map(|it| it.1);
    let before = content("store");
    let log = Log::open(&folder).unwrap();
    assert!(matches!(log.recovery().unwrap().findings[..], [admin::Finding::Upgraded { .. }]));
    assert_whole(&log, false);
    assert!(content("format-1/store").eq(before));
    drop(log);
    assert!(admin::upgrade(&folder).unwrap().is_clean());
    assert!(admin::check(&folder).unwrap().is_clean());
}

#[cfg(feature = "upgrade")]
#[test]
fn format_1_is_upgraded_from_the_second_copy_of_its_manifest() {
    let folder = copy_of("history-1");
    fs::remove_file(folder.path().join("manifest")).unwrap();
    assert_eq!(admin::upgrade(&folder).unwrap().totals.unwrap().records, 22);
    assert_whole(&Log::open(&folder).unwrap(), false);
}

#[cfg(feature = "upgrade")]
#[test]
fn damaged_format_1_is_upgraded_only_with_repair() {
    let folder = copy_of("history-1");
    let journal = folder.path().join("store/0.jnl");
    let bytes = fs::read(&journal).unwrap();
    let at = bytes.windows(100).position(|window| window == [7; 100]).unwrap();
    fs::write(&journal, &bytes[..at]).unwrap();
    let before = files(folder.path());
    assert!(Log::open(&folder).unwrap_err().is_damaged());
    assert!(files(folder.path()) == before);
    let log = Options::new().repair(true).open(&folder).unwrap();
    let report = log.recovery().unwrap().to_string();
    assert!(report.contains("bare/0: offsets 1 to below 2 cannot be read"), "{report}");
    assert!(report.contains("commits of topic \"orders\" are missing"), "{report}");
    assert_eq!(log.verify().unwrap(), 37);
}
