//! The README's test command, and the check that a broker stage runs each test that it had to skip.

use std::time::Duration;

use super::built::{Built, Kind};
use super::harness::{Reader, must_pass_within};
use super::shell::cargo;
use super::{Depth, Done};
use crate::integration;
use crate::outcome::{Ended, Failure};

pub(super) fn run(depth: Depth) -> Ended<Done> {
    if depth == Depth::Full {
        return run_long_forms().map(|()| Done::Passed);
    }
    let programs = Built::all(Kind::Test)?.into_iter().filter(|built| built.name == "it");
    let programs = programs.map(|built| (built.file_name(), built.package())).collect();
    let mut reader = Reader::of_programs(programs);
    reader.run(cargo(&["test", "--workspace", "--", "--show-output"]), None)?;
    // Tests that were given a broker have not skipped themselves.
    let suites = integration::suites().filter(|suite| std::env::var_os(suite.variable).is_none());
    let problems: Vec<_> = suites.flat_map(|suite| suite.problems(reader.skipped())).collect();
    if problems.is_empty() {
        return Ok(Done::Passed);
    }
    Err(Failure::Broken(format!(
        "no broker stage runs these tests; select them in xtask/src/integration:\n{}",
        problems.join("\n")
    )))
}

/// Runs the tests that have a long form and belong to no other stage.
fn run_long_forms() -> Ended {
    const LIMIT: Duration = Duration::from_secs(30 * 60);
    let mut libraries = Built::all(Kind::UnitTest)?.into_iter();
    let service = libraries.find(|built| built.package() == "keylane-service");
    let service = service.ok_or_else(|| Failure::Broken("the service has no tests".to_owned()))?;
    let engine = Built::tests_of("keylane")?;
    for (built, filter) in [(service, "handover::checker::"), (engine, "crashes::on_log::")] {
        let mut tests = built.command();
        tests.arg(filter).envs(Depth::Full.variables());
        must_pass_within(tests, LIMIT)?;
    }
    Ok(())
}
