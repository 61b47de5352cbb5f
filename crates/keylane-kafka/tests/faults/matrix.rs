//! The fault matrix. The mock cluster stores no transactional offsets and has no time index, so outputs
//! and starts in the middle of a partition run on the real cluster. So does the whole matrix of the
//! classic protocols: the mock aborts if a member rejoins while an earlier request of it is pending.

use keylane_harness::faults::Fault::{Delay, Disconnect, Error, LostResponse, Slow};
use keylane_harness::faults::Phase::{Rebalance, Reconnect, Revoke, Start, Steady, Stop};
use keylane_harness::faults::Start::{Earliest, Latest, Timestamp};
use keylane_harness::faults::{Case, Matrix, Target};
use keylane_source::QueueId;
use rdkafka::producer::{BaseProducer, Producer};

use crate::cluster::{CLUSTER, NODES, OFFSETS_TOPIC, TRANSACTIONS_TOPIC};
use crate::consumer::Assignment::{
    Assign, Cooperative, Eager, Kip848, StaticCooperative, StaticEager, StaticKip848,
};
use crate::consumer::Setup::{self, DeadLetters, LargeOutputs, Outputs, Plain};
use crate::fixture::Brokers;
use crate::topics::{Offsets, TIMEOUT, client_config};
use crate::wire::OTHER_METADATA;
use crate::{cluster, is_deep};

#[test]
#[ignore = "long: cargo xtask ci --only scenarios"]
fn faults_on_the_mock_cluster_lose_nothing_and_show_in_health() {
    let matrix = Matrix::new(Brokers::mock, 24);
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
    let case = Case::new(Plain(Cooperative), Steady, every("OffsetCommit"), Slow);
    Matrix::new(Brokers::wide_mock, 1).run(&[case]);
}

#[test]
#[ignore = "needs KEYLANE_KAFKA_CLUSTER"]
fn slow_requests_of_each_type_do_not_interrupt_consumption() {
    if !is_deep() {
        return keylane_harness::skipped!("KEYLANE_DEEP is not 1");
    }
    let _cluster = cluster::reserve();
    let matrix = Matrix::new(Brokers::wide_real, 4);
    let setups = [Plain(Eager), Plain(Cooperative), Plain(Kip848), Outputs(Cooperative)];
    let mut cases = matrix.discover_slowness(&setups);
    // Whether this request is sent depends on timing.
    cases.retain(|case| case.target != every(OTHER_METADATA));
    matrix.run_each_kind(&cases);
}

#[test]
#[ignore = "needs KEYLANE_KAFKA_CLUSTER"]
fn faults_on_a_real_cluster_store_each_output_once() {
    let _cluster = cluster::reserve();
    // The first lookup creates the offsets topic.
    Offsets::new(&CLUSTER.servers, "setup").committed(&[QueueId::new(OFFSETS_TOPIC, 0)]);
    // One fault then affects both the group coordinator and the output topic's leader.
    while CLUSTER.leader(OFFSETS_TOPIC, 0) != NODES[0] {
        CLUSTER.move_leader(OFFSETS_TOPIC, 0);
    }
    // A fault of the last broker then stalls the transactions of partitions that others lead.
    let mut config = client_config(&CLUSTER.servers);
    let producer: BaseProducer = config.set("transactional.id", "setup").create().unwrap();
    producer.init_transactions(TIMEOUT).unwrap();
    drop(producer);
    while CLUSTER.leader(TRANSACTIONS_TOPIC, 0) != NODES[2] {
        CLUSTER.move_leader(TRANSACTIONS_TOPIC, 0);
    }
    let matrix = Matrix::new(Brokers::real, if is_deep() { 24 } else { 12 });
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

fn run_all(matrix: &Matrix<Setup, Brokers>, setups: &[Setup]) {
    run_where(matrix, setups, |_| true);
}

fn run_where(matrix: &Matrix<Setup, Brokers>, setups: &[Setup], filter: fn(&Case<Setup>) -> bool) {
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

fn next(request: &str) -> Target {
    Target::Next(request.to_owned())
}

fn every(request: &str) -> Target {
    Target::Every(request.to_owned())
}
