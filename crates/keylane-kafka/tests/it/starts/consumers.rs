//! Where a consumer starts with `Latest`, and with `auto.offset.reset=none`.

use std::sync::Arc;
use std::time::Duration;

use keylane::{Consumer, ConsumerBuilder, Outcome, StartFrom, listen};
use keylane_kafka::{ClientProperties, KafkaSource, KafkaSourceBuilder, Record};
use rdkafka::types::{RDKafkaApiKey, RDKafkaRespErr};

use crate::cluster::Cluster;
use crate::member::{Member, commit, queue};
use crate::observed::{Shared, wait_for};

const STOP: Duration = Duration::from_secs(20);

fn builder(source: KafkaSourceBuilder) -> ConsumerBuilder {
    Consumer::builder(source.build().unwrap()).shards(1)
}

/// Starts a consumer, and returns it with the offsets that it receives.
fn start(builder: ConsumerBuilder) -> (Consumer, Shared<u64>) {
    let offsets = Shared::default();
    let seen = Arc::clone(&offsets);
    let listener = listen::each(move |message, _| {
        seen.lock().push(message.offset().get());
        Ok(Outcome::Done)
    });
    (builder.start(listener).unwrap(), offsets)
}

/// Makes the next member wait for about a second before it joins.
fn delay_join(cluster: &Cluster) {
    let loading = RDKafkaRespErr::RD_KAFKA_RESP_ERR_COORDINATOR_LOAD_IN_PROGRESS;
    cluster.fail(RDKafkaApiKey::JoinGroup, &[loading]);
}

/// Waits until the consumer has reached `end`, and stops it.
fn stop_at(consumer: &Consumer, end: u64) {
    wait_for("the end", || {
        consumer.metrics().queues.iter().any(|it| it.watermark.is_some_and(|at| at.get() == end))
    });
    consumer.stop(STOP).unwrap();
}

#[test]
fn latest_skips_nothing_that_is_sent_after_the_start() {
    let latest = ClientProperties::parse("auto.offset.reset=latest").unwrap();
    for is_pattern in [false, true] {
        let cluster = Cluster::new(1);
        cluster.fill(0, 0..10);
        delay_join(&cluster);
        let (consumer, offsets) = start(match is_pattern {
            true => {
                let source = KafkaSource::builder(cluster.servers(), "g").subscribe_pattern("^t$");
                builder(source.properties(&latest))
            }
            false => builder(cluster.source()).start_from(StartFrom::Latest),
        });
        cluster.fill(0, 10..110);
        stop_at(&consumer, 110);
        assert_eq!(*offsets.lock(), Vec::from_iter(10..110), "{is_pattern}");
    }
}

/// A group with members refuses the commit of a client that has not joined it.
#[test]
fn latest_skips_nothing_if_the_start_cannot_be_stored_before_the_join() {
    let cluster = Cluster::new(1);
    cluster.fill(0, 0..10);
    delay_join(&cluster);
    let refusal = RDKafkaRespErr::RD_KAFKA_RESP_ERR_UNKNOWN_MEMBER_ID;
    cluster.fail(RDKafkaApiKey::OffsetCommit, &[refusal]);
    let (consumer, offsets) = start(builder(cluster.source()).start_from(StartFrom::Latest));
    cluster.fill(0, 10..110);
    stop_at(&consumer, 110);
    assert_eq!(*offsets.lock(), Vec::from_iter(10..110));
}

#[test]
fn latest_holds_for_a_later_member_and_moves_no_existing_group() {
    let cluster = Cluster::new(1);
    cluster.fill(0, 0..10);
    delay_join(&cluster);
    let latest = || builder(cluster.source()).start_from(StartFrom::Latest);
    let (first, _) = start(latest());
    // The stop may fail to leave a group that the member has not joined yet.
    drop(first.stop(STOP));
    cluster.fill(0, 10..110);
    let (second, offsets) = start(latest());
    stop_at(&second, 110);
    assert_eq!(*offsets.lock(), Vec::from_iter(10..110));
}

#[test]
fn latest_reads_a_topic_that_is_created_after_the_start_from_its_first_message() {
    let cluster = Cluster::new(1);
    delay_join(&cluster);
    let source = KafkaSource::builder(cluster.servers(), "g").subscribe(["late"]);
    let source = source.set("topic.metadata.refresh.interval.ms", "300");
    let (consumer, offsets) = start(builder(source).start_from(StartFrom::Latest));
    cluster.mock().create_topic("late", 1, 1).unwrap();
    cluster.producer().send(Record::to("late").payload(b"x")).unwrap();
    stop_at(&consumer, 1);
    assert_eq!(*offsets.lock(), [0]);
}

fn backfill(source: KafkaSourceBuilder, reset: &str) -> ConsumerBuilder {
    let file = ClientProperties::parse(&format!("auto.offset.reset={reset}")).unwrap();
    builder(source.properties(&file)).stop_at_end(true)
}

#[test]
fn without_a_reset_policy_a_group_without_offsets_stops_until_it_is_given_a_start() {
    for reset in ["none", "error"] {
        let cluster = Cluster::new(1);
        cluster.fill(0, 0..10);
        let (consumer, offsets) = start(backfill(cluster.assigned(1), reset).stop_at_end(false));
        wait_for("a refusal or a call", || !consumer.health().live || !offsets.lock().is_empty());
        let error = consumer.stop(STOP).unwrap_err().to_string();
        let expected = "group g has no offsets in topic t, and auto.offset.reset is none";
        assert!(error.contains(expected) && error.contains("start_from"), "{error}");
        assert_eq!(offsets.lock().len(), 0);

        let explicit = backfill(cluster.assigned(1), reset).start_from(StartFrom::Earliest);
        assert_eq!(start(explicit).0.wait().unwrap().finished, 10);
        cluster.fill(0, 10..13);
        assert_eq!(start(backfill(cluster.assigned(1), reset)).0.wait().unwrap().finished, 3);
    }
}

#[test]
fn without_a_reset_policy_an_added_partition_starts_at_its_first_message() {
    let cluster = Cluster::new(2);
    cluster.fill(0, 0..10);
    cluster.fill(1, 0..5);
    Member::joined(cluster.assigned(1), 1).commit(commit(queue(0), 8, "")).unwrap();
    let (consumer, _) = start(backfill(cluster.source(), "none"));
    assert_eq!(consumer.wait().unwrap().finished, 2 + 5);
}
