//! Position resets, after which a queue does not continue where it was last read.

use keylane::source::{ResetCause, SeekTo, SourceEvent};
use keylane::{Event, OutOfRange, Outcome};
use keylane_testkit::script::Call;

use crate::support::{
    Latch, MS, Rig, eventually, is_clean, offset, position, problems, q, watermark,
};

fn seeks(rig: &Rig, index: u32) -> Vec<SeekTo> {
    let seek = |call: &Call| match call {
        Call::Seek { queue, to } if *queue == q(index) => Some(*to),
        _ => None,
    };
    rig.script.history().iter().filter_map(seek).collect()
}

/// Creates a group that has committed offset 2,707,875 of a recreated topic with 684 messages.
fn recreated() -> Rig {
    let rig = Rig::with_queues(1);
    rig.script.store(q(2), watermark(2_707_875));
    rig.produce_all(q(2), (0..684).map(|n| (n % 10).to_string()));
    rig.script.assign(q(2));
    rig
}

#[test]
fn an_offset_out_of_range_restarts_its_queue_and_commits_lower_offsets() {
    let rig = recreated();
    let consumer = rig.builder().start(rig.done()).unwrap();
    rig.script.wait_for("the lower commit", |state| state.committed(q(2)) == Some(watermark(684)));
    rig.stop(&consumer);
    assert_eq!(rig.events.count(|event| matches!(event, Event::Reset { .. })), 1);
    assert_eq!(rig.offsets(q(2)).len(), 684);
    assert_eq!(
        seeks(&rig, 2),
        [SeekTo::Position(position(2_707_875)), SeekTo::Position(position(0))]
    );
    assert!(rig.script.commits(q(2)).is_sorted(), "one step back, and no other");

    rig.script.assign(q(2));
    let again = rig.again();
    let second = again.builder().start(again.done()).unwrap();
    again.produce(q(2), "K");
    again.wait_for_commit(q(2), 685);
    assert_eq!(again.offsets(q(2)), [684]);
    again.stop(&second);
}

#[test]
fn an_offset_out_of_range_can_end_its_queue_but_no_other() {
    let rig = recreated();
    let builder = rig.builder().out_of_range(OutOfRange::Fail);
    let consumer = builder.start(rig.done()).unwrap();
    let event = rig.events.wait_for("the end", |event| matches!(event, Event::QueueFailed { .. }));
    let why = "it/2: position 2707875 is out of range, the broker has 0 to 684";
    assert_eq!(event.to_string(), format!("it/2: failed: {why}"));
    (0..5).for_each(|_| rig.commit_round(q(0), "K"));
    assert_eq!(problems(&consumer), [format!("it/2: failed: {why}")]);
    assert_eq!(seeks(&rig, 2).len(), 1, "it is asked for again and again");
    assert_eq!(rig.script.committed(q(2)), Some(2_707_875));
    assert!(rig.script.commits(q(2)).is_empty());
    consumer.stop(crate::support::SECOND).unwrap();
}

#[test]
fn a_queue_that_has_failed_may_be_taken_away_and_come_back() {
    let rig = recreated();
    let builder = rig.builder().out_of_range(OutOfRange::Fail);
    let consumer = builder.start(rig.done()).unwrap();
    rig.events.wait_for("the end", |event| matches!(event, Event::QueueFailed { .. }));
    rig.script.begin_revoke(q(2));
    rig.script.wait_for("the release", |state| state.is_released(q(2)));
    eventually("it is nobody's trouble any more", || is_clean(&consumer));
    rig.script.store(q(2), watermark(680));
    rig.script.assign(q(2));
    rig.wait_for_commit(q(2), 684);
    let mut delivered = rig.offsets(q(2));
    delivered.sort_unstable();
    assert_eq!(delivered, [680, 681, 682, 683]);
    consumer.stop(crate::support::SECOND).unwrap();
}

#[test]
fn a_failed_queue_that_is_lost_is_nobodys_trouble_either() {
    let rig = recreated();
    let builder = rig.builder().out_of_range(OutOfRange::Fail);
    let consumer = builder.start(rig.done()).unwrap();
    rig.events.wait_for("the end", |event| matches!(event, Event::QueueFailed { .. }));
    rig.script.lose(q(2));
    eventually("it is nobody's trouble any more", || is_clean(&consumer));
    consumer.stop(crate::support::SECOND).unwrap();
}

