//! The matrix on three Kafka brokers. The mock cluster stores no transactional offsets and has no time
//! index, so outputs and starts in the middle of a partition run on the real cluster. So does the whole
//! matrix of the classic protocols: the mock aborts if a member rejoins while an earlier request of it
//! is pending.

use std::time::Duration;

use keylane_lab::brokers::{
    Brokers, Kafka, Mock, OFFSETS_TOPIC, Placement, TIMEOUT, TRANSACTIONS_TOPIC, client_config,
};
use keylane_lab::driver::{Links, Scenario, Traffic};
use keylane_lab::judge::Diagnosis;
use keylane_lab::judge::Symptom::{Overlap, SharedQueue};
use keylane_lab::links::Fault::{self, Delay, Disconnect, Error, LostResponse};
use keylane_lab::links::{OTHER_METADATA, Target, every, next};
use keylane_lab::protocol::Tuning;
use keylane_source::QueueId;
use rdkafka::producer::{BaseProducer, Producer};

use super::case::Phase::{Rebalance, Reconnect, Revoke, Start, Steady, Stop};
use super::case::Start::{Earliest, Latest, Timestamp};
use super::case::{Case, Fixture, Names};
use super::{Matrix, phases};
use crate::programs::Assignment::{
    Assign, Cooperative, Eager, Kip848, StaticCooperative, StaticEager, StaticKip848,
};
use crate::programs::Setup::{self, DeadLetters, LargeOutputs, Outputs, Plain};
use crate::programs::properties;
use crate::stages::{Cluster, is_deep, skips_long_form};

const SLOW: Fault = Fault::Slow(Duration::from_millis(700));
const REAL_SESSION: Duration = Duration::from_secs(Cluster::SESSION);
const JOIN: &str = "join the group";

#[test]
#[ignore = "long: cargo xtask ci --only scenarios"]
fn faults_on_the_mock_cluster_lose_nothing_and_show_in_health() {
    let matrix = Matrix::new(|setup| narrow(setup, Kafka::mock(3).unwrap(), Mock::SESSION), 24);
    if is_deep() {
        return run_all(&matrix, &[Plain(Assign), Plain(Kip848), DeadLetters(Assign)]);
    }
    matrix.run(&[
        Case::new(Plain(Eager), Start(Earliest), next("ListOffsets"), Disconnect),
        Case::new(Plain(Assign), Start(Earliest), Target::Broker, Disconnect),
        Case::new(Plain(Assign), Start(Earliest), Target::Cluster, Disconnect),
        Case::new(Plain(Assign), Start(Earliest), next("OffsetFetch"), Delay),
        Case::new(Plain(Assign), Start(Latest), next("ListOffsets"), Error),
        Case::new(Plain(Kip848), Start(Latest), next("OffsetCommit"), LostResponse),
        Case::new(Plain(Cooperative), Start(Timestamp), next("Metadata"), Error),
        Case::new(Plain(Kip848), Steady, Target::Broker, Disconnect),
        Case::new(Plain(Assign), Steady, every("Fetch"), Delay),
        Case::new(Plain(Assign), Steady, every("OffsetCommit"), Error),
        Case::new(DeadLetters(Assign), Steady, next("Produce"), LostResponse),
        Case::new(DeadLetters(Assign), Steady, every("Produce"), Error),
        Case::new(Plain(Eager), Start(Earliest), every("FindCoordinator"), Error),
        Case::new(Plain(Assign), Start(Latest), Target::Broker, Disconnect),
        Case::new(Plain(Assign), Reconnect, next("Fetch"), Error),
        Case::new(Plain(Kip848), Rebalance, next("OffsetFetch"), Error),
        Case::new(Plain(Eager), Rebalance, next("JoinGroup"), Disconnect),
        Case::new(Plain(Kip848), Revoke, next("OffsetCommit"), Disconnect),
        Case::new(Plain(Kip848), Stop, Target::Cluster, Delay),
    ]);
}

#[test]
#[ignore = "long: cargo xtask ci --only scenarios"]
fn slow_commits_on_the_mock_cluster_do_not_interrupt_consumption() {
    let case = Case::new(Plain(Cooperative), Steady, every("OffsetCommit"), SLOW);
    Matrix::new(|setup| wide(setup, Kafka::mock(3).unwrap(), Mock::SESSION, 64), 1).run(&[case]);
}

