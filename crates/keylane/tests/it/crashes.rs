//! Crash isolation. Here a scripted broker holds the marks that crashed owners have left.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use keylane::source::Committed;
use keylane::{Action, CrashIsolation, Event, Exhausted, Mode, ProblemKind};
use keylane_testkit::script::Script;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::support::*;

mod on_log;
mod processes;
mod slow_commits;

fn on() -> CrashIsolation {
    CrashIsolation::default()
}

/// Creates one queue with 100 messages of 10 keys, whose last owner has left this crash mark.
fn inheriting(mode: Mode, mark: &str) -> Rig {
    let rig = Rig::in_mode(mode, Script::new(), 0);
    rig.script.keep_metadata(4_096);
    rig.produce_all(q(0), (0..100).map(|n| (n % 10).to_string()));
    let metadata = mark.to_owned();
    rig.script.assign_with(q(0), Committed::At { watermark: watermark(0), metadata });
    rig
}

/// The mark of an owner that has crashed in the trial of offset 13, which has this key.
fn crashed_in_trial(key: &str) -> String {
    let fingerprint = xxh3_64_with_seed(b"payload", xxh3_64(key.as_bytes())) & 0xFFFF_FFFF;
    format!(";crash=o,1,4,0,100,100,0,13T{fingerprint:08x}")
}

fn stored(script: &Script) -> String {
    script.look(|state| state.stored(q(0))).unwrap().metadata
}

/// Returns the stored metadata, or the crash mark that is encoded in its zero-length runs.
fn metadata(script: &Script) -> String {
    mark_in(stored(script))
}

fn mark_in(stored: String) -> String {
    let Some(sealed) = stored.strip_prefix("keylane1:") else { return stored };
    let bytes = URL_SAFE_NO_PAD.decode(sealed).unwrap();
    let numbers: Vec<_> = bytes[4..].split_inclusive(|byte| *byte < 0x80).skip(1).collect();
    let empty = numbers.chunks(2).filter(|run| run[1] == [0] && run[0] != [0]);
    empty.flat_map(|run| run[0]).map(|byte| char::from(byte & 0x7F)).collect()
}

#[test]
fn a_revoke_while_the_opening_mark_is_being_committed_leaves_no_mark() {
    let rig = inheriting(Mode::KeySharded, "");
    rig.script.hold_commits();
    let consumer = Kind::Each.start(&rig, rig.builder().isolate_crashes(on()), |_| Step::Done);
    rig.script.wait_for("the opening mark", |state| !state.unanswered().is_empty());
    rig.script.begin_revoke(q(0));
    rig.events.wait_for("the revoke", |event| matches!(event, Event::Revoking { .. }));
    rig.script.let_commits_go();
    rig.script.wait_for("the release", |state| state.is_released(q(0)));
    assert_eq!(stored(&rig.script), "");
    consumer.stop(PATIENCE).unwrap();
}

#[test]
fn the_mark_is_stored_before_the_first_call_and_a_stop_or_a_rebalance_removes_it() {
    let (rig, marks) = (inheriting(Mode::KeySharded, ""), Log::default());
    let (script, seen) = (rig.script.clone(), marks.clone());
    script.delay_commits(5);
    let consumer = Kind::Each.start(&rig, rig.builder().isolate_crashes(on()), move |_| {
        seen.push(metadata(&script));
        Step::Done
    });
    rig.wait_for_commit(q(0), 100);
    assert!(marks.all().iter().all(|mark| mark.contains(";crash=o,")), "{:?}", marks.all());
    rig.script.begin_revoke(q(0));
    rig.events.wait_for("the revoke", |event| matches!(event, Event::Revoked { .. }));
    assert_eq!(metadata(&rig.script), "");

    rig.script.assign(q(0));
    rig.commit_round(q(0), "more");
    assert!(metadata(&rig.script).contains(";crash=o,"));
    rig.stop(&consumer);
    assert_eq!(metadata(&rig.script), "");
    assert_eq!(rig.events.count(|event| matches!(event, Event::CrashDetected { .. })), 0);
}

#[test]
fn after_one_crash_no_call_is_recorded() {
    let rig = inheriting(Mode::KeySharded, ";crash=o,1,0,0,0,0,0");
    rig.produce_all(q(0), (0..5_000).map(|n| (n % 10).to_string()));
    let (script, marks) = (rig.script.clone(), Log::default());
    let seen = marks.clone();
    let consumer = Kind::Each.start(&rig, rig.builder().isolate_crashes(on()), move |it| {
        seen.push((it.offset, metadata(&script)));
        Step::Done
    });
    rig.wait_for_commit(q(0), 5_100);
    assert_eq!(problems(&consumer), [""; 0]);
    rig.stop(&consumer);
    rig.events.wait_for("the crash", |it| matches!(it, Event::CrashDetected { crashes: 1, .. }));
    for (offset, mark) in marks.all() {
        let fields: Vec<_> = mark.split_once(";crash=").unwrap().1.split(',').collect();
        assert!(fields.len() == 7 && offset < fields[4].parse().unwrap(), "{offset}: {mark}");
    }
}

