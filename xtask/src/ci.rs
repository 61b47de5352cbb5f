//! `cargo xtask ci`: every check that a change must pass.
//!
//! A stage is a function in a file below `ci/`. `stages.rs` lists them, and `runner.rs` schedules them.

mod balancers;
mod benches;
mod browser;
pub(crate) mod built;
mod code;
mod compat;
mod crash;
pub(crate) mod debian;
mod deny;
pub(crate) mod dist;
pub(crate) mod examples;
mod features;
mod fuzz;
pub(crate) mod go;
pub(crate) mod harness;
mod install;
mod instructions;
mod load;
mod loom;
mod memcheck;
mod oldest;
mod pages;
mod pipelines;
mod planted;
mod prometheus;
mod publish;
pub(crate) mod python;
mod receivers;
mod record;
mod runner;
mod schemas;
mod semver;
pub(crate) mod shell;
mod sim;
mod site;
mod stages;
mod systems;
mod tests;
pub(crate) mod tools;

use std::time::Instant;

use crate::flags::CiFlags;
use crate::outcome::{Ended, Failure, say};
use record::Record;
use runner::Runner;
use stages::{Group, Stage};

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
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Depth {
    Short,
    Deep,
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
    run_stages(&stages, flags, !is_gate())
}

/// Like [`run`], but a stage that is skipped for lack of a tool has failed.
pub(crate) fn run_without_skips(flags: &CiFlags) -> Ended {
    run_stages(&stages::select(flags)?, flags, false)
}

/// `cargo xtask search`.
pub(crate) fn search() -> Ended {
    let flags = CiFlags { deep: true, ..CiFlags::default() };
    run_stages(&stages::of_group(Group::Search), &flags, !is_gate())
}

fn run_stages(stages: &[&Stage], flags: &CiFlags, allows_skips: bool) -> Ended {
    let depth = flags.depth();
    let record = Record::open(depth);
    if flags.resume && record.is_none() {
        return Err(Failure::usage("--resume: results are kept by commit; commit your changes"));
    }
    let runner = Runner { depth, record, resumes: flags.resume, fails_fast: flags.fail_fast };
    let start = Instant::now();
    let results = runner.run(stages);
    say(&runner::summary(stages, &results, start.elapsed()));
    say(&match &runner.record {
        Some(record) => format!("recorded in {}, for --resume", record.folder().display()),
        None => "not recorded: there are uncommitted changes".to_owned(),
    });
    runner::outcome(results, allows_skips)
}

/// Whether this is the gate, where nothing may be skipped for want of a tool.
pub(crate) fn is_gate() -> bool {
    std::env::var("CI").is_ok_and(|value| value == "true")
}
