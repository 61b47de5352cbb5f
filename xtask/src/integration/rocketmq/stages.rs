//! RocketMQ's suites as stages of CI, each with the brokers that it needs.

use xtask::brokers::{Access, Broker, Place, RocketmqVersion, Running};

use super::{SECURE, UPGRADE, repeat, test_at, test_topologies};
use crate::ci::{Depth, Done, nextest};
use crate::integration::{LAB, must_pass_at, with_broker};
use crate::outcome::Ended;

pub(crate) fn shared(version: RocketmqVersion, depth: Depth) -> Ended<Done> {
    with_cluster(version, "shared", Access::Plain, |running, place| test_at(running, place, depth))
}

/// Runs the fault matrix on mock brokers. It has no short form, because the stage `scenarios`
/// already runs a sample.
pub(crate) fn mock_faults(depth: Depth) -> Ended<Done> {
    let mut faults = nextest::binaries(&[LAB, "keylane-rocketmq::it"])?;
    faults
        .args(["matrix::rocketmq::", "planted::"])
        .env(nextest::THREADS, "1")
        .envs(nextest::SHOW_OUTPUT);
    must_pass_at(faults, depth.max(Depth::Deep)).map(|()| Done::Passed)
}

/// Tests a broker with TLS, access keys and ACLs. The long form also repeats the plain broker's
/// tests.
pub(crate) fn secure(version: RocketmqVersion, depth: Depth) -> Ended<Done> {
    let repeated = match depth {
        Depth::Short => "real::members_share",
        Depth::Deep | Depth::Full => "real::",
    };
    with_cluster(version, "secure", Access::Secure, |running, place| {
        nextest::run(repeat(running, place, &[repeated, SECURE])?)
    })
}

/// Tests two brokers behind a proxy, which requires RocketMQ 5.
pub(crate) fn proxy(version: RocketmqVersion, depth: Depth) -> Ended<Done> {
    with_cluster(version, "proxy", Access::Proxy, |running, place| {
        test_topologies(running, place, depth)
    })
}

pub(crate) fn upgrade(_: Depth) -> Ended<Done> {
    crate::integration::upgrade("rocketmq-5.3-upgrade", Broker::Rocketmq, UPGRADE)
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
