//! An operator's actions, consuming to the end, and batches of distinct keys.

use std::collections::HashSet;

use keylane::source::SourceError;
use keylane::status::{HoldingState, WaitReason};
use keylane::{
    Action, BatchOutcome, Consumer, ControlError, Event, Mode, OutOfRange, Outcome, SeekTo, listen,
};
use keylane_testkit::script::Script;

use crate::support::*;

fn all_kinds(mut scenario: impl FnMut(Kind, Rig)) {
    for mode in [Mode::KeySharded, Mode::QueueLocked] {
        Kind::ALL.into_iter().for_each(|kind| scenario(kind, Rig::in_mode(mode, Script::new(), 2)));
    }
}

#[derive(Debug)]
struct Caused(&'static str, Option<Box<Self>>);

impl std::fmt::Display for Caused {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.0)
    }
}

impl std::error::Error for Caused {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        self.1.as_deref().map(|cause| cause as _)
    }
}

#[test]
fn blocked_keys_are_paged_with_routing_key_and_causes() {
    let rig = Rig::with_queues(1);
    rig.produce_all(q(0), ["row"; 75]);
    let route =
        |it: &keylane::Message| Ok(Some(format!("客户\x1b{}", it.offset().get() % 25).into()));
    let listener =
        listen::each(|_, _| Err(Caused("post", Some(Caused("refused", None).into())).into()));
    let consumer = rig.builder().failure(no_retry()).route_by(route).start(listener).unwrap();
    eventually("all wait", || (consumer.metrics().parked, consumer.metrics().failed) == (50, 25));
    let mut all = consumer.blocked_keys(None, 20);
    all.extend(consumer.blocked_keys(Some((all[19].queue, all[19].offset)), 20));
    assert!(all.iter().map(|key| key.offset.get()).eq(0..25));
    let key = &all[7];
    assert_eq!((key.waiting, key.attempts, key.state), (2, 1, HoldingState::BackingOff));
    assert_eq!(
        (&*key.key.to_string(), key.error.as_deref()),
        ("\"客户\\x1b7\"", Some("post: refused"))
    );
    consumer.stop(PATIENCE).unwrap();
}

#[test]
fn a_blocked_key_names_its_wait_and_its_messages_timestamp() {
    const HOUR: std::time::Duration = std::time::Duration::from_secs(3_600);
    let rig = Rig::with_queues(1);
    for key in ["failed", "postponed", "paused"] {
        rig.script.produce_with(q(0), |message| message.with_key(key).with_timestamp_ms(77));
    }
    let pause = |key| keylane::Rule::new(keylane::Subject::key(key), keylane::Effect::Pause);
    let listener = listen::each(|message, _| match message.offset().get() {
        0 => Ok(Outcome::Retry),
        _ => Ok(Outcome::TryLater(HOUR)),
    });
    let builder = rig.builder().failure(no_retry()).rules(vec![pause("paused")]);
    let consumer = builder.start(listener).unwrap();
    let reasons = || {
        let keys = consumer.blocked_keys(None, 9);
        keys.iter().filter_map(|key| key.waits_for).collect::<Vec<_>>()
    };
    let expected = [WaitReason::Backoff, WaitReason::RequestedDelay, WaitReason::Rule];
    eventually("all wait", || reasons() == expected);
    let keys = consumer.blocked_keys(None, 9);
    assert!(keys[1].wait_left.is_some_and(|left| HOUR / 2 < left && left <= HOUR), "{keys:?}");
    eventually("the postponed key has an age", || !consumer.blocked_keys(None, 9)[1].age.is_zero());
    assert_eq!((keys[2].wait_left, keys[2].timestamp_ms), (None, Some(77)));

    consumer.set_rules(vec![pause("failed"), pause("paused")]).unwrap();
    eventually("the pause outlasts the backoff", || reasons().first() == Some(&WaitReason::Rule));
    consumer.stop(PATIENCE).unwrap();
}

