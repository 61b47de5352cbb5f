//! The README's test command, and the check that a broker stage runs each test that it had to skip.

use super::built::{Built, Kind};
use super::shell::{cargo, must_pass_line_by_line};
use super::{Depth, Done};
use crate::integration::{self, Skipped};
use crate::outcome::{Ended, Failure, say};

pub(super) fn run(_: Depth) -> Ended<Done> {
    let programs = Built::all(Kind::Test)?.into_iter().filter(|built| built.name == "it");
    let programs = programs.map(|built| (built.file_name(), built.package())).collect();
    let mut reader = Reader { programs, ..Reader::default() };
    let tests = cargo(&["test", "--workspace", "--", "--show-output"]);
    must_pass_line_by_line(tests, |line| {
        if reader.read(line) {
            say(line);
        }
    })?;
    // Tests that were given a broker have not skipped themselves.
    let suites = integration::suites().filter(|suite| std::env::var_os(suite.variable).is_none());
    let problems: Vec<_> = suites.flat_map(|suite| suite.problems(&reader.skipped)).collect();
    if problems.is_empty() {
        return Ok(Done::Passed);
    }
    Err(Failure::Broken(format!(
        "no broker stage runs these tests; select them in xtask/src/integration:\n{}",
        problems.join("\n")
    )))
}

/// Finds skipped tests in the output of `cargo test -- --show-output`.
#[derive(Debug, Default)]
struct Reader {
    /// The file name and package of each program whose tests matter.
    programs: Vec<(String, String)>,
    /// The package of the running program, if it is one of those.
    package: Option<String>,
    /// The test whose output is being listed.
    test: Option<String>,
    is_in_successes: bool,
    skipped: Vec<Skipped>,
}

impl Reader {
    /// Returns whether the line is to be shown: the output of passed tests is not.
    fn read(&mut self, line: &str) -> bool {
        if line == "successes:" {
            self.is_in_successes = true;
        } else if line == "failures:" || line.starts_with("test result: ") {
            self.is_in_successes = false;
        } else if let Some(test) = line.strip_prefix("---- ") {
            self.test = test.strip_suffix(" stdout ----").map(str::to_owned);
        } else if !self.is_in_successes && (line.contains("Running") || line.contains("Doc-tests"))
        {
            let program = self.programs.iter().find(|(file, _)| line.contains(file));
            (self.package, self.test) = (program.map(|(_, package)| package.clone()), None);
        } else if line.starts_with("skipped")
            && let Some((package, test)) = self.package.clone().zip(self.test.clone())
        {
            self.skipped.push(Skipped { package, test, line: line.to_owned() });
        }
        !self.is_in_successes
    }
}

#[cfg(test)]
mod reading {
    use super::*;

    #[test]
    fn skips_are_attributed_and_only_the_output_of_passed_tests_is_hidden() {
        let program = |file: &str| {
            format!(
                "     Running tests/it/main.rs (target/debug/deps/{file})\nsuccesses:\n\
                 ---- a::b stdout ----\nskipped: needs X\n---- a::c stdout ----\nfine\n\
                 successes:\n    a::b\nfailures:\n---- a::d stdout ----\nwrong\ntest result: FAILED\n"
            )
        };
        let programs = vec![("it-1".to_owned(), "one".to_owned())];
        let mut reader = Reader { programs, ..Reader::default() };
        let output = program("it-1") + &program("it-2");
        let shown: Vec<_> = output.lines().filter(|line| reader.read(line)).collect();
        let (package, test, line) = ("one".into(), "a::b".into(), "skipped: needs X".into());
        assert_eq!(reader.skipped, [Skipped { package, test, line }]);
        assert_eq!(shown.len(), 10);
        assert_eq!(
            shown[1..5],
            ["failures:", "---- a::d stdout ----", "wrong", "test result: FAILED"]
        );
    }
}
