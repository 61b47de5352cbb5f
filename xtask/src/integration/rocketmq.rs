//! The suites that need a real RocketMQ broker.

pub(crate) mod stages;

use std::process::Command;

use super::selection::{Selection, Suite};
use super::{LAB, must_pass_at, tests, tests_and_lab};
use crate::ci::{Depth, examples, nextest};
use crate::outcome::Ended;
use xtask::brokers::{Place, RocketmqVersion, Running};

/// The tests that run on the single default broker. Some of them start brokers of their own.
const USUAL: Selection = &[
    "conformance::real_broker",
    "real::",
    "engine::",
    "differential::",
    "trace::mqadmin",
    "trace::a_real",
    "outsiders::real_broker",
    "growth::real_broker",
    "resend::real_broker",
    "keys::real_broker",
    "filters::real_broker",
    "deploys::real_broker",
    "topics::real_broker",
    "durability::real_broker",
    "strict::real_broker",
    "reused_offsets::real_broker",
    "outputs::real_broker_with",
    "groups::rocketmq",
    "long_calls::rocketmq",
    "outputs::rocketmq",
    "broker_kills::rocketmq",
    COPIES,
    OUTPUTS,
    BATCHES,
    METADATA,
];

/// The tests that the deep run repeats on two brokers, directly and through their proxy.
const TOPOLOGY: Selection = &[
    "conformance::real_broker",
    "real::",
    "differential::",
    "trace::a_real",
    "engine::restarts::",
    HANDOVER,
    COPIES,
    OUTPUTS,
    BATCHES,
    METADATA,
];
/// Tests of dead letters and redrives, for topics of every message type.
const COPIES: &str = "copies::real_broker";
const OUTPUTS: &str = "outputs::real_broker_stores";
const BATCHES: &str = "outputs::batches::real_broker";
const METADATA: &str = "state_topic::real_broker";
const HANDOVER: &str = "engine::handover::";

/// The short selection for two brokers without the proxy: locks, a rebalance and a comparison with
/// the Java client.
const DIRECT_SAMPLE: Selection =
    &["engine::handover::busy", "real_broker::a_lock", "differential::a_sql_filter", METADATA];

/// The short selection for the proxy. It adds pulls with and without a filter, commits and idle
/// queues.
const PROXY_SAMPLE: Selection = &[
    "trace::a_real",
    "real::a_message_that_arrives",
    "real::keys_tags",
    "real_broker::a_commit",
    "real_broker::a_lock",
    "real_broker::a_revoke",
    "differential::a_sql_filter",
    HANDOVER,
    COPIES,
    OUTPUTS,
    BATCHES,
    METADATA,
];

/// Slow tests that do not depend on the topology: one waits a minute for a lock to expire, and one
/// starts its own broker.
const NOT_REPEATED: Selection = &["--skip", "its_lock_expires", "--skip", "first_messages_expired"];

/// The slowest tests that start their own brokers. The deep run skips them on 5.5; `cargo xtask
/// search` does not.
const NOT_ON_5_5: Selection = &[
    "--skip",
    "engine::controller::",
    "--skip",
    "engine::outages::",
    "--skip",
    "engine::stuck_key::",
    "--skip",
    "outsiders::",
];

const SECURE: &str = "secure::";
const COMMANDS: Selection = &["brokers::rocketmq"];
/// A slow test, which waits up to a minute for the takeover after a kill.
const SCHEMA_CRASH: Selection = &["schema_crash::rocketmq"];
/// Tests of processes that share a state topic. They mostly wait, but one measures a rate, so only
/// two run at once.
const STATE_TOPIC: Selection = &["group::state::rocketmq"];
const UPGRADE: Selection = &["group::state::upgrade::rocketmq"];

const VARIABLE: &str = "KEYLANE_ROCKETMQ";
pub(super) const SUITES: &[Suite] = &[
    Suite {
        binary: "keylane-rocketmq::it",
        variable: VARIABLE,
        selections: &[USUAL, TOPOLOGY, &[SECURE]],
    },
    Suite { binary: LAB, variable: VARIABLE, selections: &[USUAL] },
    Suite {
        binary: "keylane-cli::it",
        variable: VARIABLE,
        selections: &[COMMANDS, SCHEMA_CRASH, STATE_TOPIC, UPGRADE],
    },
];

/// Runs the suites that share one broker. Tests that kill a broker start their own.
pub(super) fn test_at(running: &Running, place: &Place, depth: Depth) -> Ended {
    let mut tests = rocketmq_tests(running, place)?;
    tests.args(USUAL);
    if depth == Depth::Deep && place.version == RocketmqVersion::V5_5 {
        tests.args(NOT_ON_5_5);
    }
    // Use many threads: tests with their own broker run one at a time, and the others mostly wait
    // for leases and long polls.
    tests.env(nextest::THREADS, "7");
    must_pass_at(tests, depth)?;
    let mut cli = super::tests("keylane-cli", running)?;
    cli.args(COMMANDS).env("KEYLANE_ROCKETMQ_VERSION", place.version.name());
    if depth >= Depth::Deep {
        cli.args(SCHEMA_CRASH);
    }
    nextest::run(cli)?;
    examples::run_against(running)
}

/// Runs tests on a two-broker cluster, first through its proxy and then directly.
fn test_topologies(proxied: &Running, place: &Place, depth: Depth) -> Ended {
    let direct = Running { proxy: None, ..proxied.clone() };
    for (running, sample) in [(proxied, PROXY_SAMPLE), (&direct, DIRECT_SAMPLE)] {
        if matches!(depth, Depth::Short) {
            nextest::run(repeat(running, place, sample)?)?;
            continue;
        }
        // To save time, the deep run executes the complete suites on only one connection path per
        // broker version. The default version uses the proxy, and the other version connects
        // directly.
        let is_proxied = running.proxy.is_some();
        let is_whole =
            depth == Depth::Full || is_proxied == (place.version == RocketmqVersion::Latest);
        let mut all =
            repeat(running, place, if is_whole || is_proxied { TOPOLOGY } else { sample })?;
        all.env("KEYLANE_DEEP", "1");
        nextest::run(all)?;
        // Time the handover alone and on warm JVMs, so that nothing else distorts the measurement.
        let mut timed = rocketmq_tests(running, place)?;
        timed.arg(HANDOVER).env(nextest::THREADS, "1").envs(nextest::SHOW_OUTPUT);
        timed.env("KEYLANE_HANDOVER_MS", "2000");
        nextest::run(timed)?;
        if !is_whole {
            continue;
        }
        let mut group = tests("keylane-cli", running)?;
        group.args(STATE_TOPIC).env(nextest::THREADS, "2").envs(crate::releases::build_command()?);
        group.envs(running.proxy.iter().map(|proxy| ("KEYLANE_ROCKETMQ_PROXY", proxy)));
        nextest::run(group)?;
    }
    Ok(())
}

fn repeat(running: &Running, place: &Place, which: &[&str]) -> Ended<Command> {
    let mut tests = rocketmq_tests(running, place)?;
    tests.args(which).args(NOT_REPEATED).env(nextest::THREADS, "8");
    Ok(tests)
}

fn rocketmq_tests(running: &Running, place: &Place) -> Ended<Command> {
    let mut tests = tests_and_lab(running, place)?;
    tests.envs(running.secure.iter().flat_map(|secure| secure.variables()));
    tests.envs(running.proxy.iter().map(|proxy| ("KEYLANE_ROCKETMQ_PROXY", proxy)));
    Ok(tests)
}
