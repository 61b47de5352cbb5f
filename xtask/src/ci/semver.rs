//! Compares the public API of each published crate with the last release.

use super::compat::{BASELINE, CRATES};
use super::shell::{must_pass, program};
use super::tools::Tool;
use super::{Depth, Done};
use crate::outcome::Ended;

const SEMVER: Tool = Tool { name: "cargo-semver-checks", version: "0.51.0", options: &[] };

pub(super) fn run(_: Depth) -> Ended<Done> {
    let tool = SEMVER.path()?;
    for (name, features) in CRATES {
        let mut check = program(&tool, &["semver-checks", "--package", name]);
        // Additions and deprecations are allowed, and nothing else, whatever the version says.
        check.args(["--baseline-rev", BASELINE, "--release-type", "minor"]);
        check.arg("--only-explicit-features");
        check.args(features.split_terminator(',').flat_map(|feature| ["--features", feature]));
        must_pass(check)?;
    }
    Ok(Done::Passed)
}
