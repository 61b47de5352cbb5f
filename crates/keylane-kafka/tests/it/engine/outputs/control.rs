//! Seek, pause and consume-to-end, with outputs, transaction markers and empty partitions.

use std::ops::Range;

use keylane::{Consumer, Event, Message, SeekTo, StartFrom, listen};
use keylane_kafka::KafkaProducer;
use rdkafka::producer::{BaseRecord, Producer};

use super::{ANSWER, Flow, Guarantee, PARTITIONS, STOP, copy};
use crate::member::position;
use crate::observed::{Shared, events, wait_for};

/// Message `n` has this timestamp plus `n`. It is in the future, because a lookup would otherwise
/// find a transaction marker first.
static START_MS: std::sync::LazyLock<i64> = std::sync::LazyLock::new(|| {
    i64::try_from(std::time::UNIX_EPOCH.elapsed().unwrap().as_millis()).unwrap() + 1_800_000
});

impl Flow {
    /// Writes messages of one key in a transaction, and waits for its marker.
    fn transact(&self, partition: u8, numbers: Range<i64>, commits: bool) {
        let end = || self.stage.progress(PARTITIONS)[usize::from(partition)].1;
        let expected = end() + numbers.end - numbers.start + 1;
        let (producer, key) = (self.stage.broker.transactional(), partition.to_string());
        producer.begin_transaction().unwrap();
        for n in numbers {
            let record = BaseRecord::to(&self.stage.broker.topic).partition(partition.into());
            let payload = n.to_string();
            producer.send(record.key(&key).payload(&payload).timestamp(*START_MS + n)).unwrap();
        }
        producer.flush(ANSWER).unwrap();
        if commits {
            producer.commit_transaction(ANSWER).unwrap();
        } else {
            producer.abort_transaction(ANSWER).unwrap();
        }
        wait_for("the marker is written", || end() == expected);
    }

    fn copier(&self, from: StartFrom, stops_at_end: bool) -> (Consumer, Shared<Event>) {
        let (topic, (observer, events)) = (self.outputs.topic.clone(), events());
        let producer = KafkaProducer::builder(&self.outputs.servers);
        let source = self.patient_source().outputs(producer, &topic).build().unwrap();
        let builder = Consumer::builder(source).shards(2).observer(observer).start_from(from);
        let listener = listen::each(move |message: &Message, _| Ok(copy(message, &topic)));
        (builder.stop_at_end(stops_at_end).start(listener).unwrap(), events)
    }

    /// Returns how many messages were handled.
    fn copy_to_end(&self, from: StartFrom) -> u64 {
        let (consumer, _) = self.copier(from, true);
        wait_for("the consumer stops", || !consumer.health().live);
        assert!(consumer.wait().unwrap().all_committed());
        consumer.metrics().succeeded
    }
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn consuming_to_the_end_passes_markers_and_empty_partitions() {
    let flow = Flow::new("to-the-end", Guarantee::ExactlyOnce);
    assert_eq!(flow.copy_to_end(StartFrom::Earliest), 0);
    flow.transact(0, 0..300, true);
    flow.transact(1, 0..5, false);
    flow.transact(2, 0..7, true);
    flow.transact(2, 7..9, false);
    assert_eq!(flow.copy_to_end(StartFrom::Earliest), 307);
    assert_eq!(flow.copy_to_end(StartFrom::Earliest), 0);
    flow.verdict(307);
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn consuming_to_the_end_stops_if_nothing_follows_the_start() {
    for from in [StartFrom::Earliest, StartFrom::Latest] {
        let flow = Flow::new("nothing-left", Guarantee::ExactlyOnce);
        flow.transact(0, 0..5, true);
        flow.stage.broker.delete_before(0, 6);
        assert_eq!(flow.copy_to_end(from), 0);
    }
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn seeks_replay_exactly_their_range_and_a_pause_duplicates_no_output() {
    let flow = Flow::new("control", Guarantee::ExactlyOnce);
    let (queue, empty) = (flow.stage.broker.queue(0), flow.stage.broker.queue(3));
    flow.transact(0, 0..10, true);
    let (consumer, events) = flow.copier(StartFrom::Earliest, false);
    let count = |kind: fn(&Event) -> bool| events.lock().iter().filter(|it| kind(it)).count();
    let handled = |n| wait_for("messages are handled", || consumer.metrics().succeeded >= n);
    let seek = |queue, to| {
        let seeks = || count(|event| matches!(event, Event::Sought { .. }));
        let before = seeks();
        wait_for("the seek is accepted", || consumer.seek(queue, to).is_ok());
        wait_for("the seek is confirmed", || seeks() > before);
    };
    handled(10);
    consumer.pause_queue(queue).unwrap();
    wait_for("the pause", || count(|event| matches!(event, Event::QueuePaused { .. })) == 1);
    flow.transact(0, 10..20, true);
    flow.transact(1, 0..1, true);
    wait_for("another partition continues", || flow.stage.progress(2)[1].0 == Some(2));
    assert_eq!(consumer.metrics().succeeded, 11);
    consumer.resume_queue(queue).unwrap();
    flow.verdict(21);

    // Offsets 10 and 21 are markers. Each replay ends at the offset that is already committed.
    seek(queue, SeekTo::Position(position(10)));
    handled(31);
    seek(queue, SeekTo::TimestampMs(*START_MS + 17));
    handled(34);
    seek(queue, SeekTo::Position(position(21)));
    seek(empty, SeekTo::TimestampMs(*START_MS));
    assert!(consumer.seek(queue, SeekTo::Position(position(23))).is_err());
    flow.transact(0, 20..21, true);
    flow.stage.until_committed(PARTITIONS);
    consumer.stop(STOP).unwrap();
    let stored = flow.read(&flow.outputs.topic).into_iter().filter(|(key, _)| key == "0");
    let expected = (0..20).chain(10..20).chain(17..21);
    assert_eq!(Vec::from_iter(stored.map(|(_, n)| n)), Vec::from_iter(expected));
}
