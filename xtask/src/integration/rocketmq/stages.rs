//! RocketMQ's suites as stages of CI, each with the brokers that it needs.

use xtask::brokers::{Access, Broker, Place, RocketmqVersion, Running};

use super::{SECURE, repeat, test_at, test_topologies};
use crate::ci::built::Built;
use crate::ci::harness::must_pass_within;
use crate::ci::{Depth, Done};
use crate::integration::{LIMIT, must_pass_at, with_broker};
use crate::outcome::Ended;

pub(crate) fn shared(version: RocketmqVersion, depth: Depth) -> Ended<Done> {
    with_cluster(version, "shared", Access::Plain, |running, place| test_at(running, place, depth))
}

/// This suite has no short form: its sample is part of the stage `scenarios`.
pub(crate) fn mock_faults(depth: Depth) -> Ended<Done> {
    let mut faults = Built::test("keylane-rocketmq", "faults")?.command();
    faults.args(["--nocapture", "--test-threads=1"]);
    must_pass_at(faults, depth.max(Depth::Deep)).map(|()| Done::Passed)
}

/// With TLS, keys and permissions. The long form also repeats the plain broker's tests.
pub(crate) fn secure(version: RocketmqVersion, depth: Depth) -> Ended<Done> {
    let repeated = match depth {
        Depth::Short => "real::members_share",
        Depth::Deep | Depth::Full => "real::",
    };
    with_cluster(version, "secure", Access::Secure, |running, place| {
        must_pass_within(repeat(running, place, &[repeated, SECURE])?, LIMIT)
    })
}

/// Two brokers with a proxy, which came with version 5.
pub(crate) fn proxy(version: RocketmqVersion, depth: Depth) -> Ended<Done> {
    with_cluster(version, "proxy", Access::Proxy, |running, place| {
        test_topologies(running, place, depth)
    })
}

fn with_cluster(
    version: RocketmqVersion,
    name: &str,
    access: Access,
    suite: impl FnOnce(&Running, &Place) -> Ended,
) -> Ended<Done> {
    let kind = Place::of_version(Broker::Rocketmq, version).reached(access);
    with_broker(&format!("rocketmq-{}-{name}", version.name()), kind, suite)
}
