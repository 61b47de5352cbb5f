//! Where a group without committed offsets starts. Covers each cell of the table of `StartFrom`.

use std::time::Duration;

use keylane::source::{FetchLimits, Message, SeekTo, Source, SourceError, SourceEvent};
use keylane::{Consumer, Event, Outcome, StartFrom, listen};
use keylane_testkit::script::Call;
use keylane_testkit::tap::Tap;

use crate::support::{Latch, PATIENCE, Rig, eventually, offset, q};

const STARTS: [StartFrom; 3] =
    [StartFrom::Earliest, StartFrom::Latest, StartFrom::TimestampMs(2_000)];

/// Appends messages at these offsets, with timestamps one second apart.
fn stamped(rig: &Rig, index: u32, offsets: std::ops::Range<u64>) {
    let stamped = |n: u64| {
        let at = i64::try_from(n).unwrap() * 1_000;
        Message::new(q(index), offset(n)).with_key("K").with_timestamp_ms(at)
    };
    rig.script.append(q(index), offsets.map(stamped));
}

#[test]
fn a_new_group_starts_where_the_option_says() {
    for (start, expected) in STARTS.into_iter().zip([0, 4, 2]) {
        let rig = Rig::new();
        stamped(&rig, 0, 0..4);
        rig.script.assign(q(0));
        let consumer = rig.builder().start_from(start).start(rig.done()).unwrap();
        rig.script.wait_for("the start", |state| state.position(q(0)).is_some());
        stamped(&rig, 0, 4..5);
        rig.wait_for_commit(q(0), 5);
        assert_eq!(rig.offsets(q(0)), Vec::from_iter(expected..5), "{start:?}");
        let started = rig.events.wait_for("the start", |e| matches!(e, Event::Started { .. }));
        let from = match start {
            StartFrom::Earliest => "starts reading".to_owned(),
            _ => format!("reads from {expected}"),
        };
        assert_eq!(started.to_string(), format!("it/0: {from}, epoch 1"));
        rig.stop(&consumer);
    }
}

#[test]
fn a_queue_that_is_found_later_is_read_from_its_first_message() {
    for start in STARTS {
        let rig = Rig::new();
        stamped(&rig, 0, 0..4);
        rig.script.assign(q(0));
        let consumer = rig.builder().start_from(start).start(rig.done()).unwrap();
        rig.script.wait_for("the start", |state| state.position(q(0)).is_some());
        // Partitions are added, and producers write to them before this group discovers them.
        (1..3).for_each(|index| stamped(&rig, index, 0..4));
        (1..3).for_each(|index| rig.script.assign(q(index)));
        for index in 1..3 {
            rig.wait_for_commit(q(index), 4);
            assert_eq!(rig.offsets(q(index)), [0, 1, 2, 3], "{start:?}");
        }
        rig.stop(&consumer);
    }
}

#[test]
fn what_comes_while_an_idle_group_is_down_is_read() {
    for start in STARTS {
        let rig = Rig::new();
        rig.script.assign(q(0));
        let consumer = rig.builder().start_from(start).start(rig.done()).unwrap();
        rig.script.wait_for("the start", |state| state.position(q(0)).is_some());
        rig.stop(&consumer);

        stamped(&rig, 0, 0..4);
        rig.script.assign(q(0));
        let again = rig.again();
        let second = again.builder().start_from(start).start(again.done()).unwrap();
        again.wait_for_commit(q(0), 4);
        assert_eq!(again.offsets(q(0)), [0, 1, 2, 3], "{start:?}");
        again.stop(&second);
    }
}

#[test]
fn a_start_that_could_not_be_settled_is_asked_for_again() {
    let rig = Rig::new();
    stamped(&rig, 0, 0..4);
    rig.script.assign(q(0));
    rig.script.fail_look_ups(q(0), 2);
    let consumer = rig.builder().start_from(StartFrom::Latest).start(rig.done()).unwrap();
    rig.script.wait_for("the start", |state| state.position(q(0)).is_some());
    let asked = |call: &Call| matches!(call, Call::SettleStart { start: SeekTo::Latest, .. });
    assert!(rig.script.history().iter().any(asked));
    let failed = rig.events.wait_for("a failure", |e| matches!(e, Event::LookUpFailed { .. }));
    let Event::LookUpFailed { error, failures: 1, .. } = failed else { panic!("{failed}") };
    assert!(SourceError::is_retryable(&error));
    rig.commit_round(q(0), "K");
    assert_eq!(rig.offsets(q(0)), [4]);
    rig.stop(&consumer);
}

#[test]
fn a_repeated_backfill_from_a_timestamp_warns_and_reports_that_it_finished_nothing() {
    let mut rig = Rig::new();
    (0..2).for_each(|index| stamped(&rig, index, 0..5));
    for (finished, warnings) in [(6, 0), (0, 1)] {
        rig.script.assign(q(0));
        rig.script.assign(q(1));
        let builder = rig.builder().start_from(StartFrom::TimestampMs(2_000)).stop_at_end(true);
        let report = builder.start(rig.done()).unwrap().wait().unwrap();
        assert!(report.to_string().contains(&format!(", {finished} finished, ")), "{report}");
        assert_eq!(rig.events.count(|it| matches!(it, Event::StartIgnored { .. })), warnings);
        rig = rig.again();
    }
}

/// Delays a source's polls until the latch is open.
struct PollsAfter(Latch);

impl Tap for PollsAfter {
    fn poll(
        &mut self,
        source: &mut dyn Source,
        limits: FetchLimits,
        wait: Duration,
        events: &mut Vec<SourceEvent>,
    ) -> Result<(), SourceError> {
        self.0.pass();
        source.poll(limits, wait, events)
    }
}

#[test]
fn latest_skips_nothing_that_is_appended_to_the_log_after_the_start() {
    let folder = tempfile::tempdir().unwrap();
    let log = keylane::log::Log::open(folder.path()).unwrap();
    log.create_topic("t", 1).unwrap();
    let producer = log.producer("t").unwrap();
    let append = || producer.send(&keylane::log::Record::new().with_payload("x")).unwrap();
    append();
    let appended = Latch::new();
    let source = PollsAfter(appended.clone()).on(log.topics_source(&["t"], "g").unwrap());
    let consumer = Consumer::builder(source)
        .start_from(StartFrom::Latest)
        .start(listen::each(|_, _| Ok(Outcome::Done)))
        .unwrap();
    append();
    appended.open();
    eventually("the end", || {
        consumer.metrics().queues.iter().any(|it| it.watermark.is_some_and(|at| at.get() == 2))
    });
    assert_eq!(consumer.stop(PATIENCE).unwrap().finished, 1);
}
