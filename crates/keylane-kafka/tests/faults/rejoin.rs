//! Faults that need expired or outdated metadata, which the matrix hits only by chance.

use std::thread::sleep;
use std::time::Duration;

use keylane::StartFrom;
use keylane_harness::faults::{Fault, Member, Proxy, Target};
use keylane_source::{Message, Offset, QueueId};
use rdkafka::types::{RDKafkaApiKey, RDKafkaRespErr};

use crate::consumer::{Assignment, Options, Running, Setup};
use crate::mock::{self, Mock};
use crate::topics::{Writer, output_topic, retry};
use crate::wire::Kafka;

const NAME: &str = "orders";

/// A group's only member, behind a proxy.
struct Group {
    member: Running,
    proxy: Proxy,
    mock: Mock,
}

impl Group {
    fn start(setup: Setup, session_ms: u64) -> Self {
        Self::start_with(setup, session_ms, ("metadata.max.age.ms", "500"))
    }

    fn start_with(setup: Setup, session_ms: u64, property: (&str, &str)) -> Self {
        let mock = Mock::start(1);
        mock.api().create_topic(NAME, 3, 1).unwrap();
        mock.api().create_topic(&output_topic(NAME), 1, 1).unwrap();
        let broker = mock.api().bootstrap_servers().parse().unwrap();
        let proxy = Proxy::start(&[broker], Kafka::new(broker, NAME)).unwrap();
        let options = Options {
            setup,
            servers: &proxy.addresses()[0].to_string(),
            group: NAME,
            topics: &[NAME],
            partitions: 3,
            member: 0,
            instance: 0,
            from: StartFrom::Earliest,
            session: Duration::from_millis(session_ms),
            broker_session: mock::SESSION,
            batch_max: None,
            commit_interval: None,
            logs_handovers: false,
            properties: &[
                // The waits in `strand_join` assume this interval.
                ("heartbeat.interval.ms", "400"),
                property,
                ("reconnect.backoff.max.ms", "100"),
            ],
        };
        let group = Self { member: options.start(|_, _, _| ()), proxy, mock };
        group.await_partitions(3);
        group
    }

    fn await_partitions(&self, count: usize) {
        retry("await the assignment", || {
            let health = self.member.health();
            if health.assigned.len() == count { Ok(()) } else { Err(health) }
        });
    }

    /// Waits until `cause` has led to a request of this type, which the fault affects.
    fn intercept(&self, request: &str, fault: Fault, cause: impl FnOnce()) {
        let before = self.proxy.injected();
        self.proxy.inject(Target::Every(request.to_owned()), fault);
        cause();
        retry(request, || {
            if self.proxy.injected() > before { Ok(()) } else { Err(self.member.health()) }
        });
    }

    /// Starts a join with this heartbeat error, and fails the metadata request that precedes it.
    fn strand_join(&self, error: RDKafkaRespErr, partitions_left: usize) {
        self.proxy.inject(Target::Every("Metadata".to_owned()), Fault::Disconnect);
        sleep(Duration::from_secs(2)); // The cached metadata expires.
        self.mock.fail_next(RDKafkaApiKey::Heartbeat as i16, error);
        self.await_partitions(partitions_left);
        sleep(Duration::from_secs(8)); // librdkafka exhausts its retries.
    }
}

#[test]
fn a_join_continues_after_its_metadata_request_has_failed() {
    let group = Group::start(Setup::Plain(Assignment::Eager), 4_000);
    group.strand_join(RDKafkaRespErr::RD_KAFKA_RESP_ERR_UNKNOWN_MEMBER_ID, 0);
    group.proxy.heal();
    group.await_partitions(3);
    group.member.stop(Duration::from_secs(4));
}

#[test]
fn so_does_the_join_of_a_member_that_keeps_its_partitions() {
    // An expired session would revoke the partitions.
    let group = Group::start(Setup::Outputs(Assignment::Cooperative), 20_000);
    group.strand_join(RDKafkaRespErr::RD_KAFKA_RESP_ERR_REBALANCE_IN_PROGRESS, 3);
    // Simulate a newer generation. While it rejoins, librdkafka ignores this error.
    for key in [RDKafkaApiKey::OffsetCommit, RDKafkaApiKey::TxnOffsetCommit] {
        let stale = RDKafkaRespErr::RD_KAFKA_RESP_ERR_ILLEGAL_GENERATION;
        (0..1_000).for_each(|_| group.mock.fail_next(key as i16, stale));
    }
    // Replaces the metadata fault, and counts JoinGroup requests, which are retried.
    group.proxy.inject(Target::Every("JoinGroup".to_owned()), Fault::Error);
    let before = group.proxy.injected();
    let writer = Writer::new(&group.mock.api().bootstrap_servers());
    let message = Message::new(QueueId::new(NAME, 0), Offset::new(0).unwrap());
    writer.send(&message.with_key("key").with_payload("payload"));
    retry("await a JoinGroup request", || {
        if group.proxy.injected() > before { Ok(()) } else { Err(group.member.health()) }
    });
    group.member.stop(Duration::from_secs(4));
}

#[test]
fn a_leader_assigns_again_if_its_coordinator_did_not_know_the_topic() {
    let run = |assignment| {
        let refresh = ("topic.metadata.refresh.interval.ms", "300000");
        let group = Group::start_with(Setup::Plain(assignment), 6_000, refresh);
        let set_error = |error| group.mock.api().topic_error(NAME, error).unwrap();
        let rebalance = RDKafkaRespErr::RD_KAFKA_RESP_ERR_REBALANCE_IN_PROGRESS;
        group.intercept("JoinGroup", Fault::Slow, || {
            group.mock.fail_next(RDKafkaApiKey::Heartbeat as i16, rebalance)
        });
        group.await_partitions(0);
        set_error(RDKafkaRespErr::RD_KAFKA_RESP_ERR_UNKNOWN_TOPIC_OR_PART);
        group.intercept("SyncGroup", Fault::Hold, || ());
        set_error(RDKafkaRespErr::RD_KAFKA_RESP_ERR_NO_ERROR);
        group.proxy.heal();
        group.await_partitions(3);
        group.member.stop(Duration::from_secs(4));
    };
    std::thread::scope(|scope| {
        scope.spawn(|| run(Assignment::Eager));
        run(Assignment::StaticEager);
    });
}
