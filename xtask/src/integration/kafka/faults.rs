//! The lab's fault suites, on a new three-node cluster.

use std::process::Command;

use crate::ci::{Depth, nextest};
use crate::folders::target_folder;
use crate::integration::{LAB, must_pass_at};
use crate::outcome::Ended;
use xtask::brokers::KafkaCluster;

/// Returns a command that runs the selected tests of the lab.
pub(super) fn select(arguments: &[&str]) -> Ended<Command> {
    let mut tests = nextest::binary(LAB)?;
    tests.args(arguments);
    Ok(tests)
}

/// Runs tests on a new cluster. After a failure, its folder is kept with the nodes' logs.
pub(super) fn test_on_cluster(stage: &str, mut tests: Command, depth: Depth) -> Ended {
    let folder = target_folder().join("brokers/stages").join(stage);
    let cluster = KafkaCluster::new(3, Some(&folder))?;
    cluster.kill()?;
    cluster.delete()?;
    tests.env("KEYLANE_KAFKA_CLUSTER", &folder);
    let tested = cluster.up().and_then(|_| run(tests, depth));
    tested.and(cluster.kill())?;
    cluster.delete()
}

pub(super) fn run(mut tests: Command, depth: Depth) -> Ended {
    tests.envs(nextest::SHOW_OUTPUT);
    must_pass_at(tests, depth)
}
