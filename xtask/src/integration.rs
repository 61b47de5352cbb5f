//! The tests that need a real broker. Each suite is a stage of `cargo xtask ci`, and
//! `cargo xtask integration` runs the long form of one broker's stages.
//!
//! The shared suites use the usual broker, which is started unless it runs. A suite that kills or
//! reconfigures its broker has one of its own, empty at first: how soon a killed broker is back depends
//! on how much it holds.

pub(crate) mod kafka;
pub(crate) mod rocketmq;
mod selection;

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use clap::Args;

use crate::ci::built::Built;
use crate::ci::shell::program;
use crate::ci::{self, Done, is_gate};
use crate::flags::{CiFlags, VersionFlag};
use crate::outcome::{EXIT_STATUS, Ended, say};
use selection::Suite;
use xtask::brokers::{Broker, Place, RocketmqVersion, Running};

/// What a suite may take on a busy machine; what it takes to compile it does not count.
const LIMIT: Duration = Duration::from_secs(15 * 60);
/// The time limit of a suite in its long form.
const DEEP_LIMIT: Duration = Duration::from_secs(2 * 60 * 60);

/// Runs the tests that need real brokers: starts them, tests, stops them
#[derive(Debug, Args)]
#[command(after_help = EXIT_STATUS)]
pub(crate) struct IntegrationFlags {
    /// Which broker; both when not given
    broker: Option<Broker>,
    #[command(flatten)]
    version: VersionFlag,
}

/// The task.
pub(crate) fn run(flags: &IntegrationFlags) -> Ended {
    let brokers = flags.broker.map_or_else(|| vec![Broker::Kafka, Broker::Rocketmq], |b| vec![b]);
    let stages_of = |broker| {
        Ok(match (broker, flags.version.of(broker)?) {
            (Broker::Kafka, _) => "kafka",
            (_, RocketmqVersion::Before5) => "rocketmq-4.9",
            (_, RocketmqVersion::Latest) => "rocketmq-5.3,rocketmq-mock",
            (_, RocketmqVersion::V5_5) => "rocketmq-5.5",
        })
    };
    let only = brokers.into_iter().map(stages_of).collect::<Ended<Vec<_>>>()?.join(",");
    ci::run_without_skips(&CiFlags { deep: true, only: Some(only), ..CiFlags::default() })
}

/// What the broker stages select. Every test that needs a broker must be among it.
pub(crate) fn suites() -> impl Iterator<Item = &'static Suite> {
    kafka::SUITES.iter().chain(rocketmq::SUITES)
}

/// Runs a suite that starts brokers, unless the machine lacks Java or Maven.
pub(crate) fn with_java(suite: impl FnOnce() -> Ended) -> Ended<Done> {
    let is_missing = |name: &&str| program(Path::new(name), &["--version"]).output().is_err();
    match ["java", "mvn"].into_iter().find(is_missing) {
        Some(name) => Ok(Done::Skipped(format!("there is no {name} on PATH"))),
        None => suite().map(|()| Done::Passed),
    }
}

/// Runs a suite on this broker, and stops the broker if it was started for that.
pub(crate) fn with_shared_broker(
    place: &Place,
    suite: impl FnOnce(&Running) -> Ended,
) -> Ended<Done> {
    with_java(|| {
        let ran_before = place.status()?.is_some();
        let running = place.up()?;
        say(&running.to_string());
        let tested = suite(&running);
        if ran_before {
            return tested;
        }
        tested.and(place.down())?;
        // Nothing reads its data again in CI, and it is most of a gigabyte.
        if is_gate() { place.empty() } else { Ok(()) }
    })
}

/// The tests of a package, built, with the broker; arguments of the test program may follow.
fn tests(package: &str, running: &Running) -> Ended<Command> {
    let mut tests = Built::tests_of(package)?.command();
    tests.env(variable(running), &running.address);
    Ok(tests)
}

/// The variable that names the broker to its tests.
fn variable(running: &Running) -> String {
    format!("KEYLANE_{}", running.broker.name().to_uppercase())
}
