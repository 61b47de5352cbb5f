//! `cargo xtask ci`: every check that a change must pass.
//!
//! A stage is a function in a file below `ci/`. `stages.rs` lists them, and `plan.rs` schedules
//! them.

mod balancers;
mod benches;
mod browser;
pub(crate) mod built;
mod changes;
mod code;
mod compat;
pub(crate) mod copy;
mod crash;
pub(crate) mod debian;
mod deny;
pub(crate) mod dist;
pub(crate) mod examples;
mod features;
mod fuzz;
pub(crate) mod go;
pub(crate) mod ignored;
mod inputs;
mod install;
mod instructions;
pub(crate) mod lab;
mod load;
mod loom;
mod memcheck;
pub(crate) mod nextest;
mod oldest;
mod pages;
mod pipelines;
mod plan;
mod planted;
mod prometheus;
mod publish;
pub(crate) mod python;
mod receivers;
mod record;
mod runner;
mod scenarios;
mod schemas;
pub(crate) mod shell;
mod sim;
mod site;
mod skips;
mod stages;
mod systems;
mod tests;
pub(crate) mod tools;

use std::time::Instant;

use serde::{Deserialize, Serialize};

use crate::flags::{CiFlags, SearchFlags};
use crate::outcome::{Ended, Failure, say};
use record::Record;
use runner::{Runner, StageResult};
use stages::{Group, Stage};

const NO_RECORD: &str = "results are recorded only in a Git repository";

/// How a stage ended, unless it failed.
pub(crate) enum Done {
    Passed,
    /// The stage could not run on this machine, for the given reason.
    Skipped(String),
}

impl Done {
    /// Turns a skip into a failure, for callers that requested this check explicitly.
    pub(crate) fn required(self) -> Ended {
        match self {
            Self::Passed => Ok(()),
            Self::Skipped(why) => Err(Failure::Other(why)),
        }
    }
}

/// How thorough the checks are, which determines how long they take.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Depth {
    Short,
    /// Tests each kind of fault, with few repetitions.
    Deep,
    /// Runs all repetitions. Only `cargo xtask search` uses this depth, for stages with a longer
    /// form.
    Full,
}

impl Depth {
    /// Returns the environment variables that select this depth in a test binary.
    pub(crate) fn variables(self) -> [(&'static str, &'static str); 2] {
        let from = |depth| if self >= depth { "1" } else { "0" };
        [("KEYLANE_DEEP", from(Self::Deep)), ("KEYLANE_FULL", from(Self::Full))]
    }
}

/// Runs `cargo xtask ci`.
pub(crate) fn run(flags: &CiFlags) -> Ended {
    if let Some(name) = &flags.child {
        return runner::run_as_child(stages::named(name)?, flags.depth());
    }
    if flags.list {
        for Stage { name, group, what, .. } in stages::select(flags)? {
            say(&format!("{name:<20} {:<7} {what}", group.label()));
        }
        return Ok(());
    }
    run_passes(flags, !is_gate())
}

/// Like [`run`], but treats a stage that is skipped because a tool is missing as failed.
pub(crate) fn run_without_skips(flags: &CiFlags) -> Ended {
    run_passes(flags, false)
}

/// Runs `cargo xtask search`.
pub(crate) fn search(flags: &SearchFlags) -> Ended {
    let stages = stages::of_search(flags.only.as_deref())?;
    runner::outcome(run_stages(&stages, &CiFlags::default(), Depth::Full)?, !is_gate())
}

/// Reports the recorded attempts at each stage of the release check, and which stages must run
/// again.
pub(crate) fn release_report() -> Ended<String> {
    let mut reports = Vec::new();
    for (depth, stages) in stages::passes(&CiFlags { deep: true, ..CiFlags::default() })? {
        let names: Vec<_> = stages.iter().map(|stage| stage.name).collect();
        reports.push(required_record(depth)?.report(&names)?);
    }
    Ok(reports.join("\n"))
}

/// Reports the last result of each stage of `cargo xtask search`, which the release check does not
/// run.
pub(crate) fn search_report() -> Ended<String> {
    let record = required_record(Depth::Full)?;
    let mut text =
        "The last results of `cargo xtask search`, which this check does not run:\n".to_owned();
    for Stage { name, group, .. } in stages::of_search(None)? {
        // Count only attempts that were more thorough than this stage's run in the release check.
        let least = match group {
            Group::Quick | Group::Short => Depth::Deep,
            Group::Release => Depth::Full,
            _ => Depth::Short,
        };
        text += &format!("  {name:<20}{}", record.last_result(name, least)?);
    }
    Ok(text)
}

fn required_record(depth: Depth) -> Ended<Record> {
    Record::open(depth).ok_or_else(|| Failure::Other(NO_RECORD.to_owned()))
}

fn run_passes(flags: &CiFlags, allows_skips: bool) -> Ended {
    let mut results = Vec::new();
    for (depth, stages) in stages::passes(flags)? {
        if flags.fail_fast && results.iter().any(StageResult::has_failed) {
            break;
        }
        results.extend(run_stages(&stages, flags, depth)?);
    }
    runner::outcome(results, allows_skips)
}

fn run_stages(stages: &[&Stage], flags: &CiFlags, depth: Depth) -> Ended<Vec<StageResult>> {
    let record = Record::open(depth);
    if flags.resume && record.is_none() {
        return Err(Failure::usage(format!("--resume: {NO_RECORD}")));
    }
    let modification = |stage: &&Stage| record.as_ref()?.modification(stage.name);
    let reasons: Vec<_> = stages.iter().filter_map(modification).collect();
    let warning = reasons.first().map(|why| {
        format!("warning: {} results do not count for --resume or a release: {why}", reasons.len())
    });
    // Warn before the run, which may take hours, and again after the summary table.
    let warn = || warning.iter().for_each(|warning| say(warning));
    warn();
    let runner = Runner { depth, record, resumes: flags.resume, fails_fast: flags.fail_fast };
    let start = Instant::now();
    let results = runner.run(stages);
    say(&runner::summary(stages, &results, start.elapsed()));
    say(&match &runner.record {
        Some(record) => format!("recorded in {}, for --resume", record.folder().display()),
        None => NO_RECORD.to_owned(),
    });
    warn();
    Ok(results)
}

/// Whether this is a CI run (`CI=true`), in which a missing tool is a failure instead of a skip.
pub(crate) fn is_gate() -> bool {
    std::env::var("CI").is_ok_and(|value| value == "true")
}