#[test]
fn out_of_range_from_before_a_seek_moves_nothing() {
    let rig = Rig::with_queues(1);
    rig.script.store(q(1), watermark(3));
    rig.produce_all(q(1), (0..5).map(|_| "K"));
    rig.script.assign(q(1));
    // One poll returns both the group's committed offset and the previous epoch's out-of-range
    // error.
    let (asked, begin, end) = (position(9), position(0), position(5));
    let cause = ResetCause::out_of_range(asked, begin, end);
    rig.script.inject(SourceEvent::reset(q(1), cause));
    let builder = rig.builder().out_of_range(OutOfRange::Latest);
    let consumer = builder.start(rig.done()).unwrap();
    rig.wait_for_commit(q(1), 5);
    assert_eq!(rig.offsets(q(1)), [3, 4], "the commit passed what nobody has seen");
    rig.stop(&consumer);
}

#[test]
fn out_of_range_may_go_on_at_the_end() {
    let rig = recreated();
    let builder = rig.builder().out_of_range(OutOfRange::Latest);
    let consumer = builder.start(rig.done()).unwrap();
    rig.events.wait_for("the reset", |event| matches!(event, Event::Reset { .. }));
    eventually("it stands at the end", || seeks(&rig, 2).len() == 2);
    assert_eq!(seeks(&rig, 2)[1], SeekTo::Position(position(684)));
    rig.produce(q(2), "K");
    rig.script.wait_for("the lower commit", |state| state.committed(q(2)) == Some(watermark(685)));
    assert_eq!(rig.offsets(q(2)), [684]);
    consumer.stop(crate::support::SECOND).unwrap();
}

#[test]
fn an_offset_that_is_moved_back_while_a_call_runs_makes_its_end_stale() {
    let rig = Rig::with_queues(1);
    rig.produce_all(q(0), (0..10).map(|_| "K"));
    let latch = Latch::new();
    let listener = rig.each({
        let latch = latch.clone();
        move |message, context| {
            if message.offset().get() == 7 && context.epoch() == 1 {
                latch.pass();
            }
            Ok(Outcome::Done)
        }
    });
    let consumer = rig.builder().batch_max(1).start(listener).unwrap();
    latch.wait_for_arrivals(1);
    rig.wait_for_commit(q(0), 7);
    rig.script.reset(q(0), ResetCause::moved(position(4)));
    let reset = rig.events.wait_for("the reset", |event| matches!(event, Event::Reset { .. }));
    assert!(reset.to_string().starts_with("it/0: reset: Moved"), "{reset}");
    eventually("the new epoch", || seeks(&rig, 0).len() == 2);
    assert_eq!(rig.attempts(q(0), 4), 1, "the key's old call has not returned");
    latch.open();
    rig.wait_for_commit(q(0), 10);
    rig.stop(&consumer);
    assert_eq!(rig.offsets(q(0)), [0, 1, 2, 3, 4, 5, 6, 7, 4, 5, 6, 7, 8, 9]);
    assert_eq!(rig.events.count(|event| matches!(event, Event::StaleCompletions { .. })), 1);
}

#[test]
fn an_offset_that_is_moved_forward_skips_without_a_commit_in_between() {
    let rig = Rig::with_queues(1);
    rig.produce_all(q(0), (0..10).map(|_| "K"));
    let latch = Latch::new();
    let listener = rig.passing(&latch, |message| message.offset().get() == 0);
    let consumer = rig.builder().start(listener).unwrap();
    latch.wait_for_arrivals(1);
    rig.script.reset(q(0), ResetCause::moved(position(8)));
    eventually("the new epoch", || seeks(&rig, 0).len() == 2);
    latch.open();
    rig.wait_for_commit(q(0), 10);
    assert_eq!(rig.offsets(q(0)), [0, 8, 9]);
    assert_eq!(rig.script.commits(q(0)), [10]);
    consumer.stop(crate::support::SECOND).unwrap();
}

#[test]
fn a_topic_that_is_made_anew_starts_over() {
    let rig = Rig::with_queues(1);
    rig.produce_all(q(0), (0..10).map(|_| "K"));
    let consumer = rig.builder().start(rig.done()).unwrap();
    rig.wait_for_commit(q(0), 10);
    rig.script.reset(q(0), ResetCause::recreated(offset(0)));
    rig.events.wait_for("the reset", |event| matches!(event, Event::Reset { .. }));
    rig.produce_all(q(0), (0..3).map(|_| "K"));
    rig.wait_for_commit(q(0), 3);
    rig.stop(&consumer);
    assert_eq!(rig.offsets(q(0)), [0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 0, 1, 2]);
}

