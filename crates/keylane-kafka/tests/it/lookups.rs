//! Offset lookups while brokers fail: a failed lookup is retried and never becomes a position.

use keylane_source::{Committed, SeekTo, Source};
use rdkafka::types::{RDKafkaApiKey, RDKafkaRespErr};

use crate::cluster::Cluster;
use crate::member::{Member, position, queue};
use crate::real_broker::Broker;

#[test]
fn a_connection_that_drops_during_the_start_lookup_skips_nothing() {
    let cluster = Cluster::with_brokers(3);
    (0..3).for_each(|partition| cluster.fill(partition, 0..100));
    cluster.fail(RDKafkaApiKey::ListOffsets, &[RDKafkaRespErr::RD_KAFKA_RESP_ERR__TRANSPORT]);
    let mut member = Member::new(cluster.assigned(3));
    member.until("all partitions are at their end", |m| {
        m.positions.values().filter(|at| **at == position(100)).count() == 3
    });
    assert_eq!(member.count(), 300);
}

#[test]
fn a_broker_that_is_down_at_the_start_delays_only_its_partition() {
    let cluster = Cluster::with_brokers(3);
    (0..3).for_each(|partition| cluster.fill(partition, 0..100));
    cluster.mock().broker_down(3).unwrap();
    let mut member = Member::new(cluster.assigned(3));
    member.until("two partitions are read", |m| m.count() == 200);
    cluster.mock().broker_up(3).unwrap();
    member.until("the third is at its end", |m| m.positions.get(&queue(2)) == Some(&position(100)));
    assert_eq!(member.count(), 300);
}

#[test]
fn a_source_that_starts_before_its_broker_survives_the_lookup_timeout() {
    let cluster = Cluster::new(1);
    cluster.fill(0, 0..10);
    cluster.mock().broker_down(1).unwrap();
    let mut member = Member::joined(cluster.assigned(1), 1);
    assert!(matches!(member.owned[&queue(0)], Committed::Failed(_)));
    cluster.mock().broker_up(1).unwrap();
    member.until("it is read", |m| m.count() == 10);
    member.source.look_up_committed(queue(0));
    member.until("the lookup completes", |m| !m.looked_up.is_empty());
    assert!(matches!(member.looked_up[0].1, Committed::None));
}

#[test]
fn many_partitions_out_of_range_are_each_reset_and_read_once() {
    let cluster = Cluster::new(64);
    let producer = cluster.producer();
    let sent = producer.send_all(|bulk| {
        for partition in 0..64 {
            bulk.push(keylane_kafka::Record::to("t").partition(partition))?;
        }
        Ok(())
    });
    sent.unwrap();
    let mut member = Member::new(cluster.source().set("session.timeout.ms", "30000"));
    member.starts = false;
    member.until("they are assigned", |m| m.owned.len() == 64);
    let start = std::time::Instant::now();
    (0..64).for_each(|index| member.source.seek(queue(index), SeekTo::Position(position(1_000))));
    // One partition restarts while the others still wait for their seek.
    member.until("all are reset", |m| m.resets.len() >= 64);
    member.source.seek(queue(0), SeekTo::Position(position(0)));
    member.until("the first is read", |m| m.count() == 1);
    cluster.fill(0, 1..2);
    member.until("it continues", |m| m.count() == 2);
    (1..64).for_each(|index| member.source.seek(queue(index), SeekTo::Position(position(0))));
    member.until("all are read", |m| m.count() >= 65);
    println!("64 resets took {:?}", start.elapsed());
    assert_eq!((member.resets.len(), member.count()), (64, 65));
}

#[test]
fn the_first_offset_is_looked_up_on_demand() {
    let cluster = Cluster::new(1);
    cluster.fill(0, 0..10);
    let mut member = Member::joined(cluster.source(), 1);
    assert_eq!(member.source.queue_info(queue(0)).begin, None);
    member.until("the lookup", |it| it.source.queue_info(queue(0)).begin == Some(position(0)));
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn the_first_offset_of_a_paused_partition_follows_retention() {
    let broker = Broker::with_topic("begins", 1, &[]);
    broker.fill(0, 0..10);
    let (mut member, queue) = (Member::joined(broker.source(), 1), broker.queue(0));
    member.source.pause(queue);
    member.until("the lookup", |it| it.source.queue_info(queue).begin == Some(position(0)));
    broker.delete_before(0, 7);
    member.until("the refresh", |it| it.source.queue_info(queue).begin == Some(position(7)));
}
