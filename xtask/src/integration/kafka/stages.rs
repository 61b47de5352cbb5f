//! Kafka's suites as stages of CI, each with the brokers that it needs.

use std::fs;

use xtask::brokers::{Broker, Place, Running};

use super::faults::{self, select, test_on_cluster};
use super::{EXPIRY, test_at, test_kills, test_tls};
use crate::ci::harness::must_pass_within;
use crate::ci::{Depth, Done};
use crate::folders::target_folder;
use crate::integration::{LIMIT, tests, with_java, with_shared_broker};
use crate::outcome::{Ended, Failure, say};

pub(crate) fn shared(depth: Depth) -> Ended<Done> {
    with_shared_broker(&Place::usual(Broker::Kafka), |running| test_at(running, depth))
}

pub(crate) fn tls(_: Depth) -> Ended<Done> {
    with_own_broker(|running, _| test_tls(running))
}

pub(crate) fn acls(_: Depth) -> Ended<Done> {
    with_java(super::acls::test)
}

/// Waits for more than a minute, until the broker expires a commit.
pub(crate) fn expiry(_: Depth) -> Ended<Done> {
    with_own_broker(|running, _| {
        let mut tests = tests("keylane-kafka", running)?;
        tests.env("KEYLANE_KAFKA_EXPIRY", "1").args(EXPIRY);
        must_pass_within(tests, LIMIT)
    })
}

pub(crate) fn restarts(depth: Depth) -> Ended<Done> {
    with_own_broker(|running, place| test_kills(running, place, depth))
}

pub(crate) fn kfake(_: Depth) -> Ended<Done> {
    super::kfake::test()
}

pub(crate) fn mock_faults(depth: Depth) -> Ended<Done> {
    faults::run(select(&["mock_cluster"])?, depth).map(|()| Done::Passed)
}

pub(crate) fn faults(depth: Depth) -> Ended<Done> {
    with_java(|| test_on_cluster("kafka-faults", select(&["real_cluster"])?, depth))
}

/// This suite has no short form.
pub(crate) fn slow_requests(_: Depth) -> Ended<Done> {
    with_java(|| test_on_cluster("kafka-slow-requests", select(&["slow_requests"])?, Depth::Deep))
}

pub(crate) fn recovery(depth: Depth) -> Ended<Done> {
    // These mostly wait for sessions to expire, so all run at once.
    let suite =
        ["recovery::", "chaos::takeover::", "--skip", "coordinator_move", "--test-threads=16"];
    with_java(|| test_on_cluster("kafka-recovery", select(&suite)?, depth))
}

pub(crate) fn chaos(depth: Depth) -> Ended<Done> {
    with_java(|| {
        let mut tests = select(&["chaos::", "coordinator_move", "--skip", "chaos::takeover::"])?;
        tests.env("KEYLANE_CHAOS_SEED", "1");
        test_on_cluster("kafka-chaos", tests, depth)
    })
}

/// The test draws a seed, and prints it.
pub(crate) fn fresh_chaos(_: Depth) -> Ended<Done> {
    with_java(|| test_on_cluster("fresh-chaos", select(&["a_seeded_schedule"])?, Depth::Deep))
}

/// Runs a suite that kills or reconfigures its broker. After a failure, the folder keeps the log.
fn with_own_broker(suite: impl FnOnce(&Running, &Place) -> Ended) -> Ended<Done> {
    let folder = target_folder().join("brokers").join("kafka-apart");
    // The shortest retention of commits, so that one expires while a test waits.
    let place = Place { folder, retention: 1, ..Place::usual(Broker::Kafka) };
    with_java(|| {
        place.down()?;
        if place.folder.exists() {
            let removed = fs::remove_dir_all(&place.folder);
            removed.map_err(|error| Failure::other(place.folder.display(), error))?;
        }
        let running = place.up()?;
        say(&running.to_string());
        suite(&running, &place).and(place.down())?;
        place.empty()
    })
}
