//! `cargo xtask integration`: the tests that need a real broker. It is started unless it runs, the
//! suites run, and it is stopped if it was started for them. What kills its broker, or wants it as
//! this version configures it, has one of its own, empty at first: how soon a killed broker is back
//! depends on how much it holds.

mod kafka;
mod rocketmq;
mod selection;

use std::process::Command;
use std::time::Duration;

use clap::Args;

use crate::ci::built::Built;
use crate::ci::{Depth, is_gate};
use crate::flags::VersionFlag;
use crate::outcome::{EXIT_STATUS, Ended, Failure, say};
pub(crate) use selection::Skipped;
use selection::Suite;
use xtask::brokers::{Broker, Place, Running};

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
    brokers.into_iter().try_for_each(|broker| {
        let place = Place::of_version(broker, flags.version.of(broker)?);
        test(start(place)?, Depth::Deep)
    })
}

/// What the broker stages select. Every test that needs a broker must be among it.
pub(crate) fn suites() -> impl Iterator<Item = &'static Suite> {
    kafka::SUITES.iter().chain(rocketmq::SUITES)
}

/// A broker that answers.
pub(crate) struct Started {
    place: Place,
    running: Running,
    /// Whether it ran already: then it goes on.
    ran_before: bool,
}

/// Starts the broker, or finds the one that runs.
pub(crate) fn start(place: Place) -> Ended<Started> {
    let ran_before = place.status()?.is_some();
    let running = place.up()?;
    say(&running.to_string());
    Ok(Started { place, running, ran_before })
}

/// Runs the broker's suites, and stops what was started for them.
pub(crate) fn test(started: Started, depth: Depth) -> Ended {
    let Started { place, running, ran_before } = started;
    let tested = match place.broker {
        Broker::Kafka => kafka::test(&running, depth),
        Broker::Rocketmq => rocketmq::test_at(&running, &place, depth)
            .and_then(|()| rocketmq::test_apart(&place, depth)),
    };
    if ran_before {
        return tested.map_err(|failure| match failure {
            Failure::Broken(why) => Failure::Broken(format!("{why} ({:?} goes on)", place.broker)),
            other => other,
        });
    }
    let stopped = place.down();
    tested?;
    stopped?;
    // There nobody asks for what it stored again, and it is most of a gigabyte.
    if is_gate() { place.empty() } else { Ok(()) }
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
