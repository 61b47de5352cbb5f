//! Runs stages and reports their results and times.
//!
//! Stages that run concurrently with the foreground are child processes, whose output is printed
//! when they exit. [`Plan`] decides the schedule. Several runs can share a checkout: each stage has
//! its own brokers and ports, and a lock lets only one process run it at a time.

use std::fs::{self, File};
use std::panic::resume_unwind;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use tempfile::TempDir;

use super::plan::Plan;
use super::record::{Record, Standing, after, minutes};
use super::shell::{copy_this_program, must_pass, program};
use super::stages::{Lane, Stage};
use super::{Depth, Done};
use crate::folders::{lock, target_folder};
use crate::outcome::{Ended, Failure, say};

/// The prefix of a child process's last line of output if its stage was skipped.
const SKIPPED: &str = "stage skipped: ";

pub(super) struct StageResult {
    name: &'static str,
    took: Duration,
    /// Whether the stage was not run because it passed in an earlier run.
    is_recorded: bool,
    /// The number of earlier attempts on the same inputs that failed or did not finish.
    failures: usize,
    outcome: Ended<Done>,
}

impl StageResult {
    pub(super) fn has_failed(&self) -> bool {
        self.outcome.is_err()
    }
}

/// Runs stages with these settings.
pub(super) struct Runner {
    pub(super) depth: Depth,
    pub(super) record: Option<Record>,
    /// Whether stages that have passed according to the record are left out.
    pub(super) resumes: bool,
    /// Whether to stop starting stages after the first failure.
    pub(super) fails_fast: bool,
}

impl Runner {
    pub(super) fn run(&self, stages: &[&Stage]) -> Vec<StageResult> {
        let stopped = AtomicBool::new(false);
        let run_all = |stages: &[&Stage], run| -> Vec<StageResult> {
            let stages = stages.iter().take_while(|_| !stopped.load(Ordering::Relaxed));
            let results = stages.map(|stage| self.run_one(stage, run));
            let stop = |it: &StageResult| {
                stopped.fetch_or(self.fails_fast && it.has_failed(), Ordering::Relaxed);
            };
            results.inspect(stop).collect()
        };
        let plan = Plan::new(stages, self.depth, self.fails_fast);
        let mut results = run_all(&plan.first, run_here);
        thread::scope(|scope| {
            let background = scope.spawn(|| run_all(&plan.background, run_in_child));
            if !plan.tests.is_empty() {
                // Download while the tests are built. A stage that needs the jars reports a failure.
                scope.spawn(xtask::brokers::prefetch);
            }
            results.extend(run_all(&plan.tests, run_here));
            let second = scope.spawn(|| run_all(&plan.second, run_in_child));
            results.extend(run_all(&plan.foreground, run_here));
            for lane in [second, background] {
                results.extend(lane.join().unwrap_or_else(|panic| resume_unwind(panic)));
            }
        });
        results.extend(run_all(&plan.last, run_here));
        results
    }

    fn run_one(&self, stage: &Stage, run: fn(&Stage, Depth) -> Ended<Done>) -> StageResult {
        let name = stage.name;
        let (mut took, mut is_recorded, mut failures) = (Duration::ZERO, false, 0);
        let outcome = lock(&format!("stage-{name}")).and_then(|_lock| {
            if let Some(record) = &self.record {
                failures = record.failures(name)?;
                if self.resumes
                    && let Standing::Passed(earlier) = record.standing(name)?
                {
                    (took, is_recorded) = (earlier, true);
                    return Ok(Done::Passed);
                }
            }
            let (start, run) = (Instant::now(), || run(stage, self.depth));
            let outcome = self.record.as_ref().map_or_else(run, |record| record.attempt(name, run));
            took = start.elapsed();
            outcome
        });
        if let Err(failure) = &outcome {
            say(&format!("stage {name} FAILED: {failure}"));
        }
        StageResult { name, took, is_recorded, failures, outcome }
    }
}

fn run_here(stage: &Stage, depth: Depth) -> Ended<Done> {
    say(&format!("\n━━ {}: {}", stage.name, stage.what));
    (stage.run)(depth)
}

fn run_in_child(stage: &Stage, depth: Depth) -> Ended<Done> {
    let failed = |error| Failure::other("run it in the background", error);
    let folder = TempDir::new_in(target_folder()).map_err(failed)?;
    let (xtask, log) = (folder.path().join("xtask"), folder.path().join("log"));
    copy_this_program(&xtask)?;
    let file = File::create(&log).map_err(failed)?;
    let niceness = if stage.lane == Lane::Background { "19" } else { "0" };
    let mut child = program(Path::new("nice"), &["-n", niceness]);
    child.arg(xtask).args(["ci", "--child", stage.name]);
    child.args((depth == Depth::Deep).then_some("--deep"));
    child.stdout(file.try_clone().map_err(failed)?).stderr(file);
    let passed = must_pass(child);
    let printed = fs::read(log).map_err(failed)?;
    let printed = String::from_utf8_lossy(&printed);
    say(&printed);
    let last = printed.lines().last().unwrap_or_default();
    passed.map_err(|failure| Failure::Broken(format!("{last} ({failure})")))?;
    Ok(last.strip_prefix(SKIPPED).map_or(Done::Passed, |why| Done::Skipped(why.to_owned())))
}

