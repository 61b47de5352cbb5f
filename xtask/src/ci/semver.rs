//! Compares the public API of each published crate with each release.

use super::compat::crates_of;
use super::shell::{must_pass, program};
use super::tools::Tool;
use super::{Depth, Done};
use crate::outcome::Ended;
use crate::releases;

const SEMVER: Tool = Tool { name: "cargo-semver-checks", version: "0.51.0", options: &[] };

pub(super) fn run(_: Depth) -> Ended<Done> {
    let tool = SEMVER.path()?;
    for commit in releases::compatible() {
        for (name, features) in crates_of(commit)? {
            let mut check = program(&tool, &["semver-checks", "--package", name]);
            // Additions and deprecations are allowed, and nothing else, whatever the version says.
            check.args(["--baseline-rev", commit, "--release-type", "minor"]);
            check.arg("--only-explicit-features");
            check.args(features.iter().flat_map(|feature| ["--features", feature]));
            must_pass(check)?;
        }
    }
    Ok(Done::Passed)
}
