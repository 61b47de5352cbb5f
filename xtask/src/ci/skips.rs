//! The tests that skipped themselves, as `keylane_testkit::skipped!` records them.
//!
//! A test that lacks its broker or tool names the variable that it needs, and passes. Its own stage
//! provides that variable, so a skip there means that nothing was tested.

use std::process::Command;

use super::shell::must_pass_or_quote;
use crate::outcome::{Ended, Failure};

/// What a test mentions if it runs only in the long form of its stage.
const DEEP_ONLY: [&str; 3] = ["KEYLANE_DEEP", "--deep", "KEYLANE_KAFKA_KILLS"];
/// What a test mentions if it runs in the stage of another broker version.
const OTHER_VERSION: &str = " with version ";

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Skipped {
    /// `PACKAGE::NAME`, as nextest calls it.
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

    /// A test that names no variable does not apply to this broker, as if it lacks a capability.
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
