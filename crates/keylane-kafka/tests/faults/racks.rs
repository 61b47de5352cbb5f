//! A member with `client.rack`, for which librdkafka takes a missing broker for a change of its topics.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::SeqCst};
use std::time::Duration;

use keylane::{Consumer, Event, Message, Outcome, listen};
use keylane_kafka::{KafkaSource, KafkaSourceBuilder};
use rdkafka::mocking::MockCoordinator;

use crate::cluster::NODES;
use crate::mock::Mock;
use crate::topics::retry;

/// Longer than the interval at which members look for new partitions and topics.
const OUTAGE: Duration = Duration::from_secs(25);

/// Three brokers in three racks. Each has a replica of the topic `orders`, and the first one leads.
fn cluster() -> Mock {
    let mock = Mock::start(3);
    mock.api().create_topic("orders", 1, 3).unwrap();
    mock.api().partition_leader("orders", 0, Some(1)).unwrap();
    mock.api().coordinator(MockCoordinator::Group("g".to_owned()), 1).unwrap();
    for node in NODES {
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
    let revocations = Arc::new(AtomicU32::new(0));
    let counter = Arc::clone(&revocations);
    let builder = Consumer::builder(subscribe(source).build().unwrap());
    let builder = builder.observer(move |event: &Event| {
        if matches!(event, Event::Revoking { .. } | Event::Lost { .. }) {
            counter.fetch_add(1, SeqCst);
        }
    });
    let consumer = builder.start(listen::each(|_: &Message, _| Ok(Outcome::Done))).unwrap();
    await_partitions(&consumer, 1);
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

#[test]
fn new_topics_are_found() {
    let mocks = [cluster(), cluster()];
    let by_name = join(&mocks[0], |source| source.subscribe(["orders", "orders-eu"]));
    let by_pattern = join(&mocks[1], |source| source.subscribe_pattern("^orders"));
    mocks.iter().for_each(|mock| mock.api().create_topic("orders-eu", 2, 3).unwrap());
    await_partitions(&by_name.0, 3);
    await_partitions(&by_pattern.0, 3);
}
