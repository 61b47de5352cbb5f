//! A group that starts at `latest` returns after Kafka has deleted its offsets.

use keylane_kafka::{ClientProperties, KafkaTopics};
use keylane_source::TopicClient;
use rdkafka::ClientConfig;
use rdkafka::admin::{AdminClient, AdminOptions};

use super::cluster::Cluster;
use crate::group::member::until;

/// A static member would stay in the group after its stop.
const SETTINGS: &[(&str, &str)] =
    &[("START_FROM", "latest"), ("KAFKA__PROPERTIES__GROUP_INSTANCE_ID", "")];

fn produce(group: &mut Cluster, numbers: std::ops::Range<usize>) {
    group.produce(0, numbers.map(|n| ("acme".to_owned(), n)));
}

pub(super) fn run(group: &mut Cluster) {
    produce(group, 0..5);
    group.spawn("a", SETTINGS);
    produce(group, 5..10);
    until("the offset is reported", || {
        let (_, rows) = group.try_run(&format!("status {}", group.by_broker()));
        rows.iter().any(|row| row["partitions"][0]["committed"] == 10).then_some(())
    });
    group.stop("a");

    let mut client = KafkaTopics::new(&group.servers, &ClientProperties::default()).unwrap();
    let mut has_no_offset = |group: &Cluster| {
        client.committed(&group.topic, &group.queues).is_ok_and(|offsets| offsets == [None])
    };
    let admin: AdminClient<_> =
        ClientConfig::new().set("bootstrap.servers", &group.servers).create().unwrap();
    until("the offsets are deleted", || {
        // The request is sent at once.
        let _deleted = admin.delete_groups(&[&group.topic], &AdminOptions::new());
        has_no_offset(group).then_some(())
    });
    produce(group, 10..15);
    group.spawn("a", SETTINGS);
    until("the member has stopped by itself", || {
        let (_, rows) = group.try_run(&format!("status --admin {}", group.members["a"].address));
        rows.iter().any(|row| row["health"]["live"] == false).then_some(())
    });
    group.members.clear();
    assert!(has_no_offset(group), "the refused member has stored the latest offset");

    let flags = format!("{} --topic {} --new-group", group.broker_flags(), group.topic);
    for position in ["earliest", "latest", "1h"] {
        group.shell.json(&format!("reset {flags} --to {position} --dry-run"));
    }
    group.shell.json(&format!("reset {flags} --to 10 --partition 0"));
    group.spawn("a", SETTINGS);
    until("the last message", || group.calls("acme").contains(&14).then_some(()));
    assert_eq!(group.calls("acme"), Vec::from_iter(5..15));
}
