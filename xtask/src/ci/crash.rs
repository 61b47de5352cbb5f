//! Kill -9 and restart: many rounds on one log, and a consumer that commits too early is found. In the
//! long form, many lives of the log on a disk that fails and loses its power, too: the tests of
//! keylane-log have some hundred.

use tempfile::TempDir;

use super::built::Built;
use super::shell::{cargo, must_pass};
use super::{Depth, Done};
use crate::outcome::{Ended, Failure, say};

/// Each a log with some ten kills and power cuts.
const LIVES: &str = "20000";

/// Each a log with one or two faults in its files.
const REPAIRS: &str = "10000";

pub(super) fn run(depth: Depth) -> Ended<Done> {
    // No other stage runs the tests that need this feature.
    let mut upgrade = cargo(&["test", "--locked", "-p", "keylane-log", "--features", "upgrade"]);
    upgrade.args(["--lib", "--test", "it", "--", "upgrade::", "formats::", "operator::"]);
    must_pass(upgrade)?;
    if depth == Depth::Deep {
        let mut lives = cargo(&["test", "-p", "keylane-log", "--lib", "--"]);
        lives.args(["tests::model", "tests::repair"]);
        lives.env("KEYLANE_LOG_LIVES", LIVES).env("KEYLANE_LOG_REPAIRS", REPAIRS);
        must_pass(lives)?;
    }
    let rounds = if depth == Depth::Deep { "500" } else { "50" };
    let engine = Built::engine()?;
    let mut crash = engine.command();
    crash.args(["crash", "--rounds", rounds]);
    must_pass(crash)?;
    say("\nand with a consumer that commits too early, which has to be found:");
    let folder = TempDir::with_prefix("keylane-crash-")
        .map_err(|error| Failure::other("create a temporary folder", error))?;
    let mut early = engine.command();
    early.args(["crash", "--rounds", "5", "--commit-too-early", "--dir"]);
    early.arg(folder.path().join("found"));
    let status = early.status().map_err(|error| Failure::other("run cargo xtask crash", error))?;
    match status.code() {
        Some(1) => Ok(Done::Passed),
        _ => Err(Failure::Broken(format!("commits that came too early were not found: {status}"))),
    }
}
