//! Detects tests that skipped themselves with `keylane_harness::skipped!`.
//!
//! A test that lacks its broker or tool reports the environment variable that it needs, and passes.
//! The stage responsible for the test sets that variable, so a skip in that stage is an error.

use std::process::Command;

use super::shell::must_pass_or_quote;
use crate::outcome::{Ended, Failure};

/// If a skip reason contains one of these strings, the test runs only in its stage's long form.
const DEEP_ONLY: [&str; 3] = ["KEYLANE_DEEP", "--deep", "KEYLANE_KAFKA_KILLS"];
/// If a skip reason contains this string, the test needs another broker version.
const OTHER_VERSION: &str = " with version ";

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Skipped {
    /// The test binary, as nextest's id `PACKAGE::NAME`.
    pub(crate) binary: String,
    pub(crate) test: String,
    pub(crate) reason: String,
}

impl Skipped {
    fn parse(line: &str) -> Self {
        let mut fields = line.splitn(3, '\t');
        let mut next = || fields.next().unwrap_or_default().to_owned();
        Self { binary: next(), test: next(), reason: next() }
    }

    /// Returns whether the skip is legitimate. A reason that names no variable means that the test
    /// does not apply to this broker, for example because the broker lacks a feature.
    fn is_expected(&self, is_deep: bool) -> bool {
        let mentions = |text: &str| self.reason.contains(text);
        !mentions("KEYLANE_")
            || mentions(OTHER_VERSION)
            || (!is_deep && DEEP_ONLY.into_iter().any(mentions))
    }
}

/// Runs tests, which must pass, and returns those that skipped themselves.
pub(super) fn collect(mut tests: Command) -> Ended<Vec<Skipped>> {
    let failed = |error| Failure::other("record skipped tests", error);
    let file = tempfile::NamedTempFile::new().map_err(failed)?;
    tests.env("SKIPPED_TESTS_FILE", file.path());
    must_pass_or_quote(tests)?;
    Ok(std::fs::read_to_string(&file).map_err(failed)?.lines().map(Skipped::parse).collect())
}

/// Fails if a test was skipped for lack of a variable.
pub(super) fn check(skipped: &[Skipped], is_deep: bool) -> Ended {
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
    fn a_stage_fails_if_a_test_lacks_a_variable() {
        assert!(!passes("needs KEYLANE_KAFKA_TLS", false));
        assert!(passes("version 4 has no controller", true));
        assert!(passes("needs KEYLANE_ROCKETMQ with version 5.5", true));
    }

    #[test]
    fn a_long_test_may_be_skipped_only_in_the_short_form() {
        assert!(passes("KEYLANE_DEEP is not 1", false));
        assert!(!passes("KEYLANE_DEEP is not 1", true));
    }

    #[test]
    fn a_failure_quotes_the_end_of_the_output() {
        let error = collect(program(Path::new("sh"), &["-c", "seq 100; exit 1"])).unwrap_err();
        let error = error.to_string();
        assert!(error.ends_with("\n  99\n  100") && !error.contains("\n  1\n"), "{error}");
    }
}
