//! The tests that need a real broker. Each suite is a stage of `cargo xtask ci`, and
//! `cargo xtask integration` runs the long form of one broker's stages.
//!
//! Each stage has brokers of its own, empty at first, so that stages can run at the same time.

pub(crate) mod kafka;
pub(crate) mod rocketmq;
mod selection;

use std::path::Path;
use std::process::Command;

use clap::Args;

use crate::ci::built::Built;
use crate::ci::shell::program;
use crate::ci::{self, Depth, Done, nextest};
use crate::flags::{CiFlags, VersionFlag};
use crate::folders::target_folder;
use crate::outcome::{EXIT_STATUS, Ended, say};
use selection::{Selection, Suite};
use xtask::brokers::{Access, Broker, KafkaVersion, Place, RocketmqVersion, Running};

/// Runs the tests that need real brokers: starts them, tests, stops them
#[derive(Debug, Args)]
#[command(after_help = EXIT_STATUS)]
pub(crate) struct IntegrationFlags {
    /// Which broker; both when not given
    broker: Option<Broker>,
    #[command(flatten)]
    version: VersionFlag,
}

/// The lab's scenarios that are tests.
const LAB: &str = "keylane-lab::it";

/// Runs `cargo xtask integration`.
pub(crate) fn run(flags: &IntegrationFlags) -> Ended {
    let brokers = flags.broker.map_or_else(|| vec![Broker::Kafka, Broker::Rocketmq], |b| vec![b]);
    let stages_of = |broker| {
        let place = flags.version.place(broker)?;
        Ok(match (broker, place.version) {
            (Broker::Kafka, _) if place.kafka_version == KafkaVersion::V4_4 => "kafka-4.4",
            (Broker::Kafka, _) => "kafka",
            (_, RocketmqVersion::Before5) => "rocketmq-4.9",
            (_, RocketmqVersion::Latest) => "rocketmq-5.3,rocketmq-mock",
            (_, RocketmqVersion::V5_5) => "rocketmq-5.5",
        })
    };
    let only = brokers.into_iter().map(stages_of).collect::<Ended<Vec<_>>>()?.join(",");
    ci::run_without_skips(&CiFlags { deep: true, only: Some(only), ..CiFlags::default() })
}

/// Returns the test suites of all broker stages. Every test that needs a broker must be selected by
/// one of them.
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

/// Runs a suite on a new broker of this kind. The broker's files and logs are in a folder named
/// after the stage.
pub(crate) fn with_broker(
    stage: &str,
    kind: Place,
    suite: impl FnOnce(&Running, &Place) -> Ended,
) -> Ended<Done> {
    with_java(|| {
        // Build first, so that the broker does not compete with the compiler for CPU time.
        Built::program("keylane")?;
        nextest::build()?;
        on_new_broker(stage, kind, suite)
    })
}

/// Like [`with_broker`], for a suite that does not need the workspace's tests.
pub(crate) fn on_new_broker(
    stage: &str,
    kind: Place,
    suite: impl FnOnce(&Running, &Place) -> Ended,
) -> Ended {
    let place = Place { folder: target_folder().join("brokers/stages").join(stage), ..kind };
    place.discard()?;
    // Retry once, because on a busy machine, a proxy exits if its first request to the brokers
    // times out.
    let running = match place.up() {
        Err(_) if place.access == Access::Proxy => place.up()?,
        started => started?,
    };
    say(&running.to_string());
    suite(&running, &place).and(place.discard())
}

/// Tests a rolling upgrade from the latest release and its rollback, on a new broker.
fn upgrade(stage: &str, broker: Broker, selection: Selection) -> Ended<Done> {
    let Some((variable, released)) = crate::releases::build_command()? else {
        return Ok(Done::Skipped("this clone's history lacks the latest release".to_owned()));
    };
    with_broker(stage, Place::usual(broker), |running, _| {
        let mut group = tests("keylane-cli", running)?;
        group.args(selection).env(variable, released);
        nextest::run(group)
    })
}

/// Runs tests in the form that the depth selects.
fn must_pass_at(mut tests: Command, depth: Depth) -> Ended {
    tests.envs(depth.variables());
    nextest::run(tests)
}

/// Returns a command that runs a package's integration tests against this broker. The caller may
/// append filters.
fn tests(package: &str, running: &Running) -> Ended<Command> {
    let mut tests = nextest::binary(&format!("{package}::it"))?;
    tests.env(variable(running), &running.address);
    Ok(tests)
}

/// Like [`tests`], for the broker's adaptor and the lab. The lab starts further brokers of this
/// place's version.
fn tests_and_lab(running: &Running, place: &Place) -> Ended<Command> {
    let adaptor = format!("keylane-{}::it", running.broker.name());
    let version = match running.broker {
        Broker::Kafka => place.kafka_version.name(),
        Broker::Rocketmq => place.version.name(),
    };
    let mut tests = nextest::binaries(&[&adaptor, LAB])?;
    tests.env(variable(running), &running.address).env(variable(running) + "_VERSION", version);
    Ok(tests)
}

/// Returns the name of the environment variable that passes the broker's address to tests.
pub(crate) fn variable(running: &Running) -> String {
    format!("KEYLANE_{}", running.broker.name().to_uppercase())
}