#[test]
fn after_two_crashes_each_call_is_in_the_stored_mark_and_full_speed_returns() {
    let modes = [(Kind::Each, Mode::Concurrent), (Kind::Each, Mode::QueueLocked)];
    for (kind, mode) in Kind::ALL.map(|kind| (kind, Mode::KeySharded)).into_iter().chain(modes) {
        let (rig, calls) = (inheriting(mode, ";crash=o,1,1,0,60,0,0"), Log::default());
        let (script, seen) = (rig.script.clone(), calls.clone());
        let builder = rig.mode_builder().failure(no_retry().backoff(MS, MS)).isolate_crashes(on());
        let consumer = kind.start(&rig, builder, move |it| {
            let mark = metadata(&script);
            let entries = mark.split_once(";crash=").unwrap().1.split(',').skip(7);
            let distances = entries.map(|entry| entry[..entry.len() - 1].parse::<u64>().unwrap());
            let mut offsets = distances.scan(0, |sum, it| Some(*sum + it).inspect(|it| *sum = *it));
            seen.push((it.offset, offsets.any(|offset| offset == it.offset)));
            if it.offset % 25 == 0 && it.attempt == 1 { Step::Fail } else { Step::Done }
        });
        rig.wait_for_commit(q(0), 100);
        eventually("the end of isolation", || consumer.metrics().crashes.isolated_queues == 0);
        assert_eq!(problems(&consumer), [""; 0]);
        rig.stop(&consumer);
        for (offset, is_recorded) in calls.all() {
            assert_eq!(is_recorded, offset < 60, "{kind:?}, {mode:?}: {offset}");
        }
    }
}

#[test]
fn without_a_sink_a_blamed_message_holds_its_key_across_restarts_until_an_operator_acts() {
    let mut rig = inheriting(Mode::KeySharded, &crashed_in_trial("3"));
    for is_last in [false, true] {
        let consumer = rig.builder().isolate_crashes(on()).start(rig.done()).unwrap();
        rig.wait_for_commit(q(0), 13);
        eventually("the metric", || consumer.metrics().crashes.blamed == 1);
        eventually("the other keys", || consumer.metrics().queues[0].unfinished == Some(9));
        let what = "it/0: offset 13, key \"3\": crashed the process, and blocks its key";
        let problems = consumer.health().problems;
        let is_it = |it: &keylane::status::Problem| {
            it.kind == ProblemKind::CrashIsolation && it.what == what
        };
        assert!(problems.iter().any(is_it), "{problems:?}");
        assert_eq!(rig.attempts(q(0), 13), 0);
        if is_last {
            consumer.unblock(q(0), offset(13), Action::Retry).unwrap();
            rig.wait_for_commit(q(0), 100);
            assert_eq!(rig.attempts(q(0), 13), 1);
        }
        consumer.stop(PATIENCE).unwrap();
        rig = rig.again();
        rig.script.assign(q(0));
    }
}

#[test]
fn skip_and_stop_apply_to_a_blamed_message() {
    let start = |exhausted| {
        let rig = inheriting(Mode::KeySharded, &crashed_in_trial("3"));
        let builder = rig.builder().failure(no_retry().then(exhausted)).isolate_crashes(on());
        (builder.start(rig.done()).unwrap(), rig)
    };
    let (consumer, rig) = start(Exhausted::Skip);
    rig.wait_for_commit(q(0), 100);
    consumer.stop(PATIENCE).unwrap();
    let skipped = rig.events.wait_for("the skip", |event| matches!(event, Event::Skipped { .. }));
    assert!(skipped.to_string().ends_with("crashed the process twice while running alone"));
    assert_eq!(rig.attempts(q(0), 13), 0);

    let (consumer, rig) = start(Exhausted::Stop);
    rig.events.wait_for("the stop", |event| matches!(event, Event::Stopped { .. }));
    let error = consumer.stop(PATIENCE).unwrap_err().to_string();
    assert!(error.contains("offset 13") && error.contains("crashed the process"), "{error}");
}

#[test]
fn a_suspect_waits_for_the_calls_of_the_other_consumers_of_the_process() {
    let (other, latch) = (inheriting(Mode::KeySharded, ""), Latch::new());
    let listener = other.passing(&latch, |message| message.offset().get() == 0);
    let busy = other.builder().isolate_crashes(on()).start(listener).unwrap();
    latch.wait_for_arrivals(1);
    let rig = inheriting(Mode::KeySharded, ";crash=o,1,2,0,100,100,0,3r");
    let consumer = rig.builder().isolate_crashes(on()).start(rig.done()).unwrap();
    eventually("the suspect", || consumer.metrics().admitted == 100);
    let polls = rig.script.look(|state| state.polls());
    rig.script.wait_for("enough steps to run it", |state| state.polls() > polls + 30);
    assert_eq!((rig.attempts(q(0), 3), consumer.metrics().crashes.suspects), (0, 1));
    latch.open();
    for (rig, consumer) in [(rig, consumer), (other, busy)] {
        rig.wait_for_commit(q(0), 100);
        rig.stop(&consumer);
    }
}