#[test]
fn long_keys_and_errors_are_capped() {
    let rig = Rig::with_queues(1);
    rig.produce(q(0), "é".repeat(100_000));
    let listener = listen::each(|_, context| match context.attempt() {
        1 => Err("€".repeat(100_000).into()),
        _ => Ok(Outcome::Stop("€".repeat(100_000))),
    });
    let error = rig.builder().start(listener).unwrap().wait().unwrap_err().to_string();
    assert!(error.len() < 4_000, "{}", error.len());
    let failed = rig.events.wait_for("the failure", |event| matches!(event, Event::Failed { .. }));
    let text = failed.to_string();
    assert!(text.len() < 4_000 && text.contains("é\"… (200000 bytes)"), "{}", text.len());
}

#[test]
fn a_blocked_message_or_its_whole_key_is_given_up() {
    all_kinds(|kind, rig| {
        let letters = Letters::default();
        rig.produce_all(q(0), ["K"; 5]);
        let builder =
            rig.mode_builder().batch_max(1).failure(no_retry()).dead_letters(letters.clone());
        let consumer =
            kind.start(&rig, builder, |it| if it.offset < 5 { Step::Fail } else { Step::Done });
        eventually("all wait", || {
            consumer.blocked_keys(None, 9).iter().any(|key| key.waiting == 4)
        });
        assert_eq!(consumer.unblock(q(0), offset(1), Action::Skip), Err(ControlError::NotBlocked));
        let act = |at, action| {
            eventually("it is blocked", || consumer.unblock(q(0), offset(at), action).is_ok())
        };
        act(0, Action::Retry);
        eventually("the retry", || rig.attempts(q(0), 0) >= 2);
        act(0, Action::Skip);
        assert_eq!(consumer.unblock(q(0), offset(0), Action::Skip), Err(ControlError::NotBlocked));
        act(1, Action::DeadLetter);
        act(2, Action::DeadLetterAll);
        rig.commit_round(q(0), "K");
        assert_eq!((letters.stored.all(), consumer.metrics().skipped), (vec![1, 2, 3, 4], 1));
        assert_eq!((rig.attempts(q(0), 3), rig.attempts(q(0), 5)), (0, 1), "{kind:?}");
        assert_eq!(rig.events.count(|event| matches!(event, Event::Unblocked { .. })), 4);
        consumer.stop(PATIENCE).unwrap();
        assert_eq!(consumer.pause_queue(q(0)), Err(ControlError::Stopping));
    });
}

#[test]
fn a_paused_queue_commits_its_call_and_stays_paused_across_a_rebalance() {
    all_kinds(|kind, rig| {
        let latch = Latch::new();
        rig.produce_all(q(0), ["K"; 3]);
        let (release, builder) =
            (latch.clone(), rig.mode_builder().batch_max(1).revoke_timeout(PATIENCE));
        let consumer = kind
            .start(&rig, builder, move |_| if release.is_open() { Step::Done } else { Step::Wait });
        rig.calls.wait_for_len(1);
        assert_eq!(consumer.unblock(q(0), offset(0), Action::Skip), Err(ControlError::Running));
        assert_eq!(consumer.pause_queue(q(9)), Err(ControlError::NotAssigned));
        consumer.pause_queue(q(0)).unwrap();
        latch.open();
        rig.wait_for_commit(q(0), 1);
        rig.script.begin_revoke(q(0));
        rig.script.wait_for("the release", |state| state.is_released(q(0)));
        rig.script.assign(q(0));
        eventually("the refetch", || consumer.metrics().backlog == 2);
        rig.commit_round(q(1), "other");
        assert_eq!(rig.offsets(q(0)), [0], "{kind:?}");
        consumer.resume_queue(q(0)).unwrap();
        rig.wait_for_commit(q(0), 3);
        assert_eq!(rig.offsets(q(0)), [0, 1, 2]);
        consumer.stop(PATIENCE).unwrap();
    });
}