/// Runs a stage in the child process that [`run_in_child`] has started.
pub(super) fn run_as_child(stage: &Stage, depth: Depth) -> Ended {
    if let Done::Skipped(why) = run_here(stage, depth)? {
        say(&format!("{SKIPPED}{why}"));
    }
    Ok(())
}

/// Formats a table with the duration and result of each stage.
pub(super) fn summary(stages: &[&Stage], results: &[StageResult], total: Duration) -> String {
    let line = |stage: &&Stage| {
        let Some(result) = results.iter().find(|result| result.name == stage.name) else {
            return format!("\n  {:<20} {:>12}  not run", stage.name, "");
        };
        let failures = after(result.failures);
        let note = match &result.outcome {
            Ok(Done::Passed) if result.is_recorded => format!("passed earlier{failures}"),
            Ok(Done::Passed) => format!("passed{failures}"),
            Ok(Done::Skipped(why)) => format!("skipped: {why}"),
            Err(_) => "FAILED".to_owned(),
        };
        format!("\n  {:<20} {:>12}  {note}", result.name, minutes(result.took))
    };
    let lines: String = stages.iter().map(line).collect();
    let passed = results.iter().filter(|it| matches!(it.outcome, Ok(Done::Passed))).count();
    format!("{lines}\n{passed} of {} stages passed in {}", stages.len(), minutes(total))
}

/// Combines the failures of all stages into one error, which has the exit status of the first.
pub(super) fn outcome(results: Vec<StageResult>, allows_skips: bool) -> Ended {
    let mut failures = results.into_iter().filter_map(|result| match result.outcome {
        Ok(Done::Skipped(why)) if !allows_skips => Some((result.name, Failure::Other(why))),
        Ok(_) => None,
        Err(failure) => Some((result.name, failure)),
    });
    let Some((name, mut first)) = failures.next() else { return Ok(()) };
    let others: String = failures.map(|(name, why)| format!("\nstage {name}: {why}")).collect();
    let (Failure::Broken(why) | Failure::Usage(why) | Failure::Other(why)) = &mut first;
    *why = format!("stage {name}: {why}{others}");
    Err(first)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ci::changes::tests::Repository;
    use crate::ci::stages::{Group, stage};

    const FIRST: Stage = stage(Group::Quick, "first", "", |_| Ok(Done::Passed));
    const SECOND: Stage =
        stage(Group::Short, "second", "", |_| Err(Failure::Broken("no".to_owned())));
    const THIRD: Stage = stage(Group::Long, "third", "", |_| Ok(Done::Skipped("why".to_owned())));
    const RUNNER: Runner =
        Runner { depth: Depth::Deep, record: None, resumes: false, fails_fast: false };

    fn table(runner: &Runner, stages: &[&Stage]) -> Vec<String> {
        let mut results = runner.run(stages);
        results.iter_mut().for_each(|result| result.took = Duration::from_secs(61));
        let summary = summary(stages, &results, Duration::from_secs(122));
        let words = |line: &str| line.split_whitespace().collect::<Vec<_>>().join(" ");
        summary.trim().lines().map(words).collect()
    }

    #[test]
    fn a_run_continues_after_a_failure_unless_it_fails_fast() {
        let mut expected = [
            "first 1 min 01 s passed",
            "second 1 min 01 s FAILED",
            "third 1 min 01 s skipped: why",
            "1 of 3 stages passed in 2 min 02 s",
        ];
        let stages = [&FIRST, &SECOND, &THIRD];
        for depth in [Depth::Short, Depth::Deep] {
            assert_eq!(table(&Runner { depth, ..RUNNER }, &stages), expected);
        }
        expected[2] = "third not run";
        assert_eq!(table(&Runner { fails_fast: true, ..RUNNER }, &stages), expected);
    }

    #[test]
    fn a_resumed_run_repeats_only_what_has_not_passed() {
        let repository = Repository::new();
        let record = || Some(repository.record(Depth::Deep));
        Runner { record: record(), ..RUNNER }.run(&[&FIRST, &SECOND]);
        let stages = [&Stage { run: SECOND.run, ..FIRST }, &Stage { run: FIRST.run, ..SECOND }];
        let resumed = table(&Runner { record: record(), resumes: true, ..RUNNER }, &stages);
        assert_eq!(resumed[0], "first 1 min 01 s passed earlier");
        assert_eq!(resumed[1], "second 1 min 01 s passed, after 1 FAILURE on the same inputs");
        let repeated = table(&Runner { record: record(), ..RUNNER }, &stages);
        assert_eq!(repeated[0], "first 1 min 01 s FAILED");
    }

    #[test]
    fn every_failure_is_reported_and_a_skip_can_be_one() {
        let error = |stages: &[&Stage], allows_skips| {
            outcome(RUNNER.run(stages), allows_skips).err().map(|failure| failure.to_string())
        };
        assert_eq!(error(&[&FIRST, &THIRD], true), None);
        assert_eq!(error(&[&SECOND, &THIRD], true).unwrap(), "stage second: no");
        assert_eq!(error(&[&SECOND, &THIRD], false).unwrap(), "stage second: no\nstage third: why");
    }
}
