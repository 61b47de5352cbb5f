//! Lists the tests that `cargo test` ignores. The reason of each says which stage runs it: it is
//! either long, or needs a variable through which a stage provides a broker or a tool.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde::Deserialize;

use super::nextest;
use crate::outcome::{Ended, Failure};

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Ignored {
    /// The test binary, as nextest's id `PACKAGE::NAME`.
    pub(crate) binary: String,
    pub(crate) test: String,
    pub(crate) reason: String,
}

/// The part of nextest's list of binaries that is needed.
#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct Binaries {
    rust_binaries: BTreeMap<String, Binary>,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct Binary {
    binary_path: PathBuf,
}

pub(super) fn all() -> Ended<Vec<Ignored>> {
    let [file, _] = nextest::build()?;
    let text = fs::read_to_string(file).map_err(|error| Failure::other(file.display(), error))?;
    let binaries: Binaries =
        serde_json::from_str(&text).map_err(|error| Failure::other(file.display(), error))?;
    let mut all = Vec::new();
    for (binary, Binary { binary_path }) in binaries.rust_binaries {
        let list = run(&binary_path, &["--list", "--ignored", "--format=terse"])?;
        let tests: Vec<_> = list.lines().filter_map(|line| line.strip_suffix(": test")).collect();
        if tests.is_empty() {
            continue;
        }
        // Only a run prints the reasons. It selects no test that is not ignored.
        let report = run(&binary_path, &[&["--color=never", "--exact"], &tests[..]].concat())?;
        let found = parse(&binary, &report);
        if found.len() != tests.len() {
            return Err(Failure::Broken(format!("{binary}: an ignored test has no reason")));
        }
        all.extend(found);
    }
    Ok(all)
}

fn run(binary: &Path, arguments: &[&str]) -> Ended<String> {
    let output = Command::new(binary).args(arguments).output();
    match output.map_err(|error| Failure::other(binary.display(), error))? {
        output if output.status.success() => Ok(String::from_utf8_lossy(&output.stdout).into()),
        output => Err(Failure::other(binary.display(), output.status)),
    }
}

fn parse(binary: &str, report: &str) -> Vec<Ignored> {
    let lines = report.lines().filter_map(|line| line.strip_prefix("test "));
    let ignored = lines.filter_map(|line| line.split_once(" ... ignored, "));
    ignored
        .map(|(test, reason)| Ignored {
            binary: binary.to_owned(),
            test: test.to_owned(),
            reason: reason.to_owned(),
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_ignored_tests_are_read_from_a_report() {
        let report = "running 2 tests\ntest a::b ... ignored, needs C\ntest d ... ok\n\n\
                      test result: ok. 1 passed; 0 failed; 1 ignored";
        let expected =
            Ignored { binary: "e::it".into(), test: "a::b".into(), reason: "needs C".into() };
        assert_eq!(parse("e::it", report), [expected]);
    }
}