#[test]
fn a_pause_redelivers_no_finished_message_even_if_commit_metadata_is_truncated() {
    let rig = Rig::with_queues(1);
    rig.script.keep_metadata(8);
    rig.produce_all(q(0), ["stuck", "a", "b"]);
    let consumer = Kind::Each.start(&rig, rig.builder().failure(no_retry()), |it| {
        if it.offset == 0 { Step::Fail } else { Step::Done }
    });
    eventually("all ran", || (consumer.metrics().succeeded, consumer.metrics().failed) == (2, 1));
    assert_eq!(consumer.unblock(q(0), offset(0), Action::DeadLetter), Err(ControlError::NoSink));
    consumer.pause_queue(q(0)).unwrap();
    consumer.resume_queue(q(0)).unwrap();
    eventually("the refetch", || consumer.metrics().finished_before == 2);
    assert_eq!(consumer.metrics().succeeded, 2);
    consumer.stop(PATIENCE).unwrap();
}

#[test]
fn a_seek_skips_and_replays_and_is_committed() {
    all_kinds(|kind, rig| {
        for time in 0..6 {
            rig.script
                .produce_with(q(0), |message| message.with_key("K").with_timestamp_ms(10 * time));
        }
        let builder = rig.mode_builder().batch_max(1);
        let consumer =
            kind.start(&rig, builder, |it| if it.offset == 0 { Step::Fail } else { Step::Done });
        rig.calls.wait_for_len(1);
        let past = consumer.seek(q(0), SeekTo::Position(position(7)));
        assert_eq!(past.unwrap_err().to_string(), "the queue ends at offset 6");
        consumer.seek(q(0), SeekTo::Position(position(4))).unwrap();
        rig.wait_for_commit(q(0), 6);
        consumer.pause_queue(q(0)).unwrap();
        consumer.seek(q(0), SeekTo::TimestampMs(25)).unwrap();
        eventually("the commit moves back", || rig.script.committed(q(0)) == Some(3));
        consumer.resume_queue(q(0)).unwrap();
        rig.wait_for_commit(q(0), 6);
        assert!(rig.offsets(q(0)).ends_with(&[0, 4, 5, 3, 4, 5]), "{kind:?}");
        consumer.stop(PATIENCE).unwrap();
        assert_eq!(rig.events.count(|event| matches!(event, Event::Sought { .. })), 2);
    });
}

#[test]
fn stop_at_end_handles_everything_including_empty_and_trimmed_queues() {
    for kind in Kind::ALL {
        let rig = Rig::new();
        rig.produce_all(q(0), (0..1_200).map(|n| (n % 9).to_string()));
        rig.script.hole(q(0), 2);
        rig.script.start_at(q(2), position(50));
        (0..3).for_each(|queue| rig.script.assign(q(queue)));
        let consumer = kind.start(&rig, rig.builder().stop_at_end(true), |_| Step::Done);
        eventually("it stops", || !consumer.health().live);
        assert_eq!(consumer.wait().unwrap().unfinished, 0);
        assert_eq!((rig.calls.len(), rig.script.committed(q(0))), (1_200, Some(1_202)));
    }
}

#[test]
fn stop_at_end_on_the_log_and_after_a_restart() {
    let directory = tempfile::tempdir().unwrap();
    let log = keylane::log::Log::open(directory.path()).unwrap();
    log.ensure_topic("t", 4).unwrap();
    log.producer("t").unwrap().send(&keylane::log::Record::new().with_key("k")).unwrap();
    for expected in [1, 0] {
        let builder = Consumer::builder(log.source("t", "g").unwrap()).stop_at_end(true);
        let consumer = builder.start(listen::each(|_, _| Ok(Outcome::Done))).unwrap();
        eventually("it stops", || !consumer.health().live);
        consumer.wait().unwrap();
        assert_eq!(consumer.metrics().succeeded, expected);
    }
}

#[test]
fn stop_at_end_reports_a_failed_queue() {
    let rig = Rig::with_queues(2);
    rig.script.fail_queue(q(1), SourceError::fatal("not authorized"));
    let error = rig.builder().stop_at_end(true).start(rig.done()).unwrap().wait().unwrap_err();
    assert!(error.is_source(), "{error}");
}

