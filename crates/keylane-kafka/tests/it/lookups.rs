//! Offset lookups while brokers fail: a failed lookup is retried and never becomes a position.

use rdkafka::types::{RDKafkaApiKey, RDKafkaRespErr};

use crate::cluster::Cluster;
use crate::member::{Member, position};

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
