//! A member with `client.rack`, for which librdkafka mistakes a missing broker for a topic change.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::SeqCst};
use std::time::{Duration, Instant};

use keylane::{Consumer, Event, Message, Outcome, listen};
use keylane_kafka::{KafkaSource, KafkaSourceBuilder};
use keylane_lab::brokers::{Brokers, Mock, Node, Placement, unique_name};
use rdkafka::mocking::MockCoordinator;

use super::{partitions, produce, retry};
use crate::stages::{Cluster, skips_long_form};

/// Longer than the interval at which members look for new partitions and topics.
const OUTAGE: Duration = Duration::from_secs(25);

/// Three brokers in three racks. Each has a replica of the topic `orders`, and the first one leads.
fn cluster() -> Mock {
    let mock = Mock::start(3);
    mock.api().create_topic("orders", 1, 3).unwrap();
    mock.api().partition_leader("orders", 0, Some(1)).unwrap();
    mock.api().coordinator(MockCoordinator::Group("g".to_owned()), 1).unwrap();
    for node in 1..=3 {
        mock.api().broker_rack(node, &format!("rack-{node}")).unwrap();
    }
    mock
}

/// Starts a member of an eager group, and counts its revocations.
fn join(
    mock: &Mock,
    subscribe: fn(KafkaSourceBuilder) -> KafkaSourceBuilder,
) -> (Consumer, Arc<AtomicU32>) {
    let source = KafkaSource::builder(mock.api().bootstrap_servers(), "g")
        .set("client.rack", "rack-1")
        .set("session.timeout.ms", "10000");
    start(subscribe(source), 1)
}

fn start(source: KafkaSourceBuilder, partitions: usize) -> (Consumer, Arc<AtomicU32>) {
    let revocations = Arc::new(AtomicU32::new(0));
    let counter = Arc::clone(&revocations);
    let builder = Consumer::builder(source.build().unwrap());
    let builder = builder.observer(move |event: &Event| {
        if matches!(event, Event::Revoking { .. } | Event::Lost { .. }) {
            counter.fetch_add(1, SeqCst);
        }
    });
    let consumer = builder.start(listen::each(|_: &Message, _| Ok(Outcome::Done))).unwrap();
    await_partitions(&consumer, partitions);
    (consumer, revocations)
}

fn await_partitions(consumer: &Consumer, count: usize) {
    retry("await the assignment", || {
        let assigned = consumer.metrics().queues.len();
        if assigned == count { Ok(()) } else { Err(assigned) }
    });
}

#[test]
#[ignore = "long: cargo xtask ci --only scenarios"]
fn a_broker_that_is_down_causes_no_rebalance() {
    let mocks = [cluster(), cluster()];
    let by_name = join(&mocks[0], |source| source.subscribe(["orders"]));
    let by_pattern = join(&mocks[1], |source| source.subscribe_pattern("^orders"));
    mocks.iter().for_each(|mock| mock.api().broker_down(3).unwrap());
    std::thread::sleep(OUTAGE);
    assert_eq!([by_name.1.load(SeqCst), by_pattern.1.load(SeqCst)], [0, 0]);
}

/// The eager member would report any rebalance as a revocation.
#[test]
#[ignore = "needs KEYLANE_KAFKA_CLUSTER"]
fn a_rolling_restart_of_a_real_cluster_causes_no_rebalance_and_no_stall() {
    if skips_long_form() {
        return;
    }
    let cluster = Cluster::reserve();
    let topic = unique_name("racks");
    cluster.create_topic(&topic, 3, Placement::AllBrokers).unwrap();
    let members = ["range", "cooperative-sticky"].map(|assignor| {
        let source = KafkaSource::builder(cluster.address(), unique_name(assignor));
        let source = source.set("client.rack", "rack-1").subscribe([&topic]);
        start(source.set("partition.assignment.strategy", assignor), 3)
    });
    let mut sent = 0;
    let mut deliver = |count: u32| {
        produce(&cluster.address(), &partitions(&topic, count), 1, "payload");
        sent += u64::from(count);
        retry("await the messages", || {
            let handled = members.each_ref().map(|member| member.0.metrics().succeeded);
            if handled == [sent; 2] { Ok(()) } else { Err(handled) }
        });
    };
    for node in 1..=3 {
        cluster.end(Node::Number(node), "TERM").unwrap();
        let down_at = Instant::now();
        deliver(3);
        println!("without node {node}: delivered after {:.1?}", down_at.elapsed());
        std::thread::sleep(OUTAGE.saturating_sub(down_at.elapsed()));
        cluster.up().unwrap();
        retry("await the replicas", || cluster.is_in_sync().then_some(()).ok_or("out of sync"));
    }
    deliver(3);
    assert_eq!(members.each_ref().map(|member| member.1.load(SeqCst)), [0, 0]);

    cluster.grow_topic(&topic, 4).unwrap();
    let grown_at = Instant::now();
    members.iter().for_each(|member| await_partitions(&member.0, 4));
    deliver(4);
    println!("the added partition was read after {:.1?}", grown_at.elapsed());
    drop(members);
    cluster.discard_topics(&[&topic]);
}

#[test]
fn a_member_with_a_rack_finds_new_topics_by_name_and_by_pattern() {
    let mocks = [cluster(), cluster()];
    let by_name = join(&mocks[0], |source| source.subscribe(["orders", "orders-eu"]));
    let by_pattern = join(&mocks[1], |source| source.subscribe_pattern("^orders"));
    mocks.iter().for_each(|mock| mock.api().create_topic("orders-eu", 2, 3).unwrap());
    await_partitions(&by_name.0, 3);
    await_partitions(&by_pattern.0, 3);
}
