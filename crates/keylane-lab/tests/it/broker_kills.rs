//! A broker of the test's own is killed under load.

use std::time::Duration;

use keylane_lab::brokers::Node::Troubled;
use keylane_lab::brokers::{Placement, Size};
use keylane_lab::driver::Goal::{Balanced, Injected, Progress};
use keylane_lab::driver::Step::{
    Disconnect, FreezeBroker, Grow, Heal, Inject, Kill, KillBroker, Live, Start, StartBrokers,
    Stop, Thaw, Until, Wait,
};
use keylane_lab::driver::Whom::{Newest, Oldest};
use keylane_lab::driver::{Links, Scenario, Traffic};
use keylane_lab::judge::Symptom::{ReorderedOutput, Reversal};
use keylane_lab::links::{Fault, Target, every};
use keylane_lab::protocol::{Listener, Tuning};
use xtask::brokers::Broker;

use crate::outputs::{copying, kills};
use crate::programs::{member, properties};
use crate::stages::{assert_passes, on_both_brokers, own, skips_long_form};

/// A restarted Kafka broker may wait for lost members for up to `max.poll.interval.ms`.
fn tuning() -> Tuning {
    let timeouts = [("session.timeout.ms", "10000"), ("max.poll.interval.ms", "30000")];
    Tuning { consumer_properties: properties(&timeouts), ..Tuning::default() }
}

on_both_brokers!(a_broker_that_is_killed_twice_loses_nothing);

fn a_broker_that_is_killed_twice_loses_nothing(broker: Broker) {
    // A restarted RocketMQ broker has forgotten its locks, so two members could share a queue.
    let members = if broker == Broker::Kafka { 2 } else { 1 };
    let restart = [KillBroker(Troubled), StartBrokers, Until(Progress)];
    let steps =
        [&[Live, Grow(members), Until(Balanced), Until(Progress)][..], &restart, &restart].concat();
    let program = member(Listener::Blocking, tuning());
    let scenario = Scenario::new("broker-kill", Traffic::live(4, 400, 200.0), [program], steps);
    assert_passes(&scenario, &**own(broker, Size::OneBroker));
}

#[test]
#[ignore = "needs KEYLANE_KAFKA_VERSION"]
fn kafka_outputs_are_stored_while_the_broker_is_killed() {
    let mut scenario = copying(&tuning(), 1, kills(1), &[KillBroker(Troubled), StartBrokers]);
    scenario.traffic.live = 100.0;
    assert_passes(&scenario, &**own(Broker::Kafka, Size::OneBroker));
}

/// The input is on the second broker. A send that has timed out can be stored after its repeat.
#[test]
#[ignore = "needs KEYLANE_ROCKETMQ_VERSION"]
fn rocketmq_outputs_survive_a_killed_and_a_cut_member_and_a_frozen_and_a_killed_destination() {
    if skips_long_form() {
        return;
    }
    let mut steps = vec![Kill(Oldest), Start, Until(Balanced), Until(Progress)];
    // Its sends vanish first, so that it has outputs to repeat when its locks expire.
    steps.extend([Inject(Newest, every("SendBatch"), Fault::Drop), Until(Injected)]);
    steps.extend([
        Inject(Newest, Target::Cluster, Fault::Drop),
        Disconnect(Newest),
        Until(Progress),
    ]);
    steps.extend([Heal, Until(Balanced), Until(Progress)]);
    steps.extend([FreezeBroker(Troubled), Wait(6), Thaw, Until(Progress)]);
    steps.extend([KillBroker(Troubled), Start, StartBrokers, Until(Balanced), Until(Progress)]);
    steps.extend([Stop(Oldest), Until(Balanced)]);
    let tuning = Tuning {
        call_timeout: Some(Duration::from_secs(2)),
        lock_lease: Some(Duration::from_secs(6)),
        ..Tuning::default()
    };
    let mut scenario = copying(&tuning, 2, 1, &steps).behind(Links::Separate);
    scenario.traffic.placement = Placement::LastBroker;
    let scenario = scenario.tolerating(&[ReorderedOutput, Reversal]);
    assert_passes(&scenario, &**own(Broker::Rocketmq, Size::TwoBrokers));
}
