//! Ordinary events must neither discard the list of an intact partition nor withhold its messages.

use std::time::Instant;

use super::*;

/// Versions of Kafka 0.10.2, whose messages have no leader epoch.
fn remove_leader_epochs(cluster: &Cluster) {
    cluster.set_versions(RDKafkaApiKey::Produce as i16, (0, 2));
    cluster.set_versions(RDKafkaApiKey::Fetch as i16, (0, 3));
    cluster.set_versions(RDKafkaApiKey::ListOffsets as i16, (0, 1));
    cluster.set_versions(RDKafkaApiKey::Metadata as i16, (0, 2));
    cluster.set_versions(RDKafkaApiKey::OffsetForLeaderEpoch as i16, (-1, -1));
}

#[test]
fn a_broker_without_leader_epochs_repeats_nothing() {
    let cluster = Cluster::new_replicated();
    remove_leader_epochs(&cluster);
    let producer = KafkaProducer::builder(cluster.servers()).set("enable.idempotence", "false");
    let producer = producer.set("compression.type", "none").build().unwrap();
    produce(&producer, "t", 0..1_100);
    finish_all_but_one(cluster.assigned(1));
    cluster.mock().partition_leader("t", 0, Some(2)).unwrap();
    let reader = Reader::start(cluster.assigned(1));
    produce(&producer, "t", 1_100..1_110);
    reader.await_number(1_109);
    assert_eq!(reader.stop(), (vec![(1_100, 1_110)], vec![]));
}

/// A lookup that includes the other broker's partition would take the socket timeout, a minute.
#[test]
fn another_brokers_outage_withholds_nothing() {
    let cluster = Cluster::with_brokers(2);
    let producer = cluster.producer();
    let produce = |numbers: Range<u64>| {
        let sent = producer.send_all(|bulk| {
            for number in numbers.map(|number| number.to_string()) {
                let record = Record::to("t").partition(0).key(number.as_bytes());
                bulk.push(record.payload(number.as_bytes()))?;
            }
            Ok(())
        });
        sent.unwrap();
    };
    produce(0..1_100);
    finish_all_but_one(cluster.assigned(2));
    produce(1_100..1_110);
    cluster.mock().broker_down(2).unwrap();
    // If the member joins twice, the mock makes it wait for nearly a session.
    let source = KafkaSource::builder(cluster.servers(), "g").subscribe(["^t.*"]);
    let source = source.set("session.timeout.ms", "6000").set("heartbeat.interval.ms", "500");
    let start = Instant::now();
    let reader = Reader::start(source);
    reader.await_number(1_109);
    assert!(start.elapsed() < TIMEOUT / 3, "it took {:?}", start.elapsed());
    assert_eq!(reader.stop(), (vec![(1_100, 1_110)], vec![]));
}

mod real_broker {
    use super::*;

    /// Each eager rebalance returns the partition to the member whose instance id sorts first.
    #[test]
    #[ignore = "needs KEYLANE_KAFKA"]
    fn rebalances_repeat_nothing() {
        let broker = Broker::with_topic("rebalanced-list", 1, &[]);
        let producer = broker.producer();
        produce(&producer, &broker.topic, 0..1_100);
        let member = |id: &str| {
            let source = broker.source().set("partition.assignment.strategy", "range");
            source.set("session.timeout.ms", "30000").set("group.instance.id", id)
        };
        let starts = Shared::default();
        let observed = Arc::clone(&starts);
        let reader = Reader::observed(member("a"), move |event| {
            if matches!(event, Event::Started { .. }) {
                observed.lock().push(());
            }
        });
        reader.await_number(1_099);
        let others = [("b", 1_200), ("c", 1_300)].map(|(id, end)| {
            let before = starts.lock().len();
            let other = Reader::start(member(id));
            wait_for("the partition has returned", || starts.lock().len() > before);
            produce(&producer, &broker.topic, end - 100..end);
            reader.await_number(end - 1);
            other
        });
        for other in others {
            assert_eq!(other.stop(), (vec![], vec![]));
        }
        assert_eq!(reader.stop(), (vec![(0, STUCK), (STUCK + 1, 1_300)], vec![]));
    }

    /// The list reaches past the last message, over a commit marker and an aborted transaction.
    #[test]
    #[ignore = "needs KEYLANE_KAFKA"]
    fn transaction_markers_at_the_end_discard_no_list() {
        let broker = Broker::with_topic("markers", 1, &[]);
        let topic = &broker.topic;
        let transaction = broker.transactional();
        transaction.begin_transaction().unwrap();
        for number in (0..1_100).map(|number| number.to_string()) {
            transaction.send(BaseRecord::to(topic).key(&number).payload(&number)).unwrap();
        }
        transaction.commit_transaction(TIMEOUT).unwrap();
        broker.abort_one(0);
        let source = KafkaSource::builder(&broker.servers, topic).assign([(topic, 0)]);
        finish_all_but_one(source.clone());
        let reader = Reader::start(source);
        wait_for("it has read everything", || reader.consumer.metrics().pulled >= 1_000);
        produce(&broker.producer(), topic, 1_100..1_110);
        reader.await_number(1_109);
        assert_eq!(reader.stop(), (vec![(1_100, 1_110)], vec![]));
    }

    /// Compaction removes messages that the member has read and listed.
    #[test]
    #[ignore = "needs KEYLANE_KAFKA"]
    fn a_replay_after_compaction_is_no_truncation() {
        let compacted = [
            ("cleanup.policy", "compact"),
            ("segment.ms", "100"),
            ("min.cleanable.dirty.ratio", "0.01"),
        ];
        let broker = Broker::with_topic("compacted-list", 1, &compacted);
        let queue = broker.queue(0);
        let producer = broker.producer();
        produce(&producer, &broker.topic, 0..1_100);
        let mut member = Member::joined(broker.source(), 1);
        member.until("it is read", |member| member.count() == 1_100);
        member.commit(commit(queue, STUCK, "list")).unwrap();
        produce(&producer, &broker.topic, 200..1_100);
        let start = Instant::now();
        for end in 2_001.. {
            std::thread::sleep(Duration::from_millis(300));
            produce(&producer, &broker.topic, 0..1); // Rolls the segment.
            let before = member.count();
            member.positions.clear();
            member.source.seek(queue, SeekTo::Position(position(STUCK)));
            member.until("it is read again", |member| {
                member.positions.get(&queue) == Some(&position(end)) || !member.resets.is_empty()
            });
            assert!(member.resets.is_empty(), "{:?}", member.resets);
            if !member.offsets(queue)[before..].contains(&1_099) {
                break;
            }
            assert!(start.elapsed() < 2 * TIMEOUT, "it was never compacted");
        }
    }
}
