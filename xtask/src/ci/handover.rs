//! Measures partition handovers when a member stops, joins or is killed. It compares the README's
//! program with each broker's standard client.

use std::panic::resume_unwind;
use std::path::PathBuf;
use std::thread;
use std::time::Duration;

use tempfile::TempDir;
use xtask::brokers::{Broker, Place};

use super::shell::{cargo, must_pass, program};
use super::{Depth, Done};
use crate::folders::target_folder;
use crate::integration::{on_new_broker, variable, with_java};
use crate::outcome::{Ended, Failure};
use crate::report::Report;

const LIMIT: Duration = Duration::from_secs(30 * 60);

pub(super) fn run(_: Depth) -> Ended<Done> {
    with_java(|| {
        let folder = build()?;
        let compare = |broker: Broker| {
            let stage = format!("handover-{}", broker.name());
            on_new_broker(&stage, Place::usual(broker), |running, _| {
                let arguments = ["peers", broker.name(), "--what", "handover"];
                let mut peers = program(&folder.path().join("release/xtask-engine"), &arguments);
                peers.env(variable(running), &running.address);
                let shown = "cargo xtask ci --only handover".to_owned();
                Report::capture(peers, shown, LIMIT)?.save(&report_file("handover", broker))
            })
        };
        thread::scope(|scope| {
            let kafka = scope.spawn(|| compare(Broker::Kafka));
            compare(Broker::Rocketmq).and(kafka.join().unwrap_or_else(|panic| resume_unwind(panic)))
        })
    })
}

/// Returns the file in which a stage's last passing run saved its results, for `cargo xtask
/// figures`.
pub(crate) fn report_file(stage: &str, broker: Broker) -> PathBuf {
    target_folder().join(format!("ci/{stage}-{}.txt", broker.name()))
}

/// Builds an optimized load generator in a private folder, where no other build can replace it.
/// Unoptimized group members would saturate two cores and delay the brokers' replies by seconds.
pub(super) fn build() -> Ended<TempDir> {
    let folder = TempDir::new_in(target_folder());
    let folder = folder.map_err(|error| Failure::other("create a folder", error))?;
    let mut build = cargo(&["build", "--locked", "--release", "--package", "xtask-engine"]);
    build.args(["--features", "kafka,rocketmq"]);
    build.env("CARGO_TARGET_DIR", folder.path()).env("CARGO_BUILD_BUILD_DIR", target_folder());
    must_pass(build).map(|()| folder)
}
