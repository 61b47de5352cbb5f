//! Builds and runs measurements, and stores each one's output as soon as it has ended.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;
use std::time::{Duration, Instant};

use xtask::brokers::{Broker, Place};

use super::list::{DATABASES, INPUTS, Measurement, Method, Program};
use crate::ci::built::{Built, Kind, listed};
use crate::ci::lab::report_file;
use crate::ci::shell::{cargo, output};
use crate::flags::CiFlags;
use crate::folders::root;
use crate::integration::{on_new_broker, variable};
use crate::outcome::{Ended, Failure, say};
use crate::report::Report;

const LIMIT: Duration = Duration::from_secs(20 * 60);

const BUILD: &str = "build --release --locked --message-format json-render-diagnostics";
// The selected parts share one build: separate builds would compile the engine once per set of
// features.
const ENGINE: &str = "-p benches -p xtask-engine --bin xtask-engine --bench threads \
    --bench task_per_key --bench tenants --features xtask-engine/kafka,xtask-engine/rocketmq";
/// Saves building librdkafka when only RocketMQ is measured.
const ROCKETMQ: &str = "-p xtask-engine --bin xtask-engine --features xtask-engine/rocketmq";
/// Saves building the other benchmarks.
const KAFKA: &str = "-p xtask-engine --bin xtask-engine --features xtask-engine/kafka";
const SERVICE: &str = "-p keylane-service -p keylane-cli --bench service --bench forward \
    --features keylane-service/kafka";
const KAFKA_BENCH: &str = "-p benches --bench kafka --features benches/kafka";
const BANK: &str = "-p example-bank --bench databases --features example-bank/kafka";

pub(super) fn all(selected: &[&Measurement]) -> Ended {
    let built = build(selected)?;
    // A stage measures both brokers, and runs once even if it fails.
    let stages = RefCell::new(BTreeMap::new());
    each(selected, |measurement| match measurement.method {
        Method::Run(program, arguments, broker) => {
            let mut command = command(program, arguments, &built)?;
            let shown = program.shown(arguments, broker);
            let store = |command| Report::capture(command, shown, LIMIT)?.save(&measurement.file());
            let Some(broker) = broker else { return store(command) };
            let folder = format!("figures-{}", broker.name());
            on_new_broker(&folder, Place::usual(broker), |running, _| {
                command.env(variable(running), &running.address);
                store(command)
            })
        }
        Method::Stage(stage, broker) => {
            match stages.borrow_mut().entry(stage).or_insert_with(|| pass_stage(stage)) {
                Ok(()) => Report::load(&report_file(stage, broker))?.save(&measurement.file()),
                Err(failure) => Err(Failure::other(format!("the stage {stage}"), failure)),
            }
        }
    })
}

/// Runs each measurement, continues after failures, and lists them at the end.
fn each(selected: &[&Measurement], measure: impl Fn(&Measurement) -> Ended) -> Ended {
    let mut failed = Vec::new();
    for measurement in selected {
        let (name, start) = (measurement.name, Instant::now());
        match measure(measurement) {
            Ok(()) => say(&format!("{name}: stored after {} s", start.elapsed().as_secs())),
            Err(failure) => {
                say(&format!("{name}: FAILED: {failure}"));
                failed.push(name);
            }
        }
    }
    if failed.is_empty() {
        return Ok(());
    }
    Err(Failure::Broken(format!("repeat the failed measurements with --only {}", failed.join(","))))
}

fn build(selected: &[&Measurement]) -> Ended<Vec<Built>> {
    let targets = selected.iter().filter_map(|it| match it.method {
        Method::Run(DATABASES, ..) => Some(BANK),
        Method::Run(INPUTS, ..) => Some(KAFKA_BENCH),
        Method::Run(_, arguments, _) if arguments.starts_with("peers rocketmq") => Some(ROCKETMQ),
        Method::Run(_, arguments, _) if arguments.starts_with("peers kafka") => Some(KAFKA),
        Method::Run(Program::Xtask | Program::Bench { package: "benches", .. }, ..) => Some(ENGINE),
        Method::Run(..) => Some(SERVICE),
        Method::Stage(..) => None,
    });
    let targets: BTreeSet<_> = targets.collect();
    if targets.is_empty() {
        return Ok(Vec::new());
    }
    let arguments = [BUILD].into_iter().chain(targets).flat_map(|it| it.split(' '));
    let messages = output(cargo(&arguments.collect::<Vec<_>>()))?;
    let mut built = listed(&messages, Kind::Bench)?;
    built.extend(listed(&messages, Kind::Program)?);
    Ok(built)
}

fn command(program: Program, arguments: &str, built: &[Built]) -> Ended<Command> {
    let (name, flag) = match program {
        Program::Bench { name, .. } => (name, Some("--bench")),
        Program::Xtask => ("xtask-engine", None),
    };
    let found = built.iter().find(|it| it.name == name);
    let mut command = found.ok_or_else(|| Failure::other(name, "it was not built"))?.command();
    command.args(arguments.split(' ')).args(flag);
    if program == Program::Xtask {
        // Paths in the arguments are relative to the repository's root, as in the report's command.
        command.current_dir(root());
    }
    // Remove the environment variables that would select other brokers, contenders or settings.
    for (name, _) in std::env::vars_os().filter(|it| it.0.to_string_lossy().starts_with("KEYLANE_"))
    {
        command.env_remove(name);
    }
    Ok(command)
}

/// Runs a CI stage, unless its reports exist and its recorded pass is still valid.
fn pass_stage(stage: &str) -> Ended {
    let resume =
        [Broker::Kafka, Broker::Rocketmq].into_iter().all(|it| report_file(stage, it).exists());
    let only = Some(stage.to_owned());
    crate::ci::run_without_skips(&CiFlags { deep: true, only, resume, ..CiFlags::default() })
}

#[cfg(test)]
mod tests {
    use super::super::list::MEASUREMENTS;
    use super::*;

    #[test]
    fn a_failure_does_not_stop_later_measurements() {
        let ended = each(&Vec::from_iter(MEASUREMENTS), |it| match it.name {
            "threads" | "memory" => Err(Failure::other("run", "no")),
            _ => Ok(()),
        });
        assert!(ended.unwrap_err().to_string().ends_with("--only threads,memory"));
    }
}
