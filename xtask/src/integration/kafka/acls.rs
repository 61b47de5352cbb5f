//! The tests of least privilege, on a new broker with an authorizer.

use super::ACLS;
use crate::ci::built::Built;
use crate::ci::harness::must_pass_within;
use crate::folders::target_folder;
use crate::integration::LIMIT;
use crate::outcome::Ended;
use xtask::brokers::KafkaCluster;

/// After a failure, the folder keeps the broker's log.
pub(super) fn test() -> Ended {
    let mut tests = Built::tests_of("keylane-kafka")?.command();
    let broker = KafkaCluster::with_authorizer(&target_folder().join("brokers/stages/kafka-acls"));
    broker.kill()?;
    broker.delete()?;
    let nodes = broker.up()?;
    let tested = broker.login_address().and_then(|login| {
        tests.env("KEYLANE_KAFKA", KafkaCluster::bootstrap_servers(&nodes));
        // They mostly wait, so all run at once.
        tests.env("KEYLANE_KAFKA_RESTRICTED", login).args(ACLS).arg("--test-threads=16");
        must_pass_within(tests, LIMIT)
    });
    let stopped = broker.kill();
    tested?;
    stopped?;
    broker.delete()
}
