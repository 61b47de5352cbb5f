//! A fault that needs expired metadata, which the matrix meets only by chance.

use std::thread::sleep;
use std::time::Duration;

use keylane::StartFrom;
use keylane_testkit::faults::{Fault, Member, Proxy, Target};
use rdkafka::types::{RDKafkaApiKey, RDKafkaRespErr};

use crate::consumer::{Assignment, Options, Setup};
use crate::mock::Mock;
use crate::topics::retry;
use crate::wire::Kafka;

#[test]
fn a_join_continues_after_its_metadata_request_has_failed() {
    let mock = Mock::start(1);
    mock.api().create_topic("orders", 3, 1).unwrap();
    let broker = mock.api().bootstrap_servers().parse().unwrap();
    let proxy = Proxy::start(&[broker], Kafka::new(broker, "orders")).unwrap();
    let options = Options {
        setup: Setup::Plain(Assignment::Eager),
        servers: &proxy.addresses()[0].to_string(),
        group: "orders",
        topics: &["orders"],
        member: 0,
        from: StartFrom::Earliest,
        session_ms: 4_000,
        properties: &[("metadata.max.age.ms", "500"), ("reconnect.backoff.max.ms", "100")],
    };
    let member = options.start(|_, _| ());
    let await_partitions = |count: usize| {
        retry("await the assignment", || {
            let health = member.health();
            if health.assigned.len() == count { Ok(()) } else { Err(health) }
        });
    };
    await_partitions(3);

    proxy.inject(Target::Every("Metadata".to_owned()), Fault::Disconnect);
    sleep(Duration::from_secs(2)); // The cached metadata expires.
    let removed = RDKafkaRespErr::RD_KAFKA_RESP_ERR_UNKNOWN_MEMBER_ID;
    mock.fail_next(RDKafkaApiKey::Heartbeat as i16, removed);
    await_partitions(0);
    sleep(Duration::from_secs(8)); // librdkafka exhausts its retries.
    proxy.heal();
    await_partitions(3);
    member.stop(Duration::from_secs(4));
}
