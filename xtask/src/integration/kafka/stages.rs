//! Kafka's suites as stages of CI, each with the brokers that it needs.

use xtask::brokers::{Broker, Place};

use super::faults::{self, select, test_on_cluster};
use super::{
    CHAOS, EXPIRY, FAULTS, MOCK_FAULTS, RECOVERY, SLOW_REQUESTS, UPGRADE, test_at, test_kills,
    test_state_topic, test_tls,
};
use crate::ci::{Depth, Done, nextest};
use crate::integration::{tests, with_broker, with_java};
use crate::outcome::Ended;

pub(crate) fn shared(depth: Depth) -> Ended<Done> {
    with_broker("kafka-shared", Place::usual(Broker::Kafka), |running, _| test_at(running, depth))
}

pub(crate) fn state(depth: Depth) -> Ended<Done> {
    with_broker("kafka-state", Place::usual(Broker::Kafka), |running, _| {
        test_state_topic(running, depth)
    })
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

/// Waits for more than a minute, until the broker expires a commit.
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

pub(crate) fn kfake(_: Depth) -> Ended<Done> {
    super::kfake::test()
}

pub(crate) fn mock_faults(depth: Depth) -> Ended<Done> {
    faults::run(select(MOCK_FAULTS)?, depth).map(|()| Done::Passed)
}

pub(crate) fn faults(depth: Depth) -> Ended<Done> {
    with_java(|| test_on_cluster("kafka-faults", select(FAULTS)?, depth))
}

/// This suite has no short form.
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
            // The seeded schedule delays one of these requests, and `slow_requests` each of them.
            tests.args(["--skip", "every_membership_fault"]);
        }
        tests.env("KEYLANE_CHAOS_SEED", "1");
        test_on_cluster("kafka-chaos", tests, depth)
    })
}

/// The test draws a seed, and prints it.
pub(crate) fn fresh_chaos(_: Depth) -> Ended<Done> {
    with_java(|| test_on_cluster("fresh-chaos", select(&["a_seeded_schedule"])?, Depth::Full))
}

/// The shortest retention of commits, so that one expires while a test waits.
fn with_short_retention() -> Place {
    Place { retention: 1, ..Place::usual(Broker::Kafka) }
}