#[test]
#[ignore = "needs KEYLANE_KAFKA_CLUSTER"]
fn slow_requests_of_each_type_do_not_interrupt_consumption() {
    if skips_long_form() {
        return;
    }
    let _cluster = Cluster::reserve();
    // Partitions are costly on a real cluster. A slow commit for each still exceeds the session.
    let matrix = Matrix::new(|setup| wide(setup, Cluster::connect(), REAL_SESSION, 24), 4);
    let setups = [Plain(Eager), Plain(Cooperative), Plain(Kip848), Outputs(Cooperative)];
    let mut cases = matrix.discover_slowness(&setups, SLOW);
    // Whether this request is sent depends on timing.
    cases.retain(|case| case.target != every(OTHER_METADATA));
    matrix.run_each_kind(&cases);
}

#[test]
#[ignore = "needs KEYLANE_KAFKA_CLUSTER"]
fn faults_on_a_real_cluster_store_each_output_once() {
    let cluster = Cluster::reserve();
    let move_to = |topic, node| {
        let queue = QueueId::new(topic, 0);
        while cluster.leader(queue).unwrap() != node {
            cluster.move_leaders(&[queue]).unwrap();
        }
    };
    // One fault then affects both the group coordinator and the output topic's leader.
    cluster.coordinator().unwrap();
    move_to(OFFSETS_TOPIC, 1);
    // A fault of the last broker then stalls the transactions of partitions that others lead.
    let mut config = client_config(&cluster.address());
    let producer: BaseProducer = config.set("transactional.id", "setup").create().unwrap();
    producer.init_transactions(TIMEOUT).unwrap();
    drop(producer);
    move_to(TRANSACTIONS_TOPIC, 3);
    let matrix = Matrix::new(
        |setup| narrow(setup, Cluster::connect(), REAL_SESSION),
        if is_deep() { 24 } else { 12 },
    );
    matrix.run(&[
        Case::new(Outputs(Assign), Start(Timestamp), next("ListOffsets"), Disconnect),
        Case::new(Outputs(Assign), Steady, Target::Broker, Delay),
        Case::new(Outputs(Assign), Steady, next("EndTxn"), LostResponse),
        Case::new(Outputs(Kip848), Steady, next("TxnOffsetCommit"), Error),
        Case::new(Outputs(Assign), Start(Earliest), every("TxnOffsetCommit"), Delay),
        Case::new(Outputs(Cooperative), Revoke, every("EndTxn"), Disconnect),
        Case::new(Outputs(Assign), Steady, every("Produce"), Error),
        Case::new(Outputs(Eager), Rebalance, next("OffsetFetch"), Error),
        Case::new(Outputs(Cooperative), Revoke, next("Produce"), LostResponse),
        Case::new(DeadLetters(Assign), Start(Earliest), next("Produce"), Error),
        Case::new(LargeOutputs(Assign), Start(Earliest), next("Produce"), Error),
        Case::new(LargeOutputs(Assign), Start(Earliest), next("EndTxn"), LostResponse),
    ]);
    if is_deep() {
        run_all(&matrix, &[Plain(Eager), Outputs(Assign), Outputs(Cooperative)]);
        let members =
            [Plain(Kip848), Plain(StaticEager), Plain(StaticCooperative), Plain(StaticKip848)];
        run_where(&matrix, &members, is_about_membership);
    }
}

/// Outages longer than the session, and group responses that arrive after their timeout.
fn is_about_membership(case: &Case<Setup>) -> bool {
    let (Target::Next(request) | Target::Every(request)) = &case.target else { return true };
    let is_of_group = ["Group", "Heartbeat", "Coordinator", "OffsetCommit", "OffsetFetch"];
    case.fault == Delay && is_of_group.iter().any(|part| request.contains(part))
}

fn run_all(matrix: &Matrix<Setup>, setups: &[Setup]) {
    run_where(matrix, setups, |_| true);
}

