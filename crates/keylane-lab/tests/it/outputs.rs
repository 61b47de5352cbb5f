//! Outputs are stored in order per key, despite kills, rebalances and fencing: at least once by
//! default, and on Kafka exactly once on request.

use keylane_lab::brokers::{Brokers, Placement, TIMEOUT, client_config, unique_name};
use keylane_lab::driver::Goal::{Balanced, Progress};
use keylane_lab::driver::Step::{Grow, Kill, Live, Replace, Start, Stop, Until};
use keylane_lab::driver::Whom::Oldest;
use keylane_lab::driver::{Keys, Scenario, Step, Traffic};
use keylane_lab::protocol::{Seating, Tuning};
use rdkafka::producer::{BaseProducer, Producer};
use xtask::brokers::Broker;

use crate::programs::{copiers, properties};
use crate::stages::{assert_ok, assert_passes, number, on_both_brokers, play, shared};

pub(crate) fn kills(default: usize) -> usize {
    number("KEYLANE_KAFKA_KILLS").unwrap_or(default)
}

/// Returns a scenario in which this many members copy four queues, and which repeats `round`. Kafka
/// 4.4 refuses transactions.
pub(crate) fn copying(tuning: &Tuning, members: usize, rounds: usize, round: &[Step]) -> Scenario {
    let mut programs = copiers(tuning).to_vec();
    if std::env::var("KEYLANE_KAFKA_VERSION").is_ok_and(|version| version.starts_with("4.4")) {
        programs.pop();
    }
    let mut steps = vec![Live, Grow(members), Until(Progress)];
    (0..rounds).for_each(|_| steps.extend([round, &[Until(Progress)]].concat()));
    let traffic = Traffic { keys: Keys::Ending, ..Traffic::live(4, 40, 400.0) };
    Scenario {
        outputs: (4, Placement::FirstBroker),
        ..Scenario::new("outputs", traffic, programs, steps)
    }
}

on_both_brokers!(outputs_are_stored_while_a_group_is_rebalanced);

fn outputs_are_stored_while_a_group_is_rebalanced(broker: Broker) {
    let round = [Start, Until(Balanced), Until(Progress), Stop(Oldest), Until(Balanced)];
    assert_passes(&copying(&Tuning::default(), 1, kills(4) / 2, &round), &*shared(broker));
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn kafka_outputs_are_stored_while_members_with_fixed_partitions_are_killed() {
    let tuning = Tuning { seating: Seating::OwnQueue, ..Tuning::default() };
    assert_passes(&copying(&tuning, 4, kills(4), &[Replace]), &*shared(Broker::Kafka));
}

/// No successor shares a killed member's transactional id, so an open transaction has to time out.
/// The session ends first, so the next owner finds the killed member's offsets still pending.
#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn kafka_outputs_are_stored_while_subscribers_are_killed() {
    let timeouts = [
        ("session.timeout.ms", "3000"),
        ("heartbeat.interval.ms", "200"),
        ("transaction.timeout.ms", "5000"),
    ];
    let tuning = Tuning { consumer_properties: properties(&timeouts), ..Tuning::default() };
    let scenario = copying(&tuning, 2, kills(8).div_ceil(4), &[Kill(Oldest), Start]);
    assert_passes(&scenario, &*shared(Broker::Kafka));
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn kafka_stores_each_output_once_while_its_producer_is_fenced() {
    let (brokers, id) = (shared(Broker::Kafka), unique_name("fenced"));
    let named = Tuning {
        consumer_properties: properties(&[("transactional.id", &id)]),
        ..Tuning::default()
    };
    let mut scenario = copying(&named, 1, 0, &[]);
    scenario.programs.remove(0);
    assert_ok(play(&scenario, &*brokers, |run| {
        (0..kills(3)).try_for_each(|_| {
            fence(&*brokers, &id);
            run.take([Until(Progress)])
        })
    }));
}

fn fence(brokers: &dyn Brokers, id: &str) {
    let other =
        client_config(&brokers.address()).set("transactional.id", id).create::<BaseProducer>();
    other.unwrap().init_transactions(TIMEOUT).unwrap();
}
