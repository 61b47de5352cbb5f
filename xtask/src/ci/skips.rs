//! Detects tests that skipped themselves with `keylane_harness::skipped!`.
//!
//! A test passes without running if it belongs to the long form of its stage, or does not apply to
//! the stage's broker. The long form must run the former.

use std::process::Command;

use super::shell::must_pass_or_quote;
use crate::outcome::{Ended, Failure};

/// If a skip reason contains one of these strings, the test runs only in its stage's long form.
const DEEP_ONLY: [&str; 3] = ["KEYLANE_DEEP", "--deep", "KEYLANE_KAFKA_KILLS"];

#[derive(Debug, PartialEq, Eq)]
struct Skipped {
    /// The test binary, as nextest's id `PACKAGE::NAME`.
    binary: String,
    test: String,
    reason: String,
}

impl Skipped {
    fn parse(line: &str) -> Self {
        let mut fields = line.splitn(3, '\t');
        let mut next = || fields.next().unwrap_or_default().to_owned();
        Self { binary: next(), test: next(), reason: next() }
    }

    fn is_expected(&self, is_deep: bool) -> bool {
        !(is_deep && DEEP_ONLY.into_iter().any(|text| self.reason.contains(text)))
    }
}

/// Runs tests, which must pass, and returns those that skipped themselves.
fn collect(mut tests: Command) -> Ended<Vec<Skipped>> {
    let failed = |error| Failure::other("record skipped tests", error);
    let file = tempfile::NamedTempFile::new().map_err(failed)?;
    tests.env("SKIPPED_TESTS_FILE", file.path());
    must_pass_or_quote(tests)?;
    Ok(std::fs::read_to_string(&file).map_err(failed)?.lines().map(Skipped::parse).collect())
}

/// Runs tests. Fails if one fails, or if the long form skips one of its own.
pub(super) fn run(tests: Command, is_deep: bool) -> Ended {
    check(&collect(tests)?, is_deep)
}

fn check(skipped: &[Skipped], is_deep: bool) -> Ended {
    let unexpected = skipped.iter().filter(|it| !it.is_expected(is_deep));
    let lines: String = unexpected.map(|it| format!("\n  {}: {}", it.test, it.reason)).collect();
    if lines.is_empty() {
        return Ok(());
    }
    Err(Failure::Broken(format!(
        "tests were skipped in their own stage; provide what they need, or leave them to another \
         stage with --skip:{lines}"
    )))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::ci::shell::program;

    fn passes(reason: &str, is_deep: bool) -> bool {
        let script = format!("echo 'a::it\tb::c\t{reason}' >> \"$SKIPPED_TESTS_FILE\"");
        let skipped = collect(program(Path::new("sh"), &["-c", &script])).unwrap();
        let expected =
            Skipped { binary: "a::it".into(), test: "b::c".into(), reason: reason.into() };
        assert_eq!(skipped, [expected]);
        check(&skipped, is_deep).is_ok()
    }

    #[test]
    fn a_long_test_may_be_skipped_only_in_the_short_form() {
        assert!(passes("KEYLANE_DEEP is not 1", false));
        assert!(!passes("KEYLANE_DEEP is not 1", true));
        assert!(passes("version 4 has no controller", true));
    }

    #[test]
    fn a_failure_quotes_the_end_of_the_output() {
        let error = collect(program(Path::new("sh"), &["-c", "seq 100; exit 1"])).unwrap_err();
        let error = error.to_string();
        assert!(error.ends_with("\n  99\n  100") && !error.contains("\n  1\n"), "{error}");
    }
}
