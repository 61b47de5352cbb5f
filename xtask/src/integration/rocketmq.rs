//! The suites that need a real RocketMQ broker.

use std::process::Command;

use super::{DEEP_LIMIT, LIMIT, tests};
use crate::ci::built::Built;
use crate::ci::shell::must_pass_within;
use crate::ci::{Depth, examples};
use crate::outcome::{Ended, say};
use xtask::brokers::{Access, Place, RocketmqVersion, Running};

/// Pulls with and without a filter, commits, locks and a rebalance.
const PROXY_SAMPLE: [&str; 5] = [
    "real::a_message_that_arrives",
    "real::keys_tags",
    "real_broker::a_commit",
    "real_broker::a_lock",
    "real_broker::a_revoke",
];

/// The suites that share the usual broker. Tests that kill a broker start their own.
pub(super) fn test_at(running: &Running, place: &Place, depth: Depth) -> Ended {
    let mut tests = rocketmq_tests(running, place)?;
    tests.args(["conformance::real_broker", "real::", "engine::", "differential::"]);
    // Tests with their own broker take turns. The other threads wait for leases and long polls
    // meanwhile.
    tests.arg("--test-threads=7");
    let (deep, limit) = match depth {
        Depth::Short => ("0", LIMIT),
        Depth::Deep => ("1", DEEP_LIMIT),
    };
    tests.env("KEYLANE_DEEP", deep);
    must_pass_within(tests, limit)?;
    let mut cli = super::tests("keylane-cli", running)?;
    cli.arg("brokers::rocketmq");
    must_pass_within(cli, LIMIT)?;
    examples::run_against(running)
}

/// With TLS, keys and permissions; and behind a proxy, which came with version 5. Only the deep run
/// repeats the plain broker's suites in full.
pub(super) fn test_apart(place: &Place, depth: Depth) -> Ended {
    if matches!((depth, place.version), (Depth::Deep, RocketmqVersion::Latest)) {
        // The full fault matrix uses mock brokers, so one version's run is enough.
        let mut faults = Built::test("keylane-rocketmq", "faults")?.command();
        faults.env("KEYLANE_DEEP", "1").arg("--nocapture");
        must_pass_within(faults, DEEP_LIMIT)?;
    }
    let (repeated, proxied): (_, &[&str]) = match depth {
        Depth::Short => ("real::members_share", &PROXY_SAMPLE),
        Depth::Deep => ("real::", &["conformance::real_broker"]),
    };
    // A minute's wait for a lock is the same everywhere.
    let secure = [repeated, "secure::", "--skip", "its_lock_expires"];
    test_reached(place, Access::Secure, &secure)?;
    match place.version {
        RocketmqVersion::Latest => test_reached(place, Access::Proxy, proxied),
        RocketmqVersion::Before5 => Ok(()),
    }
}

fn test_reached(place: &Place, access: Access, which: &[&str]) -> Ended {
    let place = Place::of_version(place.broker, place.version).reached(access);
    place.down()?;
    place.empty()?;
    let running = place.up()?;
    say(&running.to_string());
    let tested = rocketmq_tests(&running, &place).and_then(|mut tests| {
        tests.args(which).arg("--test-threads=8");
        must_pass_within(tests, LIMIT)
    });
    // Its data is discarded, so skip its slow shutdown. If this fails, `down` stops it.
    let _ = Command::new("kill").args(["-KILL", &running.pid.to_string()]).status();
    let stopped = place.down();
    tested?;
    stopped?;
    place.empty()
}

fn rocketmq_tests(running: &Running, place: &Place) -> Ended<Command> {
    let mut tests = tests("keylane-rocketmq", running)?;
    tests.env("KEYLANE_ROCKETMQ_VERSION", place.version.name());
    tests.envs(running.secure.iter().flat_map(|secure| secure.variables()));
    tests.envs(running.proxy.iter().map(|proxy| ("KEYLANE_ROCKETMQ_PROXY", proxy)));
    Ok(tests)
}
