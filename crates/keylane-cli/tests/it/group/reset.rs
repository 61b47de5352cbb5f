//! `keylane reset`, on librdkafka's mock cluster.

use keylane_kafka::{KafkaProducer, Record};
use rdkafka::mocking::MockCluster;
use serde_json::json;

use crate::{Shell, assert_fields};

#[test]
fn a_time_skips_messages_only_on_request_or_as_the_start_of_a_new_group() {
    let cluster = MockCluster::new(1).unwrap();
    cluster.create_topic("t", 1, 1).unwrap();
    let servers = cluster.bootstrap_servers();
    let producer = KafkaProducer::builder(&servers).build().unwrap();
    for _ in 0..3 {
        producer.send(Record::to("t").key(b"stuck").payload(b"{}")).unwrap();
    }
    let shell = Shell::new();
    let reset = |options: &str| format!("reset --kafka {servers} --topic t --group g {options}");
    let plan = |options: &str| shell.json(&reset(options)).remove(0);

    assert_fields(&plan("--to 2100-01-01 --new-group --dry-run"), json!({"skipped": 3}));
    plan("--to earliest --new-group");
    shell.fails(&reset("--to 2100-01-01"), 1, "from 0 to 3; nothing was changed");
    shell.fails(&reset("--to 2100-01-01 --new-group"), 1, "add --skip");
    assert_fields(&plan("--to latest --dry-run"), json!({"committed": 0, "skipped": 3}));
    assert_fields(&plan("--to 2100-01-01 --skip"), json!({"to": 3, "skipped": 3}));
    assert_fields(&plan("--to 2100-01-01"), json!({"committed": 3, "skipped": 0}));
}
