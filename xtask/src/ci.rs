//! `cargo xtask ci`: every check that a change must pass.
//!
//! A stage is a function in a file below `ci/`. `stages.rs` lists them, and `plan.rs` schedules them.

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
mod handover;
mod inputs;
mod install;
mod instructions;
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
mod semver;
pub(crate) mod shell;
mod sim;
mod site;
pub(crate) mod skips;
mod stages;
mod systems;
mod tests;
pub(crate) mod tools;

use std::time::Instant;

use serde::{Deserialize, Serialize};

use crate::flags::{CiFlags, SearchFlags};
use crate::outcome::{Ended, Failure, say};
use record::Record;
use runner::Runner;
use stages::Stage;

const NO_RECORD: &str = "results are recorded only in a Git repository";

/// How a stage ended, unless it failed.
pub(crate) enum Done {
    Passed,
    /// It could not be done here, for this reason.
    Skipped(String),
}

impl Done {
    /// For a caller that has asked for the check itself, a skip is a failure.
    pub(crate) fn required(self) -> Ended {
        match self {
            Self::Passed => Ok(()),
            Self::Skipped(why) => Err(Failure::Other(why)),
        }
    }
}

/// How long the checks may take.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Depth {
    Short,
    /// Each kind of fault, with few repetitions.
    Deep,
    /// All repetitions. Only `cargo xtask search` uses it, for the stages that have more.
    Full,
}

impl Depth {
    /// What selects this depth in a test program.
    pub(crate) fn variables(self) -> [(&'static str, &'static str); 2] {
        let from = |depth| if self >= depth { "1" } else { "0" };
        [("KEYLANE_DEEP", from(Self::Deep)), ("KEYLANE_FULL", from(Self::Full))]
    }
}

/// The task.
pub(crate) fn run(flags: &CiFlags) -> Ended {
    if let Some(name) = &flags.child {
        return runner::run_as_child(stages::named(name)?, flags.depth());
    }
    let stages = stages::select(flags)?;
    if flags.list {
        for Stage { name, group, what, .. } in stages {
            say(&format!("{name:<20} {:<7} {what}", group.label()));
        }
        return Ok(());
    }
    run_stages(&stages, flags, flags.depth(), !is_gate())
}

/// Like [`run`], but a stage that is skipped for lack of a tool has failed.
pub(crate) fn run_without_skips(flags: &CiFlags) -> Ended {
    run_stages(&stages::select(flags)?, flags, flags.depth(), false)
}

/// `cargo xtask search`.
pub(crate) fn search(flags: &SearchFlags) -> Ended {
    let stages = stages::of_search(flags.only.as_deref())?;
    run_stages(&stages, &CiFlags::default(), Depth::Full, !is_gate())
}

/// The attempts at each stage of the deep run, and whether it has to run again.
pub(crate) fn deep_report() -> Ended<String> {
    let stages = stages::select(&CiFlags { deep: true, ..CiFlags::default() })?;
    let record = Record::open(Depth::Deep).ok_or_else(|| Failure::Other(NO_RECORD.to_owned()))?;
    record.report(&stages.iter().map(|stage| stage.name).collect::<Vec<_>>())
}

fn run_stages(stages: &[&Stage], flags: &CiFlags, depth: Depth, allows_skips: bool) -> Ended {
    let record = Record::open(depth);
    if flags.resume && record.is_none() {
        return Err(Failure::usage(format!("--resume: {NO_RECORD}")));
    }
    let modification = |stage: &&Stage| record.as_ref()?.modification(stage.name);
    let reasons: Vec<_> = stages.iter().filter_map(modification).collect();
    let warning = reasons.first().map(|why| {
        format!("warning: {} results do not count for --resume or a release: {why}", reasons.len())
    });
    // Before the run, which may take hours, and again below its table.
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
    runner::outcome(results, allows_skips)
}

/// Whether this is the gate, where nothing may be skipped for want of a tool.
pub(crate) fn is_gate() -> bool {
    std::env::var("CI").is_ok_and(|value| value == "true")
}
