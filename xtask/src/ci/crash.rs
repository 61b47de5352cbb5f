//! Kill -9 and restart: many rounds on one log. In the long form, many lives of the log on a disk that
//! fails and loses its power, too: the tests of keylane-log have some hundred.

use super::built::Built;
use super::shell::must_pass;
use super::{Depth, Done, nextest};
use crate::outcome::Ended;

pub(super) fn run(depth: Depth) -> Ended<Done> {
    // No other stage runs the tests that need this feature.
    let mut upgrade = nextest::command(&["run", "--locked", "-p", "keylane-log", "-F", "upgrade"])?;
    upgrade.args(["--lib", "--test", "it", "--", "upgrade::", "formats::", "operator::"]);
    nextest::run(upgrade)?;
    if depth >= Depth::Deep {
        // A life has about ten kills and power cuts, and a repair one or two faults in the files.
        let (count, repairs) =
            if depth == Depth::Full { ("20000", "10000") } else { ("500", "500") };
        // This profile is optimized, and keeps every assertion.
        let mut lives =
            nextest::command(&["run", "--cargo-profile=sim", "-p", "keylane-log", "--lib"])?;
        lives.args(["--run-ignored=all", "tests::model", "tests::repair"]).env("KEYLANE_DEEP", "1");
        lives.env("KEYLANE_LOG_LIVES", count).env("KEYLANE_LOG_REPAIRS", repairs);
        nextest::run(lives)?;
    }
    let rounds = match depth {
        Depth::Short => "50",
        Depth::Deep => "100",
        Depth::Full => "500",
    };
    // The tests of xtask-engine check that it finds a consumer that commits too early.
    let mut crash = Built::engine()?.command();
    crash.args(["crash", "--rounds", rounds]);
    must_pass(crash).map(|()| Done::Passed)
}
