//! Runs a test program for its stage, and reads what the test harness prints.
//!
//! A test that lacks its broker or tool prints `skipped` with the variable that it needs, and passes.
//! Its own stage provides that variable, so there such a line means that nothing was tested.

use std::process::Command;
use std::time::Duration;

use super::panics::Panics;
use super::shell::must_pass_line_by_line;
use crate::outcome::{Ended, Failure, say};

/// What a test mentions if it runs only in the long form of its stage.
const DEEP_ONLY: [&str; 3] = ["KEYLANE_DEEP", "--deep", "KEYLANE_KAFKA_KILLS"];
/// What a test mentions if it runs in the stage of another broker version.
const OTHER_VERSION: &str = " with version ";

/// Runs a test program, with the long scenarios that its filters select.
pub(crate) fn must_pass_within(mut tests: Command, limit: Duration) -> Ended {
    tests.args(["--show-output", "--include-ignored"]);
    must_pass_without_skips(tests, limit)
}

/// Fails if a test fails, if one is skipped for lack of a variable, or if none runs.
pub(super) fn must_pass_without_skips(tests: Command, limit: Duration) -> Ended {
    let is_deep =
        tests.get_envs().any(|(name, value)| name == "KEYLANE_DEEP" && value == Some("1".as_ref()));
    let mut reader = Reader::default();
    reader.run(tests, Some(limit))?;
    reader.check(is_deep)
}

/// A test that skipped itself, and the line that says why.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Skipped {
    /// Empty unless the reader knows the test's program.
    pub(crate) package: String,
    /// Empty with `--nocapture`.
    pub(crate) test: String,
    pub(crate) line: String,
}

impl Skipped {
    /// A test that names no variable does not apply to this broker, as if it lacks a capability.
    fn is_expected(&self, is_deep: bool) -> bool {
        let mentions = |text: &str| self.line.contains(text);
        !mentions("KEYLANE_")
            || mentions(OTHER_VERSION)
            || (!is_deep && DEEP_ONLY.into_iter().any(mentions))
    }
}

/// Finds skipped tests in the output of `--show-output` or `--nocapture`.
#[derive(Debug, Default)]
pub(super) struct Reader {
    /// The file name and package of each program that cargo may run.
    programs: Vec<(String, String)>,
    /// The package of the running program, if it is one of those.
    package: String,
    /// The test whose output is being listed.
    test: String,
    is_in_successes: bool,
    has_passed_a_test: bool,
    skipped: Vec<Skipped>,
}

impl Reader {
    pub(super) fn of_programs(programs: Vec<(String, String)>) -> Self {
        Self { programs, ..Self::default() }
    }

    pub(super) fn skipped(&self) -> &[Skipped] {
        &self.skipped
    }

    /// Runs the tests and reads their output. A failure repeats their panic messages.
    pub(super) fn run(&mut self, tests: Command, limit: Option<Duration>) -> Ended {
        let mut panics = Panics::default();
        let ended = must_pass_line_by_line(tests, limit, |line| {
            if self.read(line) {
                say(line);
                panics.read(line);
            }
        });
        ended.map_err(|failure| panics.explain(failure))
    }

    /// Returns whether the line is to be shown: the output of passed tests is not.
    fn read(&mut self, line: &str) -> bool {
        // With one thread and `--nocapture`, a test's first line follows its name.
        let printed = line.split_once(" ... ").filter(|_| line.starts_with("test "));
        let printed = printed.map_or(line, |(_, printed)| printed);
        if line == "successes:" {
            self.is_in_successes = true;
        } else if line == "failures:" {
            self.is_in_successes = false;
        } else if let Some(result) = line.strip_prefix("test result: ") {
            self.is_in_successes = false;
            self.has_passed_a_test |= !result.contains(". 0 passed");
        } else if let Some(test) = line.strip_prefix("---- ") {
            test.strip_suffix(" stdout ----").unwrap_or_default().clone_into(&mut self.test);
        } else if printed.starts_with("skipped") {
            let (package, test) = (self.package.clone(), self.test.clone());
            self.skipped.push(Skipped { package, test, line: printed.to_owned() });
        } else if !self.is_in_successes && (line.contains("Running") || line.contains("Doc-tests"))
        {
            let program = self.programs.iter().find(|(file, _)| line.contains(file));
            self.package = program.map(|(_, package)| package.clone()).unwrap_or_default();
            self.test.clear();
        }
        !self.is_in_successes
    }

