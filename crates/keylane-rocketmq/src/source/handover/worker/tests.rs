//! Inspections that share one search for the records of 0.1.8.

use keylane_source::SourceWaker;

use super::super::tests::Broker;
use super::super::writer::Writer;
use super::*;
use crate::Outgoing;

/// The token of the sample record, which belongs to queue 2.
const TOKEN: u64 = 3_298_534_883_335;

/// Returns a worker and a broker whose long state topic ends with the sample record.
fn start() -> (Arc<Broker>, Worker) {
    let (broker, log) = (Arc::new(Broker::default()), QueueId::new("state", 0));
    let sample = include_str!("../../../../tests/samples/handover-0.1.8.jsonl");
    for payload in std::iter::repeat_n("other", 5_000).chain([sample]) {
        broker.append(log, &[Outgoing::new(payload)]).unwrap();
    }
    let requests = Arc::clone(&broker) as Arc<dyn Requests>;
    let config = Config::new(["127.0.0.1:1"], "hooks").state_topic("state");
    let writer = Writer::start(&config, Arc::clone(&requests), move || Ok(log)).unwrap();
    let (keeper, is_unlocked, failed) = Default::default();
    let shared =
        Arc::new(Shared { keeper, waker: SourceWaker::noop(), writer, is_unlocked, failed });
    let context = Context::new(
        shared,
        UnlockHolds::new(|| ()),
        Witnesses::default(),
        requests,
        &config,
        config.state_topic.as_ref().unwrap(),
    );
    (broker, Worker::new(Arc::new(context)))
}

fn inspect(worker: &Worker, index: u32, locked_at: Instant) -> Inspection<'_> {
    Inspection { worker, queue: QueueId::on_broker("hooks", "broker-a", index), locked_at }
}

#[test]
fn a_lost_record_ends_the_search_early() {
    let (broker, worker) = start();
    assert_eq!(inspect(&worker, 2, Instant::now()).records((TOKEN + 1).into()).unwrap(), []);
    assert!(broker.state.lock().pulls < 4);
}

#[test]
fn a_failed_search_does_not_cost_other_queues_their_records() {
    let ((broker, worker), locked_at) = (start(), Instant::now());
    broker.state.lock().fails_below = 4_000;
    assert!(inspect(&worker, 0, locked_at).records(TOKEN.into()).is_err());
    assert_eq!(inspect(&worker, 2, locked_at).records(TOKEN.into()).unwrap().len(), 1);
}

#[test]
fn a_sighting_that_is_stored_after_the_topic_was_read_voids_the_records() {
    let ((_, worker), locked_at) = (start(), Instant::now());
    worker.context.outsiders.lock().has_unrecorded_sighting = true;
    assert!(inspect(&worker, 2, locked_at).records(TOKEN.into()).is_ok_and(|it| it.len() == 1));
    keylane_testkit::wait::until("the sighting is stored", || {
        inspect(&worker, 2, Instant::now()).has_only_insiders().unwrap()
    });
    assert!(inspect(&worker, 2, locked_at).records(TOKEN.into()).unwrap().is_empty());
}
