//! The stages that run the lab's suites.

use std::panic::resume_unwind;
use std::path::PathBuf;
use std::thread;
use std::time::Duration;

use xtask::brokers::Broker;
use xtask::lab_flags::{LabFlags, Suite};

use super::shell::must_pass_within;
use super::{Depth, Done};
use crate::folders::target_folder;
use crate::integration::with_java;
use crate::lab::{self, Lab};
use crate::outcome::Ended;
use crate::report::Report;

/// Leaves room for the first download of the brokers.
const LIMIT: Duration = Duration::from_secs(35 * 60);

pub(super) fn handover(_: Depth) -> Ended<Done> {
    measure(Suite::Handover, "handover")
}

/// The brokers take turns, because RocketMQ's cases with ten members saturate two cores.
pub(super) fn degraded(_: Depth) -> Ended<Done> {
    measure_in_turn(Suite::Degraded, "degraded")
}

pub(super) fn idle(_: Depth) -> Ended<Done> {
    measure(Suite::Idle, "idle")
}

/// The brokers take turns, because the waits are a few milliseconds.
pub(super) fn waiting(_: Depth) -> Ended<Done> {
    measure_in_turn(Suite::Waiting, "waiting")
}

/// Compares this tree with the latest release.
pub(super) fn workloads(_: Depth) -> Ended<Done> {
    let flags = LabFlags::new(Suite::Workloads, None);
    with_java(|| must_pass_within(Lab::build(&flags)?.command(&flags), LIMIT))
}

/// Runs a sample of the workloads on this tree alone.
pub(super) fn sample(_: Depth) -> Ended<Done> {
    run_quickly(Suite::Workloads, None)
}

/// Runs one short case on one broker.
pub(super) fn narrow_link(_: Depth) -> Ended<Done> {
    run_quickly(Suite::Degraded, Some(Broker::Rocketmq))
}

/// Returns the file in which a stage's last passing run saved its results, for `cargo xtask
/// figures`.
pub(crate) fn report_file(stage: &str, broker: Broker) -> PathBuf {
    target_folder().join(format!("ci/{stage}-{}.txt", broker.name()))
}

/// Runs a suite's short form, which judges no speed, so that an unoptimized build suffices.
fn run_quickly(suite: Suite, broker: Option<Broker>) -> Ended<Done> {
    let flags = LabFlags { quick: true, ..LabFlags::new(suite, broker) };
    with_java(|| must_pass_within(lab::unoptimized(&flags)?, LIMIT))
}

/// Runs a suite on both brokers at once, and saves each one's results.
fn measure(suite: Suite, stage: &str) -> Ended<Done> {
    with_java(|| {
        let lab = Lab::build(&LabFlags::new(suite, None))?;
        let run = |broker| save(&lab, suite, stage, broker);
        thread::scope(|scope| {
            let kafka = scope.spawn(|| run(Broker::Kafka));
            run(Broker::Rocketmq).and(kafka.join().unwrap_or_else(|panic| resume_unwind(panic)))
        })
    })
}

/// Runs a suite on one broker after the other, and saves each one's results.
fn measure_in_turn(suite: Suite, stage: &str) -> Ended<Done> {
    with_java(|| {
        let lab = Lab::build(&LabFlags::new(suite, None))?;
        let run = |broker| save(&lab, suite, stage, broker);
        run(Broker::Rocketmq).and(run(Broker::Kafka))
    })
}

/// Runs a suite on one broker, and saves its results.
fn save(lab: &Lab, suite: Suite, stage: &str, broker: Broker) -> Ended {
    let command = lab.command(&LabFlags::new(suite, Some(broker)));
    let shown = format!("cargo xtask ci --only {stage}");
    Report::capture(command, shown, LIMIT)?.save(&report_file(stage, broker))
}