#[test]
fn batches_have_distinct_keys_across_queues_and_retries() {
    for linger in [0, 2] {
        let rig = Rig::with_queues(2);
        (0..2).for_each(|queue| {
            rig.produce_all(q(queue), (0..300).map(|n| (n / 3 % 20).to_string()));
        });
        let listener = rig.batches(|batch| {
            assert_eq!(batch.iter().map(|it| it.key()).collect::<HashSet<_>>().len(), batch.len());
            let fails = |it: usize| batch[it].offset().get() % 17 == 0 && batch.attempt(it) == 1;
            let outcome = |it| Ok(if fails(it) { Outcome::Retry } else { Outcome::Done });
            Ok(BatchOutcome::Each((0..batch.len()).map(outcome).collect()))
        });
        let builder = rig.builder().shards(1).linger(linger * MS).batch_distinct_keys(true);
        let consumer = builder.start(listener).unwrap();
        (0..2).for_each(|queue| rig.wait_for_commit(q(queue), 300));
        assert_eq!(
            (consumer.metrics().panicked, rig.batches.all().into_iter().max()),
            (0, Some(20))
        );
        rig.stop(&consumer);
    }
}

#[test]
fn a_seek_to_the_end_is_committed_without_a_further_message() {
    fn check(source: impl keylane::source::Source + 'static, to: SeekTo) {
        let builder = Consumer::builder(source).stop_at_end(true).failure(no_retry());
        let consumer = builder.start(listen::each(|_, _| Ok(Outcome::Retry))).unwrap();
        eventually("it is blocked", || consumer.metrics().failed == 1);
        consumer.seek(consumer.blocked_keys(None, 1)[0].queue, to).unwrap();
        eventually("it stops", || !consumer.health().live);
        let queues = consumer.wait().unwrap().queues;
        assert_eq!(queues.iter().filter_map(|it| it.committed).max(), Some(watermark(1)));
    }
    for to in [SeekTo::Latest, SeekTo::TimestampMs(i64::MAX)] {
        let directory = tempfile::tempdir().unwrap();
        let log = keylane::log::Log::open(directory.path()).unwrap();
        log.ensure_topic("t", 2).unwrap();
        log.producer("t").unwrap().send(&keylane::log::Record::new()).unwrap();
        check(log.source("t", "g").unwrap(), to);

        let message = keylane::Message::new(q(0), offset(0)).with_timestamp_ms(1);
        let rig = Rig::with_queues(2);
        rig.script.append(q(0), [message.clone()]);
        check(rig.script.source(), to);
        let queues = [(q(0), vec![message]), (q(1), Vec::new())];
        check(keylane_harness::memory::MemoryTopic::from_queues(queues).source(), to);
    }
}

#[test]
fn a_stop_cancels_a_seek_that_waits_for_a_call() {
    all_kinds(|kind, rig| {
        let latch = Latch::new();
        rig.produce_all(q(0), ["K"; 6]);
        let (release, builder) = (latch.clone(), rig.mode_builder().batch_max(1));
        let consumer = kind
            .start(&rig, builder, move |_| if release.is_open() { Step::Done } else { Step::Wait });
        rig.calls.wait_for_len(1);
        consumer.seek(q(0), SeekTo::Position(position(5))).unwrap();
        consumer.stopper().stop();
        rig.events.wait_for("the stop", |event| matches!(event, Event::Stopping { .. }));
        latch.open();
        consumer.wait().unwrap();
        assert_eq!(rig.script.committed(q(0)), Some(1), "{kind:?}");
        assert_eq!(rig.events.count(|event| matches!(event, Event::Sought { .. })), 0);
    });
}

#[test]
fn a_seek_before_the_first_offset_replays_whatever_out_of_range_says() {
    for policy in [OutOfRange::Latest, OutOfRange::Fail] {
        let rig = Rig::with_queues(1);
        rig.produce_all(q(0), ["K"; 6]);
        let consumer = rig.builder().out_of_range(policy).start(rig.done()).unwrap();
        rig.wait_for_commit(q(0), 6);
        rig.script.trim(q(0), position(4));
        consumer.seek(q(0), SeekTo::Position(position(0))).unwrap();
        rig.calls.wait_for_len(8);
        assert_eq!(rig.offsets(q(0))[6..], [4, 5]);
        consumer.stop(PATIENCE).unwrap();
    }
}

