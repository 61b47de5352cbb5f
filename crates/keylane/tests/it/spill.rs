//! Parked messages that exceed memory go to disk.

mod headers;

use std::iter::repeat_n;

use keylane::{Action, Consumer, Event, Message, Outcome, ProblemKind, listen};
use keylane_testkit::script::Script;

use crate::support::*;

const MEMORY: usize = 128 << 10;
const STUCK: u64 = 1_500;

/// Starts a consumer whose first message hangs. More messages of its key follow than fit in memory,
/// and then one of another key.
fn start(kind: Kind, directory: &std::path::Path, cap: u64) -> (Rig, Consumer, Latch) {
    let (rig, latch) = (Rig::with_queues(1), Latch::new());
    rig.produce_all(q(0), (0..STUCK).map(|_| "stuck").chain(["other"]));
    let builder =
        rig.builder().in_flight_max(100).in_flight_bytes_max(MEMORY).spill(directory, cap);
    let builder = builder.stall_after(100 * MS); // A revocation levels until the call has stalled.
    let release = latch.clone();
    let consumer = kind.start(&rig, builder, move |delivery| match delivery.offset {
        0 if delivery.is_cancelled => Step::Fail,
        0 if !release.is_open() => Step::Wait,
        _ => Step::Done,
    });
    (rig, consumer, latch)
}

#[test]
fn a_spilled_key_survives_a_rebalance_and_drains_in_order() {
    let directory = tempfile::tempdir().unwrap();
    for kind in Kind::ALL {
        let (rig, consumer, latch) = start(kind, directory.path(), 1 << 20);
        eventually("the other key", || rig.attempts(q(0), STUCK) == 1);
        rig.script.begin_revoke(q(0));
        rig.script.wait_for("the release", |state| state.is_released(q(0)));
        assert_eq!((consumer.metrics().spilled, consumer.metrics().in_flight_bytes), (0, 0));
        rig.script.assign(q(0));
        eventually("its redelivery", || rig.attempts(q(0), STUCK) == 2);
        let metrics = consumer.metrics();
        assert!(
            metrics.spilled > 1_000 && metrics.in_flight_bytes_max <= MEMORY as u64,
            "{metrics}"
        );
        assert_eq!(directory.path().read_dir().unwrap().count(), 0, "the file has no name");
        latch.open();
        assert_eq!(consumer.drain(PATIENCE).unwrap().unfinished, 0, "{kind:?}");
        rig.recorder.verdict().assert_clean();
    }
}

#[test]
fn a_full_file_means_backpressure_and_a_problem() {
    let directory = tempfile::tempdir().unwrap();
    let (rig, consumer, latch) = start(Kind::Each, directory.path(), 4_096);
    let is_full = || consumer.health().problems.iter().any(|it| it.kind == ProblemKind::Spill);
    eventually("the problem", is_full);
    assert_eq!(rig.attempts(q(0), STUCK), 0);
    latch.open();
    rig.wait_for_commit(q(0), STUCK + 1);
    eventually("it clears", || !is_full());
    rig.stop(&consumer);
}

#[cfg(target_os = "linux")]
#[test]
fn a_damaged_file_is_replaced_by_a_refetch() {
    use std::os::unix::fs::PermissionsExt;
    let directory = tempfile::tempdir().unwrap();
    let (rig, consumer, latch) = start(Kind::Each, directory.path(), 1 << 20);
    eventually("the other key", || consumer.metrics().succeeded == 1);
    let mut open = std::fs::read_dir("/proc/self/fd").unwrap().map(|entry| entry.unwrap().path());
    let path =
        open.find(|it| it.read_link().is_ok_and(|it| it.starts_with(directory.path()))).unwrap();
    assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    std::fs::write(path, b"damaged").unwrap();
    latch.open();
    rig.wait_for_commit(q(0), STUCK + 1);
    rig.events.wait_for("the event", |event| matches!(event, Event::SpillFailed { .. }));
    consumer.stop(PATIENCE).unwrap();
    let stuck = rig.offsets(q(0)).into_iter().filter(|&at| at < STUCK);
    assert!(stuck.eq(0..STUCK));
}

