//! What a member reports about its group protocol.

use keylane_kafka::KafkaSource;
use keylane_source::{Source, SourceStatus};
use rdkafka::types::{RDKafkaApiKey, RDKafkaRespErr};

use crate::cluster::Cluster;
use crate::fetch::COOPERATIVE;
use crate::member::Member;
use crate::observed::warnings;

const CONSUMER_GROUP_HEARTBEAT: i16 = 68;

fn has_trouble(member: &Member, text: &str) -> bool {
    matches!(member.source.status(), SourceStatus::Trouble(it) if it.to_string().contains(text))
}

#[test]
fn a_member_with_the_default_protocol_joins_without_a_warning() {
    warnings("");
    let cluster = Cluster::new(2);
    Member::joined(KafkaSource::builder(cluster.servers(), "is-default").subscribe(["t"]), 2);
    assert_eq!(warnings("is-default"), [""; 0]);
}

#[test]
fn a_member_whose_assignor_the_group_lacks_says_how_to_switch() {
    let cluster = Cluster::new(1);
    let refused = RDKafkaRespErr::RD_KAFKA_RESP_ERR_INCONSISTENT_GROUP_PROTOCOL;
    cluster.fail(RDKafkaApiKey::JoinGroup, &[refused; 100]);
    let mut member = Member::new(cluster.source().set(COOPERATIVE.0, COOPERATIVE.1));
    member.until("it is refused", |it| has_trouble(it, "another partition.assignment.strategy"));
}

#[test]
fn kip_848_on_a_broker_without_it_is_named_until_the_broker_has_it() {
    // Kafka 3.7 to 3.9 have only version 0 of the request, and earlier ones none.
    for versions in [(-1, -1), (0, 0)] {
        let cluster = Cluster::new(1);
        cluster.set_versions(CONSUMER_GROUP_HEARTBEAT, versions);
        let source = KafkaSource::builder(cluster.servers(), "g").subscribe(["t"]);
        let mut member = Member::new(source.set("group.protocol", "consumer"));
        member.until("it is named", |it| has_trouble(it, "not support group.protocol=consumer"));
        cluster.set_versions(CONSUMER_GROUP_HEARTBEAT, (1, 1));
        member.until("it joins", |it| it.owned.len() == 1);
        assert!(matches!(member.source.status(), SourceStatus::Working));
    }
}

#[test]
fn kip_848_on_a_broker_that_has_disabled_it_is_named() {
    let cluster = Cluster::new(1);
    cluster.fail_heartbeats(RDKafkaRespErr::RD_KAFKA_RESP_ERR_UNSUPPORTED_VERSION);
    let source = KafkaSource::builder(cluster.servers(), "g").subscribe(["t"]);
    let mut member = Member::new(source.set("group.protocol", "consumer"));
    member.until("it is named", |it| has_trouble(it, "not support group.protocol=consumer"));
}
