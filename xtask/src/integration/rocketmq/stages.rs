//! RocketMQ's suites as stages of CI, each with the brokers that it needs.

use xtask::brokers::{Access, Broker, Place, RocketmqVersion};

use super::{SECURE, repeat, test_at, test_topologies, with_own_cluster};
use crate::ci::built::Built;
use crate::ci::harness::must_pass_within;
use crate::ci::{Depth, Done};
use crate::integration::{DEEP_LIMIT, LIMIT, with_java, with_shared_broker};
use crate::outcome::Ended;

pub(crate) fn shared(version: RocketmqVersion, depth: Depth) -> Ended<Done> {
    let place = Place::of_version(Broker::Rocketmq, version);
    with_shared_broker(&place, |running| test_at(running, &place, depth))
}

/// The whole matrix: its sample is part of `cargo test`.
pub(crate) fn mock_faults(_: Depth) -> Ended<Done> {
    let mut faults = Built::test("keylane-rocketmq", "faults")?.command();
    faults.env("KEYLANE_DEEP", "1").args(["--nocapture", "--test-threads=1"]);
    must_pass_within(faults, DEEP_LIMIT).map(|()| Done::Passed)
}

/// With TLS, keys and permissions. The long form also repeats the plain broker's tests.
pub(crate) fn secure(version: RocketmqVersion, depth: Depth) -> Ended<Done> {
    let repeated = match depth {
        Depth::Short => "real::members_share",
        Depth::Deep => "real::",
    };
    let place = Place::of_version(Broker::Rocketmq, version);
    with_java(|| {
        with_own_cluster(&place, Access::Secure, |running, place| {
            must_pass_within(repeat(running, place, &[repeated, SECURE])?, LIMIT)
        })
    })
}

/// Two brokers with a proxy, which came with version 5.
pub(crate) fn proxy(version: RocketmqVersion, depth: Depth) -> Ended<Done> {
    let place = Place::of_version(Broker::Rocketmq, version);
    with_java(|| {
        with_own_cluster(&place, Access::Proxy, |running, place| {
            test_topologies(running, place, depth)
        })
    })
}