#[test]
fn the_mark_follows_the_age_of_a_long_call_that_runs_alone() {
    let (rig, latch) = (inheriting(Mode::KeySharded, ";crash=o,1,2,0,100,100,0,3r"), Latch::new());
    let listener = rig.passing(&latch, |message| message.offset().get() == 3);
    let consumer = rig.builder().isolate_crashes(on()).start(listener).unwrap();
    latch.wait_for_arrivals(1);
    let delay_ms = || metadata(&rig.script).split(',').nth(6).unwrap().parse::<u32>().unwrap();
    let at_start = delay_ms();
    eventually("a later delay", || delay_ms() > at_start);
    latch.open();
    rig.wait_for_commit(q(0), 100);
    rig.stop(&consumer);
}

#[test]
fn another_message_at_the_blamed_offset_is_delivered() {
    let rig = inheriting(Mode::KeySharded, &crashed_in_trial("of a deleted topic"));
    let consumer = rig.builder().isolate_crashes(on()).start(rig.done()).unwrap();
    rig.wait_for_commit(q(0), 100);
    rig.stop(&consumer);
    assert_eq!(rig.attempts(q(0), 13), 1);
}

#[test]
fn a_mark_inside_other_metadata_is_read_with_the_option_and_skipped_without_it() {
    // Watermark 90, offsets 91 to 99 finished, and ";crash=o,1,0,0,0,0,0".
    let metadata = "keylane1:1pxCOloBCbvj8mEA8-i9bwCssawwAKywrDAArLCsMAAAAA";
    for is_on in [false, true] {
        let rig = Rig::in_mode(Mode::KeySharded, Script::new(), 0);
        rig.script.keep_metadata(4_096);
        rig.produce_all(q(0), (0..100).map(|n| (n % 10).to_string()));
        let committed = Committed::At { watermark: watermark(90), metadata: metadata.to_owned() };
        rig.script.assign_with(q(0), committed);
        let builder = if is_on { rig.builder().isolate_crashes(on()) } else { rig.builder() };
        let consumer = builder.start(rig.done()).unwrap();
        rig.wait_for_commit(q(0), 100);
        consumer.stop(PATIENCE).unwrap();
        assert_eq!(rig.offsets(q(0)), [90]);
        let crashes = rig.events.count(|event| matches!(event, Event::CrashDetected { .. }));
        assert_eq!(crashes, usize::from(is_on));
    }
}

#[test]
#[ignore = "long: cargo xtask ci --only scenarios"]
fn a_suspect_has_its_trial_although_the_only_other_messages_keep_failing() {
    // The message crashed while running alone, in a process in which another one had succeeded.
    let rig = inheriting(Mode::KeySharded, &crashed_in_trial("3").replace("13T", "3L"));
    let (script, marks, started) = (rig.script.clone(), Log::default(), now());
    let seen = marks.clone();
    let builder = rig.builder().failure(no_retry().backoff(50 * MS, 50 * MS));
    let consumer = Kind::Each.start(&rig, builder.isolate_crashes(on()), move |it| {
        if it.offset != 3 {
            return Step::Fail;
        }
        seen.push(metadata(&script));
        Step::Done
    });
    eventually("most of its wait for a success", || now() > started + 19 * SECOND);
    eventually("its call", || !marks.all().is_empty());
    rig.stop_early(&consumer);
    let mark = &marks.all()[0];
    assert!(mark.contains('T'), "a crash would not be attributed: {mark}");
}

#[test]
fn failing_commits_do_not_keep_a_queue_from_starting() {
    let rig = inheriting(Mode::KeySharded, "");
    rig.script.fail_commits(10_000, &keylane::source::SourceError::retryable("denied"));
    let consumer = rig.builder().isolate_crashes(on()).start(rig.done()).unwrap();
    eventually("the messages", || consumer.metrics().succeeded == 100);
    consumer.stop(10 * MS).unwrap_err();
}

#[test]
fn a_source_without_metadata_uses_a_directory_of_its_own_or_runs_without_isolation() {
    let folder = tempfile::tempdir().unwrap();
    let marks = || {
        let files = std::fs::read_dir(folder.path()).unwrap().map(|file| file.unwrap().path());
        files.filter(|file| file.extension().is_some_and(|it| it == "mark")).count()
    };
    let start = |settings| {
        let rig = Rig::with_queues(1);
        rig.script.keep_metadata(0);
        rig.builder().isolate_crashes(settings).start(rig.done()).map(|consumer| (consumer, rig))
    };
    for (settings, expected) in [(on(), 0), (on().directory(folder.path()), 1)] {
        let (consumer, rig) = start(settings.clone()).unwrap();
        rig.commit_round(q(0), "key");
        assert_eq!((marks(), problems(&consumer).len()), (expected, 0));
        let error = start(settings.clone()).err().map(|error| error.to_string());
        assert_eq!(usize::from(error.is_some_and(|it| it.contains("in use"))), expected);
        rig.stop(&consumer);
        assert_eq!(marks(), 0);
        drop(start(settings).unwrap());
    }
}
