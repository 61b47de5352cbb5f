//! The suites that need a real RocketMQ broker.

use std::process::Command;

use super::{LIMIT, tests};
use crate::ci::shell::must_pass_within;
use crate::ci::{Depth, examples};
use crate::outcome::{Ended, say};
use xtask::brokers::{Access, Place, RocketmqVersion, Running};

/// The suites that share the usual broker. Tests that kill a broker start their own.
pub(super) fn test_at(running: &Running, place: &Place, _: Depth) -> Ended {
    let mut tests = rocketmq_tests(running, place)?;
    tests.args(["conformance::real_broker", "real::", "engine::", "--test-threads=4"]);
    must_pass_within(tests, LIMIT)?;
    examples::run_against(running)
}

/// With TLS, keys and permissions; and behind a proxy, which came with version 5.
pub(super) fn test_apart(place: &Place, _: Depth) -> Ended {
    // A minute's wait for a lock is the same everywhere.
    let secure = ["real::", "secure::", "--skip", "its_lock_expires", "--test-threads=4"];
    test_reached(place, Access::Secure, &secure)?;
    match place.version {
        RocketmqVersion::Latest => {
            let suite = ["conformance::real_broker", "--test-threads=8"];
            test_reached(place, Access::Proxy, &suite)
        }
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
        tests.args(which);
        must_pass_within(tests, LIMIT)
    });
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
