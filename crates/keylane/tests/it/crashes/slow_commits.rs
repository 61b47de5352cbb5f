//! Crash isolation with commits so slow that the pause ends before each suspect has been tried.

use std::process::Stdio;

use keylane_harness::process::test_command;
use keylane_testkit::script::Call;

use super::*;

const IS_CHILD: &str = "KEYLANE_CRASH_CHILD";

/// The offsets that a crash would accuse, according to this mark.
fn accused_by_a_crash(mark: &str) -> Vec<u64> {
    let mut offset = 0;
    let mut accused = Vec::new();
    for entry in mark.split(',').skip(7) {
        let (distance, stage) = entry.split_at(entry.find(char::is_alphabetic).unwrap());
        offset += distance.parse::<u64>().unwrap();
        if stage.starts_with(['l', 'L']) {
            accused.push(offset);
        }
    }
    accused
}

#[test]
#[ignore = "long: cargo xtask ci --only scenarios"]
fn a_crash_after_the_pause_still_narrows_down_the_suspects() {
    // Run in a child process: the pause is process-wide, so this would use up that of other tests.
    if std::env::var_os(IS_CHILD).is_none() {
        let mut child = test_command(std::thread::current().name().unwrap()).unwrap();
        let output = child
            .stdout(Stdio::piped())
            .stderr(Stdio::inherit())
            .env(IS_CHILD, "1")
            .output()
            .unwrap();
        let printed = String::from_utf8_lossy(&output.stdout);
        return assert!(printed.contains("ok. 1 passed"), "{printed}");
    }
    let suspects = format!(";crash=o,1,2,0,100,100,0,0r{}", ",1r".repeat(9));
    let rig = inheriting(Mode::KeySharded, &suspects);
    let calls = Log::default();
    let (script, seen) = (rig.script.clone(), calls.clone());
    let consumer = Kind::Each.start(&rig, rig.builder().isolate_crashes(on()), move |it| {
        if it.offset < 10 {
            if seen.all().is_empty() {
                script.hold_commits();
            }
            seen.push((it.offset, accused_by_a_crash(&metadata(&script))));
        }
        Step::Done
    });
    eventually("the first suspect", || !calls.all().is_empty());
    let paused_at = now();
    eventually("the end of the pause", || now() > paused_at + 13 * SECOND);
    rig.script.let_commits_go();
    rig.wait_for_commit(q(0), 100);
    rig.stop(&consumer);

    let calls = calls.all();
    assert_eq!(calls.len(), 10);
    for (offset, accused) in &calls {
        assert!(accused.contains(offset), "a crash would not count against {offset}: {calls:?}");
    }
    let mut counts = rig.script.history().into_iter().filter_map(|call| match call {
        Call::Commit(commit) => Some(accused_by_a_crash(&mark_in(commit.metadata)).len()),
        _ => None,
    });
    // Only the first group is exact: later ones may also run beside calls that are slow.
    assert_eq!(counts.find(|count| *count > 2), Some(4));
}