fn run_where(matrix: &Matrix<Setup>, setups: &[Setup], filter: fn(&Case<Setup>) -> bool) {
    let mut cases = matrix.discover(setups);
    cases.retain(filter);
    cases.retain(|case| {
        let (Target::Next(request) | Target::Every(request)) = &case.target else { return true };
        match (case.setup, request.as_str()) {
            // The other requests of the dead-letter setup are covered by the plain setup.
            (DeadLetters(_), request) => ["Produce", "InitProducerId"].contains(&request),
            (_, OTHER_METADATA) => case.fault != Error,
            _ => true,
        }
    });
    // Sustained faults first: they also check health, and find the most.
    cases.sort_by_key(|case| matches!(case.target, Target::Next(_)));
    matrix.run_each_kind(&cases);
}

/// Three partitions, and timeouts below the relay's delay. A rebalance of the mock takes almost as long
/// as the session.
fn narrow(setup: Setup, brokers: Kafka, broker_session: Duration) -> Fixture {
    let tuning = Tuning {
        properties: properties(&[
            ("socket.timeout.ms", "5000"),
            ("reconnect.backoff.max.ms", "1000"),
        ]),
        stop_timeout: phases::STOP_TIMEOUT,
        ..Tuning::default()
    };
    fixture(setup, brokers, phases::traffic(3), (4, broker_session), tuning)
}

/// For slow requests: a message every 50 ms, and no timeout that expires unless the requests pile up.
fn wide(setup: Setup, brokers: Kafka, broker_session: Duration, partitions: u32) -> Fixture {
    let tuning = Tuning {
        commit_interval: Some(Duration::from_millis(100)),
        stop_timeout: Duration::from_secs(25),
        // The interval is also the timeout of a KIP-848 heartbeat, which a busy machine must not reach.
        group_settings: properties(&[("consumer.heartbeat.interval.ms", "4000")]),
        ..Tuning::default()
    };
    let traffic = Traffic::live(partitions, partitions.into(), 20.0);
    fixture(setup, brokers, traffic, (10, broker_session), tuning)
}

fn fixture(
    setup: Setup,
    brokers: Kafka,
    mut traffic: Traffic,
    (session, broker_session): (u64, Duration),
    mut tuning: Tuning,
) -> Fixture {
    tuning.broker_session = Some(broker_session);
    tuning.properties.extend(properties(&[("enable.metrics.push", "false")]));
    tuning.consumer_properties = properties(&[("fetch.wait.max.ms", "500")]);
    traffic.placement = Placement::Unreplicated;
    let mut scenario = Scenario::new("matrix", traffic, [setup.program(session, tuning)], []);
    scenario.outputs = (1, Placement::Unreplicated);
    // A slow call can outlast the lease under which it began.
    let scenario =
        scenario.behind(Links::Shared(Duration::ZERO)).tolerating(&[Overlap, SharedQueue]);
    Fixture { brokers: Box::new(brokers), scenario, diagnosis }
}

fn diagnosis(names: &Names, target: &Target, fault: Fault) -> Diagnosis {
    let cause: &[&str] = match fault {
        Delay => &["timed out", "timeout", "no response", "no answer"],
        Error => &["coordinator", "leader", "replicas", "disk error", "request timed out"],
        _ => &["connect", "transport", "broken pipe"],
    };
    let objects = match target {
        Target::Broker => vec![&*names.servers[2]],
        _ => vec![&*names.topic, &names.group, &names.output_topic, JOIN],
    };
    let symptoms = if let Target::Every(request) = target { symptoms(request, fault) } else { &[] };
    Diagnosis::default()
        .mentions_any(objects.iter().filter(|it| !it.is_empty()))
        .mentions_any(cause.iter().chain(symptoms))
}

/// librdkafka retries these failures internally and does not report them. Health can then only name
/// the operation that is stuck, so that is accepted in place of the root cause.
fn symptoms(request: &str, fault: Fault) -> &'static [&'static str] {
    match (request, fault) {
        ("FindCoordinator", _) => &[JOIN, "waiting for coordinator"],
        ("JoinGroup" | "SyncGroup", _) => &[JOIN],
        ("Heartbeat" | "ConsumerGroupHeartbeat", _) => &[JOIN, "unknown member"],
        ("Fetch" | "OffsetForLeaderEpoch", Error) => &["fetch from broker"],
        ("Produce" | "InitProducerId", _) => &["dead-letter sink"],
        _ => &[],
    }
}
