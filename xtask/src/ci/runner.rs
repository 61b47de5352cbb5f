//! Runs stages and reports their times.
//!
//! Broker suites mostly wait, so the background stages run beside them: in child processes at a low
//! priority, whose output is printed when they end.

use std::fs::{self, File};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use tempfile::TempDir;

use super::shell::{copy_this_program, must_pass, program};
use super::stages::{Group, Stage};
use super::{Depth, Done, is_gate};
use crate::folders::target_folder;
use crate::outcome::{Ended, Failure, say};

/// Starts the last line of a child whose stage was skipped.
const SKIPPED: &str = "stage skipped: ";

/// Build folders with the last stage that needs each. CI removes them to save disk space.
const OWN_FOLDERS: [(&str, &str); 3] =
    [("planted faults", "sim"), ("fuzz", "fuzz"), ("oldest", "oldest")];

pub(super) struct StageResult {
    name: &'static str,
    took: Duration,
    pub(super) outcome: Ended<Done>,
}

/// Runs the stages. None starts after one has failed.
pub(super) fn run(stages: &[&Stage], depth: Depth) -> Vec<StageResult> {
    let failed = AtomicBool::new(false);
    let run_group = |group: Group, run: fn(&Stage, Depth) -> Ended<Done>| -> Vec<StageResult> {
        let timed = |stage: &&Stage| {
            let start = Instant::now();
            let outcome = run(stage, depth).map_err(|failure| in_stage(stage, failure));
            failed.fetch_or(outcome.is_err(), Ordering::Relaxed);
            StageResult { name: stage.name, took: start.elapsed(), outcome }
        };
        let stages = stages.iter().filter(|stage| stage.group == group);
        stages.take_while(|_| !failed.load(Ordering::Relaxed)).map(timed).collect()
    };
    let mut results = run_group(Group::Quick, run_here);
    results.extend(run_group(Group::Serial, run_here));
    let overlaps = stages.iter().any(|stage| stage.group == Group::Broker);
    let run_background = if overlaps { run_in_child } else { run_here };
    thread::scope(|scope| {
        let background = scope.spawn(|| run_group(Group::Background, run_background));
        results.extend(run_group(Group::Broker, run_here));
        results.extend(background.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
    });
    results.extend(run_group(Group::Long, run_here));
    results
}

fn run_here(stage: &Stage, depth: Depth) -> Ended<Done> {
    say(&format!("\n━━ {}: {}", stage.name, stage.what));
    let done = (stage.run)(depth)?;
    for (_, folder) in OWN_FOLDERS.iter().filter(|(name, _)| is_gate() && *name == stage.name) {
        let folder = target_folder().join(folder);
        if folder.exists() {
            fs::remove_dir_all(&folder).map_err(|error| Failure::other(folder.display(), error))?;
        }
    }
    Ok(done)
}

fn run_in_child(stage: &Stage, depth: Depth) -> Ended<Done> {
    let failed = |error| Failure::other("run it in the background", error);
    let folder = TempDir::new_in(target_folder()).map_err(failed)?;
    let (xtask, log) = (folder.path().join("xtask"), folder.path().join("log"));
    copy_this_program(&xtask)?;
    let file = File::create(&log).map_err(failed)?;
    let mut child = program(Path::new("nice"), &["-n", "10"]);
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

/// The child's side of [`run_in_child`].
pub(super) fn run_as_child(stage: &Stage, depth: Depth) -> Ended {
    if let Done::Skipped(why) = run_here(stage, depth)? {
        say(&format!("{SKIPPED}{why}"));
    }
    Ok(())
}

fn in_stage(stage: &Stage, mut failure: Failure) -> Failure {
    let (Failure::Broken(why) | Failure::Usage(why) | Failure::Other(why)) = &mut failure;
    *why = format!("stage {}: {why}", stage.name);
    failure
}

/// The time and outcome of each stage that ran, and where to resume after a failure.
pub(super) fn summary(stages: &[&Stage], results: &[StageResult], total: Duration) -> String {
    let line = |result: &StageResult| {
        let note = match &result.outcome {
            Ok(Done::Passed) => String::new(),
            Ok(Done::Skipped(why)) => format!("  skipped: {why}"),
            Err(_) => "  FAILED".to_owned(),
        };
        format!("\n  {:<14} {:>11}{note}", result.name, minutes(result.took))
    };
    let (lines, total): (String, _) = (results.iter().map(line).collect(), minutes(total));
    let passed = |name| results.iter().any(|it| it.name == name && it.outcome.is_ok());
    match stages.iter().find(|stage| !passed(stage.name)) {
        None => format!("{lines}\nall stages passed in {total}"),
        Some(stage) => {
            format!("{lines}\nfailed after {total}; resume with --from {:?}", stage.name)
        }
    }
}

fn minutes(time: Duration) -> String {
    format!("{} min {:02} s", time.as_secs() / 60, time.as_secs() % 60)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ci::stages::stage;

    #[test]
    fn a_failure_ends_the_run_and_is_in_the_summary() {
        let stages = [
            &stage(Group::Quick, "first", "", |_| Ok(Done::Passed)),
            &stage(Group::Background, "second", "", |_| Err(Failure::Broken("no".to_owned()))),
            &stage(Group::Long, "third", "", |_| Ok(Done::Passed)),
        ];
        let mut results = run(&stages, Depth::Short);
        results.iter_mut().for_each(|result| result.took = Duration::from_secs(61));
        let expected = [
            "",
            "  first           1 min 01 s",
            "  second          1 min 01 s  FAILED",
            "failed after 2 min 02 s; resume with --from \"second\"",
        ];
        assert_eq!(summary(&stages, &results, Duration::from_secs(122)), expected.join("\n"));
    }
}
