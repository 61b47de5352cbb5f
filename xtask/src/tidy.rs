//! `cargo xtask tidy`: checks the repository's rules that the compiler and clippy cannot.
//!
//! Each rule is a pure function of a file's path and text, so that tests can trigger it.

use std::collections::BTreeMap;
use std::fmt;
use std::fs;
use std::path::Path;
use std::process::Command;

use crate::folders::root;
use crate::outcome::{Ended, Failure, say};

mod habits;
mod layers;
mod links;
mod methods;
mod readme;
mod rules;

/// A violation of a rule.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Finding {
    file: String,
    /// The 1-based line number, or 0 if the finding concerns the whole file.
    line: usize,
    what: String,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.line {
            0 => write!(f, "{}: {}", self.file, self.what),
            line => write!(f, "{}:{line}: {}", self.file, self.what),
        }
    }
}

/// Runs `cargo xtask tidy`.
pub(crate) fn run() -> Ended {
    let files = files()?;
    let mut findings = Vec::new();
    let mut looked_at = 0;
    let mut habits = habits::Habits::default();
    let mut methods = methods::Methods::default();
    let mut pages = BTreeMap::new();
    let read = |path: &str| fs::read_to_string(root().join(path)).ok();
    for file in &files {
        // Skip binary files, and deleted files that Git still lists.
        let Ok(text) = fs::read_to_string(root().join(file)) else { continue };
        looked_at += 1;
        findings.extend(rules::check(file, &text));
        findings.extend(layers::check(file, &text, &read));
        habits.count(file, &text);
        methods.count(file, &text);
        if file == "README.md" {
            findings.extend(readme::check(&text, &read));
        }
        if file.ends_with(".md") {
            pages.insert(file.as_str(), text);
        }
    }
    let tested = fs::read_to_string(root().join(links::TESTED)).unwrap_or_default();
    findings.extend(links::check(&pages, &tested, &|path| root().join(path).exists()));
    findings.extend(habits.findings());
    findings.extend(methods.finding());
    findings.iter().for_each(|finding| say(&finding.to_string()));
    match findings.len() {
        0 => {
            say(&format!("tidy: {looked_at} files, no problems"));
            Ok(())
        }
        count => Err(Failure::Broken(format!("tidy: {count} problems"))),
    }
}

/// Lists the files that Git tracks, and untracked files that it does not ignore.
fn files() -> Ended<Vec<String>> {
    let mut git = Command::new("git");
    git.args(["ls-files", "--cached", "--others", "--exclude-standard", "-z"]).current_dir(root());
    let listed = git.output().map_err(|error| Failure::other("run git ls-files", error))?;
    if !listed.status.success() {
        return Err(Failure::other("run git ls-files", String::from_utf8_lossy(&listed.stderr)));
    }
    let text = String::from_utf8_lossy(&listed.stdout);
    let mut files: Vec<_> =
        text.split('\0').filter(|file| !file.is_empty()).map(str::to_owned).collect();
    files.sort();
    files.dedup();
    Ok(files)
}

/// Returns whether the path is a Rust source file that is not a test.
fn is_production(file: &str) -> bool {
    let is_test = file.contains("/tests/") || file.ends_with("/tests.rs");
    Path::new(file).extension().is_some_and(|extension| extension == "rs") && !is_test
}
