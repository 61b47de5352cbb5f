//! The README's test command, and the check that a broker stage runs each test that it had to skip.

use super::built::{Built, Kind};
use super::harness::Reader;
use super::shell::{cargo, must_pass_line_by_line};
use super::{Depth, Done};
use crate::integration;
use crate::outcome::{Ended, Failure, say};

pub(super) fn run(_: Depth) -> Ended<Done> {
    let programs = Built::all(Kind::Test)?.into_iter().filter(|built| built.name == "it");
    let programs = programs.map(|built| (built.file_name(), built.package())).collect();
    let mut reader = Reader::of_programs(programs);
    let tests = cargo(&["test", "--workspace", "--", "--show-output"]);
    must_pass_line_by_line(tests, None, |line| {
        if reader.read(line) {
            say(line);
        }
    })?;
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
