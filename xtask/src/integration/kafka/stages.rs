//! Kafka's suites as stages of CI, each with the brokers that it needs.

use xtask::brokers::{Broker, Place};

use super::faults::{self, select, test_on_cluster};
use super::{
    CHAOS, EXPIRY, FAULTS, MOCK_FAULTS, RECOVERY, SLOW_REQUESTS, UPGRADE, test_4_4, test_at,
    test_kills, test_state_topic, test_tls,
};
use crate::ci::{Depth, Done, nextest};
use crate::integration::{tests, with_broker, with_java};
use crate::outcome::Ended;

pub(crate) fn shared(depth: Depth) -> Ended<Done> {
    with_broker("kafka-shared", Place::usual(Broker::Kafka), |running, place| {
        test_at(running, place, depth)
    })
}

pub(crate) fn state(_: Depth) -> Ended<Done> {
    with_broker("kafka-state", Place::usual(Broker::Kafka), |running, _| test_state_topic(running))
}

pub(crate) fn upgrade(_: Depth) -> Ended<Done> {
    crate::integration::upgrade("kafka-upgrade", Broker::Kafka, UPGRADE)
}

pub(crate) fn tls(_: Depth) -> Ended<Done> {
    with_broker("kafka-tls", Place::usual(Broker::Kafka), |running, _| test_tls(running))
}

pub(crate) fn acls(_: Depth) -> Ended<Done> {
    with_java(super::acls::test)
}

/// Tests the expiry of committed offsets, which takes the broker more than a minute.
pub(crate) fn expiry(_: Depth) -> Ended<Done> {
    with_broker("kafka-expiry", with_short_retention(), |running, _| {
        let mut tests = tests("keylane-kafka", running)?;
        tests.env("KEYLANE_KAFKA_EXPIRY", "1").args(EXPIRY);
        nextest::run(tests)
    })
}

pub(crate) fn restarts(depth: Depth) -> Ended<Done> {
    with_broker("kafka-restarts", with_short_retention(), |running, place| {
        test_kills(running, place, depth)
    })
}

pub(crate) fn newest(depth: Depth) -> Ended<Done> {
    with_broker("kafka-4.4", Place::usual(Broker::Kafka), |running, place| {
        test_4_4(running, place, depth)
    })
}

pub(crate) fn kfake(_: Depth) -> Ended<Done> {
    super::kfake::test()
}

pub(crate) fn mock_faults(depth: Depth) -> Ended<Done> {
    faults::run(select(MOCK_FAULTS)?, depth).map(|()| Done::Passed)
}

pub(crate) fn faults(depth: Depth) -> Ended<Done> {
    with_java(|| test_on_cluster("kafka-faults", select(FAULTS)?, depth))
}

/// Tests each request type with slow responses. This suite has no short form.
pub(crate) fn slow_requests(depth: Depth) -> Ended<Done> {
    let depth = depth.max(Depth::Deep);
    with_java(|| test_on_cluster("kafka-slow-requests", select(SLOW_REQUESTS)?, depth))
}

pub(crate) fn recovery(depth: Depth) -> Ended<Done> {
    with_java(|| {
        let mut tests = select(RECOVERY)?;
        // These mostly wait for sessions to expire, so all run at once.
        tests.env(nextest::THREADS, "16");
        test_on_cluster("kafka-recovery", tests, depth)
    })
}

pub(crate) fn chaos(depth: Depth) -> Ended<Done> {
    with_java(|| {
        let mut tests = select(CHAOS)?;
        if depth == Depth::Deep {
            // Skip this test, because other tests cover it. The seeded schedule delays one
            // membership request, and the stage `kafka-slow-requests` delays each membership
            // request.
            tests.args(["--skip", "every_membership_fault"]);
        }
        tests.env("KEYLANE_CHAOS_SEED", "1");
        test_on_cluster("kafka-chaos", tests, depth)
    })
}

/// Runs the chaos test with a random seed, which the test prints.
pub(crate) fn fresh_chaos(_: Depth) -> Ended<Done> {
    with_java(|| test_on_cluster("fresh-chaos", select(&["a_seeded_schedule"])?, Depth::Full))
}

/// Returns a broker configuration with the shortest offset retention, so that a commit expires
/// during a test.
fn with_short_retention() -> Place {
    Place { retention: 1, ..Place::usual(Broker::Kafka) }
}
