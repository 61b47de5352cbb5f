//! A group moves to another cluster, or its members' server addresses are redirected to one.

use std::sync::Arc;
use std::time::Duration;

use keylane::{Consumer, Message, Outcome, listen};
use keylane_kafka::{KafkaSource, Record};
use keylane_testkit::wait::until;
use parking_lot::Mutex;
use rdkafka::consumer::{BaseConsumer, CommitMode, Consumer as _};
use rdkafka::{ClientConfig, Offset, TopicPartitionList};

use crate::cluster::Cluster;

/// Consumes the payloads 0 to 199, and switches to a cluster that has those from `first` to 209.
/// Returns the payloads that are delivered there.
fn after_switch(first: u64, committed: Option<i64>) -> Vec<u64> {
    let [primary, mirror] = [(); 2].map(|()| Cluster::new(1));
    primary.fill(0, 0..200);
    mirror.fill(0, first..210);
    if let Some(offset) = committed {
        let mut config = ClientConfig::new();
        config.set("bootstrap.servers", mirror.servers()).set("group.id", "g");
        let mut offsets = TopicPartitionList::new();
        offsets.add_partition_offset("t", 0, Offset::Offset(offset)).unwrap();
        config.create::<BaseConsumer>().unwrap().commit(&offsets, CommitMode::Sync).unwrap();
    }
    mirror.mock().broker_down(1).unwrap();
    let source = KafkaSource::builder(format!("{},{}", primary.servers(), mirror.servers()), "g")
        .subscribe(["t"])
        .set("session.timeout.ms", "4000")
        .set("reconnect.backoff.max.ms", "200");
    let seen = Arc::<Mutex<Vec<u64>>>::default();
    let shared = Arc::clone(&seen);
    let listener = listen::each(move |message: &Message, _| {
        shared.lock().push(str::from_utf8(message.payload().unwrap())?.parse()?);
        Ok(Outcome::Done)
    });
    let builder = Consumer::builder(source.build().unwrap());
    let consumer = builder.commit_interval(Duration::from_millis(10)).start(listener).unwrap();
    until("the primary's messages", || seen.lock().last() == Some(&199));
    // The mock would store a pending commit of a member that it does not know; Kafka refuses that.
    until("the commit", || {
        consumer.metrics().queues.iter().any(|it| it.committed.is_some_and(|at| at.get() == 200))
    });
    primary.mock().broker_down(1).unwrap();
    seen.lock().clear();
    mirror.mock().broker_up(1).unwrap();
    until("the mirror's messages", || seen.lock().last() == Some(&209));
    seen.lock().clone()
}

#[test]
fn the_consumer_continues_at_that_clusters_commit() {
    std::thread::scope(|scope| {
        for (first, committed, from) in [(0, Some(200), 200), (150, Some(45), 195), (5, None, 5)] {
            scope.spawn(move || {
                assert_eq!(after_switch(first, committed), Vec::from_iter(from..210))
            });
        }
    });
}

/// Consumes the topic to its end, and returns the number of messages.
fn consume(cluster: &Cluster) -> u64 {
    let builder = Consumer::builder(cluster.assigned(1).build().unwrap()).stop_at_end(true);
    builder.start(listen::each(|_, _| Ok(Outcome::Done))).unwrap().wait().unwrap().finished
}

fn copy_commit(primary: &Cluster, mirror: &Cluster) {
    let client = |cluster: &Cluster| -> BaseConsumer {
        let mut config = ClientConfig::new();
        config.set("bootstrap.servers", cluster.servers()).set("group.id", "g").create().unwrap()
    };
    let mut partitions = TopicPartitionList::new();
    partitions.add_partition("t", 0);
    let commit = client(primary).committed_offsets(partitions, Duration::from_secs(60)).unwrap();
    assert!(commit.elements()[0].metadata().contains(";topic-id="));
    client(mirror).commit(&commit, CommitMode::Sync).unwrap();
}

#[test]
fn a_new_process_continues_at_a_commit_that_was_copied_with_its_metadata() {
    let [primary, mirror] = [(); 2].map(|()| Cluster::new(1));
    primary.fill(0, 0..200);
    mirror.fill(0, 0..210);
    assert_eq!(consume(&primary), 200);
    copy_commit(&primary, &mirror);
    assert_eq!(consume(&mirror), 10);
}

/// Offsets 1 to 99 are finished on the primary, and name other messages on the mirror.
#[test]
fn a_list_of_finished_messages_counts_only_on_its_own_cluster() {
    let [primary, mirror] = [(); 2].map(|()| Cluster::new(1));
    for cluster in [&primary, &mirror] {
        let producer = cluster.producer();
        producer.send(Record::to("t").key(b"stuck").payload(b"x")).unwrap();
        cluster.fill(0, 1..100);
    }
    let builder = |cluster: &Cluster| Consumer::builder(cluster.assigned(1).build().unwrap());
    let listener = listen::each(|message, _| match message.key() {
        Some(_) => Ok(Outcome::TryLater(Duration::from_secs(600))),
        None => Ok(Outcome::Done),
    });
    let consumer = builder(&primary).start(listener).unwrap();
    until("the other messages", || consumer.metrics().succeeded == 99);
    consumer.stop(Duration::from_secs(20)).unwrap();
    copy_commit(&primary, &mirror);
    assert_eq!([consume(&primary), consume(&mirror)], [1, 100]);
}