#[test]
fn an_action_on_one_message_does_not_cancel_one_on_its_whole_key() {
    // The letters that were sent together with the refused one are sent again after it.
    for (action, stored) in
        [(Action::Retry, &[0, 2, 3, 1, 2, 3][..]), (Action::Skip, &[0, 2, 3, 2, 3])]
    {
        let (rig, letters) = (Rig::with_queues(1), Letters::planned([Plan::Store, Plan::Refuse]));
        rig.produce_all(q(0), ["K"; 4]);
        let builder = rig.builder().failure(no_retry()).dead_letters(letters.clone());
        let consumer = Kind::Each.start(&rig, builder, |_| Step::Fail);
        eventually("all wait", || consumer.blocked_keys(None, 1).iter().any(|it| it.waiting == 3));
        for (at, action) in [(0, Action::DeadLetterAll), (1, action)] {
            eventually("it is blocked", || consumer.unblock(q(0), offset(at), action).is_ok());
        }
        rig.wait_for_commit(q(0), 4);
        assert_eq!((&letters.stored.all()[..], rig.calls.len()), (stored, 1));
        consumer.stop(PATIENCE).unwrap();
    }
}

#[test]
fn a_retry_calls_the_listener_after_the_sink_has_rejected_the_message() {
    let (rig, letters) = (Rig::with_queues(1), Letters::planned([Plan::Refuse]));
    rig.produce(q(0), "K");
    let builder = rig.builder().failure(no_retry()).dead_letters(letters.clone());
    let consumer =
        Kind::Each.start(&rig, builder, |it| if it.attempt == 1 { Step::Fail } else { Step::Done });
    for action in [Action::DeadLetter, Action::Retry] {
        eventually("it is blocked", || consumer.unblock(q(0), offset(0), action).is_ok());
    }
    rig.wait_for_commit(q(0), 1);
    assert_eq!((rig.calls.len(), letters.stored.len()), (2, 0));
    consumer.stop(PATIENCE).unwrap();
}

#[test]
fn an_overdue_dead_letter_has_a_capped_reason_and_its_routing_key() {
    let (rig, letters) = (Rig::with_queues(1), Letters::planned([Plan::Keep]));
    rig.produce(q(0), "row");
    let builder = rig.builder().stall_after(10 * MS).dead_letters(letters.clone());
    let listener = listen::each(|_, _| Ok(Outcome::DeadLetter("€".repeat(100_000))));
    let consumer = builder.route_by(|_| Ok(Some("customer".into()))).start(listener).unwrap();
    let is_named = |it: &String| it.contains("key \"customer\": dead-letter sink");
    eventually("the problem", || problems(&consumer).iter().any(is_named));
    letters.sent.wait_for_len(1);
    assert!(letters.sent.all()[0].2.len() < 4_000);
    let mut kept = Vec::new();
    eventually("the open letter", || {
        kept.extend(letters.kept());
        !kept.is_empty()
    });
    kept.into_iter().for_each(keylane::Ack::done);
    consumer.stop(PATIENCE).unwrap();
}

#[test]
fn control_characters_of_errors_are_escaped_in_logs_and_health() {
    let rig = Rig::with_queues(1);
    rig.produce(q(0), "K");
    let listener = listen::each(|_, _| Err("unknown \"é\x1b[2J\nWARN\"".into()));
    let consumer = rig.builder().failure(no_retry()).start(listener).unwrap();
    let event = rig.events.wait_for("the failure", |it| matches!(it, Event::Failed { .. }));
    eventually("the problem", || !problems(&consumer).is_empty());
    for text in [event.to_string(), consumer.health().to_string()] {
        assert!(text.contains(r#"unknown "é\u{1b}[2J\nWARN""#), "{text}");
    }
    consumer.stop(PATIENCE).unwrap();
}
