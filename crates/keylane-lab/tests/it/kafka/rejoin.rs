//! Faults that need expired or outdated metadata, which the matrix hits only by chance.

use std::thread::sleep;
use std::time::Duration;

use keylane::{Consumer, Message, Outcome, Output, listen};
use keylane_kafka::KafkaSource;
use keylane_lab::brokers::Mock;
use keylane_lab::links::{Fault, Relay, every};
use rdkafka::types::{RDKafkaApiKey, RDKafkaRespErr};

use super::{configure, partitions, produce, relay, retry};
use crate::programs::{Assignment, Setup};

const NAME: &str = "orders";
const STOP: Duration = Duration::from_secs(4);

/// A group's only member, behind a relay.
struct Group {
    member: Consumer,
    relay: Relay,
    mock: Mock,
}

impl Group {
    fn start(setup: Setup, session: u64) -> Self {
        Self::start_with(setup, session, ("metadata.max.age.ms", "500"))
    }

    fn start_with(setup: Setup, session: u64, (name, value): (&str, &str)) -> Self {
        let mock = Mock::start(1);
        mock.api().create_topic(NAME, 3, 1).unwrap();
        mock.api().create_topic("outputs", 1, 1).unwrap();
        let relay = relay(&mock.api().bootstrap_servers(), NAME);
        let source = KafkaSource::builder(relay.address(), NAME).subscribe([NAME]);
        let source = configure(source, setup.assignment(), session).set(name, value);
        // The waits in `strand_join` assume this interval.
        let source =
            source.set("heartbeat.interval.ms", "400").set("reconnect.backoff.max.ms", "100");
        let has_outputs = matches!(setup, Setup::Outputs(_));
        let source = if has_outputs { source.exactly_once() } else { source };
        let listener = listen::handler(move |input: &Message| match has_outputs {
            true => Outcome::DoneWith(vec![Output::copy_of("outputs", input)]),
            false => Outcome::Done,
        });
        let member = Consumer::builder(source.build().unwrap()).shards(2).start(listener).unwrap();
        let group = Self { member, relay, mock };
        group.await_partitions(3);
        group
    }

    fn await_partitions(&self, count: usize) {
        retry("await the assignment", || {
            if self.member.metrics().queues.len() == count {
                Ok(())
            } else {
                Err(self.member.health())
            }
        });
    }

    /// Waits until `cause` has led to a request of this type, which the fault affects.
    fn intercept(&self, request: &str, fault: Fault, cause: impl FnOnce()) {
        let before = self.relay.injected();
        self.relay.inject(every(request), fault);
        cause();
        retry(request, || {
            if self.relay.injected() > before { Ok(()) } else { Err(self.member.health()) }
        });
    }

    /// Starts a join with this heartbeat error, and fails the metadata request that precedes it.
    fn strand_join(&self, error: RDKafkaRespErr, partitions_left: usize) {
        self.relay.inject(every("Metadata"), Fault::Disconnect);
        sleep(Duration::from_secs(2)); // The cached metadata expires.
        self.mock.fail_next(RDKafkaApiKey::Heartbeat as i16, error);
        self.await_partitions(partitions_left);
        sleep(Duration::from_secs(8)); // librdkafka exhausts its retries.
    }
}

#[test]
fn an_eager_member_joins_again_after_its_metadata_request_has_failed() {
    let group = Group::start(Setup::Plain(Assignment::Eager), 4);
    group.strand_join(RDKafkaRespErr::RD_KAFKA_RESP_ERR_UNKNOWN_MEMBER_ID, 0);
    group.relay.heal();
    group.await_partitions(3);
    _ = group.member.stop(STOP);
}

#[test]
fn a_cooperative_member_joins_again_after_its_metadata_request_has_failed() {
    // An expired session would revoke the partitions.
    let group = Group::start(Setup::Outputs(Assignment::Cooperative), 20);
    group.strand_join(RDKafkaRespErr::RD_KAFKA_RESP_ERR_REBALANCE_IN_PROGRESS, 3);
    // Simulate a newer generation. While it rejoins, librdkafka ignores this error.
    for key in [RDKafkaApiKey::OffsetCommit, RDKafkaApiKey::TxnOffsetCommit] {
        let stale = RDKafkaRespErr::RD_KAFKA_RESP_ERR_ILLEGAL_GENERATION;
        (0..1_000).for_each(|_| group.mock.fail_next(key as i16, stale));
    }
    // Replaces the metadata fault, and counts JoinGroup requests, which are retried.
    group.relay.inject(every("JoinGroup"), Fault::Error);
    let before = group.relay.injected();
    produce(&group.mock.api().bootstrap_servers(), &partitions(NAME, 1), 1, "payload");
    retry("await a JoinGroup request", || {
        if group.relay.injected() > before { Ok(()) } else { Err(group.member.health()) }
    });
    _ = group.member.stop(STOP);
}

#[test]
fn a_leader_assigns_again_if_its_coordinator_did_not_know_the_topic() {
    let run = |assignment| {
        let refresh = ("topic.metadata.refresh.interval.ms", "300000");
        let group = Group::start_with(Setup::Plain(assignment), 6, refresh);
        let set_error = |error| group.mock.api().topic_error(NAME, error).unwrap();
        let rebalance = RDKafkaRespErr::RD_KAFKA_RESP_ERR_REBALANCE_IN_PROGRESS;
        group.intercept("JoinGroup", Fault::Slow(Duration::from_millis(700)), || {
            group.mock.fail_next(RDKafkaApiKey::Heartbeat as i16, rebalance)
        });
        group.await_partitions(0);
        set_error(RDKafkaRespErr::RD_KAFKA_RESP_ERR_UNKNOWN_TOPIC_OR_PART);
        group.intercept("SyncGroup", Fault::Hold, || ());
        set_error(RDKafkaRespErr::RD_KAFKA_RESP_ERR_NO_ERROR);
        group.relay.heal();
        group.await_partitions(3);
        _ = group.member.stop(STOP);
    };
    std::thread::scope(|scope| {
        scope.spawn(|| run(Assignment::Eager));
        run(Assignment::StaticEager);
    });
}