    fn check(&self, is_deep: bool) -> Ended {
        if !self.has_passed_a_test {
            return Err(Failure::Broken("the stage's filters select no test".to_owned()));
        }
        let unexpected = self.skipped.iter().filter(|it| !it.is_expected(is_deep));
        let lines: String = unexpected.map(|it| format!("\n  {} {}", it.test, it.line)).collect();
        if lines.is_empty() {
            return Ok(());
        }
        Err(Failure::Broken(format!(
            "tests were skipped in their own stage; provide what they need, or leave them to \
             another stage with --skip:{lines}"
        )))
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::ci::shell::program;

    #[test]
    fn skips_are_attributed_and_only_the_output_of_passed_tests_is_hidden() {
        let program = |file: &str| {
            format!(
                "     Running tests/it/main.rs (target/debug/deps/{file})\nsuccesses:\n\
                 ---- a::b stdout ----\nskipped: needs X\n---- a::c stdout ----\nfine\n\
                 successes:\n    a::b\nfailures:\n---- a::d stdout ----\nwrong\ntest result: FAILED\n"
            )
        };
        let mut reader = Reader::of_programs(vec![("it-1".to_owned(), "one".to_owned())]);
        let output = program("it-1") + &program("it-2");
        let shown: Vec<_> = output.lines().filter(|line| reader.read(line)).collect();
        let skipped = |package: &str| Skipped {
            package: package.into(),
            test: "a::b".into(),
            line: "skipped: needs X".into(),
        };
        assert_eq!(reader.skipped, [skipped("one"), skipped("")]);
        assert_eq!(shown.len(), 10);
        assert_eq!(
            shown[1..5],
            ["failures:", "---- a::d stdout ----", "wrong", "test result: FAILED"]
        );
    }

    #[test]
    fn the_error_of_a_stage_ends_with_the_message_of_its_failed_test() {
        let output = "successes:\n---- a stdout ----\nthread 'a' panicked at a.rs:1:1:\nexpected\n\
                      failures:\n---- b stdout ----\nthread 'b' (7) panicked at b.rs:2:2:\nwrong\n\
                      stack backtrace:\n0: b\n";
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, output).unwrap();
        let mut tests = program(Path::new("sh"), &["-c", "cat; exit 101"]);
        tests.stdin(file.reopen().unwrap());
        let error = must_pass_within(tests, Duration::from_secs(120)).unwrap_err().to_string();
        let added: Vec<_> = error.lines().skip(1).collect();
        assert_eq!(added, ["  thread 'b' (7) panicked at b.rs:2:2:", "  wrong"]);
    }

    fn passes(printed: &str, passed: u32, deep: &str) -> bool {
        let script = format!("echo '{printed}'; echo 'test result: ok. {passed} passed; 0 failed'");
        let mut tests = program(Path::new("sh"), &["-c", &script]);
        tests.env("KEYLANE_DEEP", deep);
        must_pass_within(tests, Duration::from_secs(120)).is_ok()
    }

    #[test]
    fn a_stage_fails_if_a_test_lacks_a_variable_or_none_runs() {
        assert!(passes("test a ... ok", 10, "0"));
        assert!(!passes("running 0 tests", 0, "0"));
        assert!(!passes("skipped: needs KEYLANE_KAFKA_TLS", 1, "0"));
        assert!(!passes("test a ... skipped: KEYLANE_KAFKA_CLUSTER is not set", 1, "0"));
        assert!(passes("skipped, needs Trim: a real broker removes whole files only", 1, "1"));
        assert!(passes("skipped: a needs KEYLANE_ROCKETMQ with version 5.5", 1, "1"));
    }

    #[test]
    fn a_long_test_may_be_skipped_only_in_the_short_form() {
        assert!(passes("skipped: KEYLANE_DEEP is not 1", 1, "0"));
        assert!(!passes("skipped: KEYLANE_DEEP is not 1", 1, "1"));
    }
}