#[test]
fn every_field_of_a_message_is_restored() {
    let message = |at: u64| {
        let message = Message::new(q(0), offset(3 * at));
        let headers = [("a", None), ("", Some("")), ("a", Some("value"))].into_iter().collect();
        match at % 3 {
            0 => message,
            1 => message.with_key("").with_payload("").with_timestamp_ms(-5),
            _ => message
                .with_key("k")
                .with_payload(at.to_string())
                .with_headers(headers)
                .with_broker_redeliveries(2),
        }
    };
    let describe = |it: &Message| {
        let headers: Vec<_> = it.headers().iter().collect();
        format!(
            "{it:?} {:?} {headers:?} {:?} {}",
            it.payload(),
            it.timestamp_ms(),
            it.broker_redeliveries()
        )
    };
    let (script, directory) = (Script::new(), tempfile::tempdir().unwrap());
    script.append(q(0), (0..600).map(message));
    script.assign(q(0));
    let (latch, calls) = (Latch::new(), Log::default());
    let (gate, seen) = (latch.clone(), calls.clone());
    let builder = Consumer::builder(script.source()).in_flight_max(50).in_flight_bytes_max(MEMORY);
    let builder = builder.route_by(|_| Ok(Some("all".into()))).spill(directory.path(), 1 << 20);
    let listener = listen::each(move |message, _| {
        gate.pass();
        seen.push(describe(message));
        Ok(Outcome::Done)
    });
    let consumer = builder.start(listener).unwrap();
    eventually("the spill", || consumer.metrics().spilled > 400);
    latch.open();
    calls.wait_for_len(600);
    assert_eq!(calls.all(), (0..600).map(|at| describe(&message(at))).collect::<Vec<_>>());
    consumer.stop(PATIENCE).unwrap();
}

#[test]
fn skipping_a_key_includes_its_spilled_messages() {
    let (rig, directory) = (Rig::with_queues(1), tempfile::tempdir().unwrap());
    rig.produce_all(q(0), repeat_n("stuck", 1_000));
    let builder = rig.builder().in_flight_max(100).in_flight_bytes_max(MEMORY).failure(no_retry());
    let consumer = Kind::Each.start(&rig, builder.spill(directory.path(), 1 << 20), |_| Step::Fail);
    eventually("all wait", || consumer.blocked_keys(None, 1).iter().any(|key| key.waiting == 999));
    eventually("it backs off", || consumer.unblock(q(0), offset(0), Action::SkipAll).is_ok());
    rig.wait_for_commit(q(0), 1_000);
    assert_eq!((consumer.metrics().skipped, rig.calls.len()), (1_000, 1));
    consumer.stop(PATIENCE).unwrap();
}

#[test]
fn an_unusable_directory_is_rejected_at_the_start() {
    let (rig, file) = (Rig::new(), tempfile::NamedTempFile::new().unwrap());
    let error = rig.builder().spill(file.path(), 1 << 20).start(rig.done()).unwrap_err();
    assert!(error.is_config() && error.to_string().contains("option spill"), "{error}");
}

#[test]
fn nothing_more_is_read_while_every_worker_is_busy() {
    let (rig, directory) = (Rig::with_queues(1), tempfile::tempdir().unwrap());
    rig.produce_all(q(0), repeat_n("0", 500));
    let builder = rig.builder().shards(2).in_flight_max(100).in_flight_bytes_max(MEMORY);
    let listener = rig.each(|_, _| {
        std::thread::park_timeout(10 * MS);
        Ok(Outcome::Done)
    });
    let builder = builder.hasher(by_number).spill(directory.path(), 1 << 20);
    let consumer = builder.start(listener).unwrap();
    eventually("the first key is read", || consumer.metrics().admitted == 500);
    rig.produce_all(q(0), repeat_n("1", 40_000));
    let [before, after] = [550, 650].map(|offset| {
        rig.calls.wait_for("the second key", |seen| seen.offset == offset);
        let metrics = consumer.metrics();
        metrics.admitted - metrics.succeeded
    });
    assert!(after <= before + 300, "{before} unfinished messages grew to {after}");
    rig.stop_early(&consumer);
}
