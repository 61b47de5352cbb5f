//! What `cargo xtask lab` runs.

mod degraded;
mod handover;
mod idle;
mod waiting;
mod workloads;

use std::fmt::Display;

use xtask::lab_flags::{LabRun, Suite};
use xtask::outcome::{Ended, Failure};

/// Runs the selected suite on each selected broker.
///
/// # Errors
///
/// A case has missed a bound or got worse, or the lab itself has failed.
pub fn run(run: &LabRun) -> Ended {
    let suite = match run.flags.suite {
        Suite::Workloads => return workloads::run(run),
        Suite::Handover | Suite::Waiting | Suite::Idle if run.flags.quick => {
            return Err(Failure::usage("only workloads and degraded take --quick"));
        }
        Suite::Waiting => waiting::run,
        Suite::Idle => idle::run,
        Suite::Handover => handover::run,
        Suite::Degraded => degraded::run,
    };
    run.flags.brokers().into_iter().try_for_each(|broker| suite(broker, run))
}

/// Returns the cases whose names have all words of one pattern, or all cases if there is no pattern.
fn select<T: Display>(mut cases: Vec<T>, patterns: &[String]) -> Ended<Vec<T>> {
    let matches = |case: &T, pattern: &str| {
        let name = case.to_string();
        pattern.split('-').all(|word| name.split('-').any(|own| own == word))
    };
    let is_unknown = |pattern: &&String| !cases.iter().any(|case| matches(case, pattern));
    if let Some(unknown) = patterns.iter().find(is_unknown) {
        let names = cases.iter().map(T::to_string).collect::<Vec<_>>().join(", ");
        return Err(Failure::usage(format!("no case matches {unknown:?}; the cases are: {names}")));
    }
    cases.retain(|case| patterns.is_empty() || patterns.iter().any(|one| matches(case, one)));
    Ok(cases)
}

/// Fails with these findings, if there are any.
fn require_none(findings: &[String], what: &str) -> Ended {
    if findings.is_empty() {
        return Ok(());
    }
    Err(Failure::Broken(format!("{} {what}\n  {}", findings.len(), findings.join("\n  "))))
}
