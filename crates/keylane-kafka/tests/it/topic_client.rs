//! Reading and writing a topic without a group.

use keylane_kafka::{ClientProperties, KafkaTopics};
use keylane_source::{Message, Offset, TopicClient};
use rdkafka::types::{RDKafkaApiKey, RDKafkaRespErr};

use crate::cluster::Cluster;
use crate::member::{position, queue};

fn client(cluster: &Cluster, properties: &str) -> KafkaTopics {
    KafkaTopics::new(cluster.servers(), &ClientProperties::parse(properties).unwrap()).unwrap()
}

#[test]
fn a_failed_lookup_of_the_first_offset_is_not_an_empty_partition() {
    let cluster = Cluster::new(1);
    cluster.fill(0, 0..5);
    let mut topics = client(&cluster, "");
    for _ in 0..50 {
        cluster.fail(RDKafkaApiKey::ListOffsets, &[RDKafkaRespErr::RD_KAFKA_RESP_ERR_UNKNOWN]);
        let error = topics.queues("t").unwrap_err();
        assert!(error.to_string().starts_with("look up the offsets of t/0"), "{error}");
    }
    assert_eq!(topics.queues("t").unwrap(), [(queue(0), position(0)..position(5))]);
}

#[test]
fn an_impossible_topic_name_is_an_error() {
    let cluster = Cluster::new(1);
    for name in ["t".repeat(600), "t\0".to_owned()] {
        assert!(client(&cluster, "").queues(&name).unwrap_err().is_fatal());
    }
}

#[test]
fn successful_deliveries_are_reported_whatever_the_properties_say() {
    let cluster = Cluster::new(1);
    let message = Message::new(queue(0), Offset::new(0).unwrap());
    client(&cluster, "delivery.report.only.error=true").publish("t", &[message]).unwrap();
}