#[test]
fn a_failed_lookup_does_not_count_as_an_absent_offset() {
    let rig = Rig::new();
    rig.script.start_at(q(0), position(15_619));
    rig.script.store(q(0), watermark(15_619));
    rig.script.fail_look_ups(q(0), u32::MAX);
    rig.produce_all(q(0), ["K", "K"]);
    rig.produce_all(q(1), ["L", "L"]);
    (0..2).for_each(|index| rig.script.assign(q(index)));
    let consumer = rig.builder().start(rig.done()).unwrap();
    rig.wait_for_commit(q(1), 2);
    for expected in 1..=3 {
        rig.events.wait_for("a failure", |event| {
            matches!(event, Event::LookUpFailed { queue, failures, .. }
                if *queue == q(0) && *failures == expected)
        });
    }
    let reasons = problems(&consumer);
    let reason = reasons.iter().find(|reason| reason.starts_with("it/0"));
    assert!(reason.is_some_and(|reason| reason.contains("could not be read")), "{reasons:?}");
    assert!(seeks(&rig, 0).is_empty() && rig.script.commits(q(0)).is_empty());
    assert_eq!(seeks(&rig, 1), [SeekTo::Earliest]);

    rig.script.fail_look_ups(q(0), 0);
    rig.wait_for_commit(q(0), 15_621);
    assert_eq!(seeks(&rig, 0), [SeekTo::Position(position(15_619))]);
    assert_eq!(rig.offsets(q(0)), [15_619, 15_620]);
    assert!(rig.script.commits(q(0)).iter().all(|&mark| mark > 15_619));
    assert!(is_clean(&consumer), "{}", consumer.health());
    rig.stop(&consumer);
}

#[test]
fn a_reset_while_messages_wait_to_retry_drops_them() {
    let rig = Rig::with_queues(1);
    rig.produce_all(q(0), ["A", "A", "B"]);
    let listener = rig.each(move |_, context| match context.epoch() {
        1 => Ok(Outcome::RetryAfter(3_600 * crate::support::SECOND)),
        _ => Ok(Outcome::Done),
    });
    let consumer = rig.builder().start(listener).unwrap();
    eventually("two lanes wait", || consumer.metrics().lanes_held == 2);
    rig.script.reset(q(0), ResetCause::moved(position(1)));
    rig.wait_for_commit(q(0), 3);
    let metrics = consumer.metrics();
    assert_eq!((metrics.lanes_held, metrics.in_flight), (0, 0));
    assert!(is_clean(&consumer), "{}", consumer.health());
    consumer.stop(10_000 * MS).unwrap();
}

#[test]
fn a_log_that_has_lost_its_end_is_read_on_from_what_is_left() {
    let rig = Rig::with_queues(1);
    rig.produce_all(q(0), ["A", "B", "A", "B", "B"]);
    let listener = rig.each(|message, context| match (message.key(), context.epoch()) {
        (Some(b"B"), 1) => Ok(Outcome::RetryAfter(3_600 * crate::support::SECOND)),
        _ => Ok(Outcome::Done),
    });
    let consumer = rig.builder().start(listener).unwrap();
    rig.wait_for_commit(q(0), 1);
    eventually("the others are done", || consumer.metrics().succeeded == 2);
    // A new leader lacks the last two writes, and other messages take their offsets.
    rig.script.reset(q(0), ResetCause::truncated(position(3)));
    rig.events.wait_for("the reset", |event| matches!(event, Event::Reset { .. }));
    rig.produce_all(q(0), ["C", "C", "C"]);
    rig.wait_for_commit(q(0), 6);
    assert_eq!(seeks(&rig, 0), [0, 1].map(|at| SeekTo::Position(position(at))));
    let again = rig.calls.all().into_iter().filter(|seen| seen.epoch == 2);
    let again: std::collections::BTreeSet<_> = again.map(|seen| seen.offset).collect();
    // The unfinished message is redelivered, followed by all new ones.
    assert_eq!(Vec::from_iter(again), [1, 3, 4, 5]);
    rig.stop(&consumer);
}

#[test]
fn messages_fetched_before_records_are_deleted_are_still_handled() {
    let rig = Rig::with_queues(1);
    rig.produce_all(q(0), (0..100).map(|_| "K"));
    let latch = Latch::new();
    let listener = rig.passing(&latch, |message| message.offset().get() == 0);
    let consumer = rig.builder().in_flight_max(20).fetch_max(5).start(listener).unwrap();
    eventually("backpressure", || consumer.metrics().queues.iter().any(|queue| queue.paused));
    rig.script.trim(q(0), position(90));
    let fetched = consumer.metrics().queues.iter().map(|it| it.in_flight + it.backlog).sum();
    let (asked, begin, end) = (position(fetched), position(90), position(100));
    let cause = ResetCause::out_of_range(asked, begin, end);
    rig.script.inject(SourceEvent::reset(q(0), cause));
    let reset = rig.events.wait_for("the reset", |event| matches!(event, Event::Reset { .. }));
    let Event::Reset { cause: ResetCause::OutOfRange { asked, .. }, .. } = reset else {
        panic!("{reset}")
    };
    latch.open();
    rig.wait_for_commit(q(0), 100);
    assert_eq!(asked.get(), fetched);
    assert_eq!(rig.offsets(q(0)), Vec::from_iter((0..asked.get()).chain(90..100)));
    rig.stop(&consumer);
}
