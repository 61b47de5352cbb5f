//! Kill -9 and restart: many rounds on one log. In the long form, many lives of the log on a disk that
//! fails and loses its power, too: the tests of keylane-log have some hundred.

use super::built::Built;
use super::shell::{cargo, must_pass};
use super::{Depth, Done};
use crate::outcome::Ended;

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
        // This profile is optimized, and keeps every assertion.
        let mut lives = cargo(&["test", "--profile", "sim", "-p", "keylane-log", "--lib", "--"]);
        lives.args(["tests::model", "tests::repair"]);
        lives.env("KEYLANE_LOG_LIVES", LIVES).env("KEYLANE_LOG_REPAIRS", REPAIRS);
        must_pass(lives)?;
    }
    let rounds = if depth == Depth::Deep { "500" } else { "50" };
    // The tests of xtask-engine check that it finds a consumer that commits too early.
    let mut crash = Built::engine()?.command();
    crash.args(["crash", "--rounds", rounds]);
    must_pass(crash).map(|()| Done::Passed)
}
