//! Names of earlier releases keep their meaning.
#![expect(deprecated, reason = "the subject of these tests")]

use keylane::{BatchOutcome, Mode, NoKey, listen};

use crate::support::{Latch, Log, Rig, SECOND, eventually, q};

#[test]
fn done_through_includes_its_index() {
    let (rig, firsts) = (Rig::with_queues(1), Log::default());
    rig.produce_all(q(0), ["k"; 3]);
    let noted = firsts.clone();
    let listener = listen::batches(move |batch| {
        noted.push(batch.iter().next().unwrap().offset().get());
        Ok(BatchOutcome::DoneThrough(0))
    });
    let consumer = keylane::Consumer::builder(rig.script.source()).start(listener).unwrap();
    eventually("all are finished", || consumer.metrics().succeeded == 3);
    consumer.stop(10 * SECOND).unwrap();
    assert_eq!((firsts.all(), consumer.metrics().failed), (vec![0, 1, 2], 0));
}

#[test]
fn the_builders_mode_rejects_key_options() {
    let builder = || Rig::with_queues(1).builder().mode(Mode::QueueLocked);
    builder().check().unwrap();
    let error = builder().no_key(NoKey::Spread).check().unwrap_err().to_string();
    assert!(error.contains("no_key") && error.contains("QueueLocked"), "{error}");
}

#[test]
fn stashed_is_the_backlog() {
    let (rig, latch) = (Rig::with_queues(1), Latch::new());
    rig.produce_all(q(0), ["k"; 10]);
    let consumer = rig.builder().in_flight_max(2).start(rig.passing(&latch, |_| true)).unwrap();
    eventually("there is a backlog", || consumer.metrics().backlog > 0);
    let metrics = consumer.metrics();
    assert_eq!([metrics.stashed, metrics.queues[0].stashed], [metrics.backlog; 2]);
    latch.open();
    rig.stop_early(&consumer);
}
