//! The tests that need no broker, but are too long for `cargo test`, which ignores them.
//!
//! nextest finds every ignored test, and runs those of all crates side by side.

use std::time::Duration;

use super::built::Built;
use super::harness::must_pass_without_skips;
use super::shell::program;
use super::tools::Tool;
use super::{Depth, Done};
use crate::outcome::Ended;

const NEXTEST: Tool = Tool {
    name: "cargo-nextest",
    version: "0.9.132",
    oldest: "0.9.132",
    options: &["--no-default-features", "--features", "default-no-update"],
};
/// Each test has its own limit. This one includes a wait for the build of another stage.
const LIMIT: Duration = Duration::from_secs(60 * 60);

pub(super) fn run(_: Depth) -> Ended<Done> {
    // Builds first, outside the time limit.
    Built::program("keylane")?;
    let mut tests = program(&NEXTEST.path()?, &["nextest", "run", "--workspace", "--locked"]);
    tests.args(["--run-ignored=only", "--color=never"]);
    // Each test's output as the test harness prints it, which shows skips and panic messages.
    tests.args(["--success-output=immediate", "--no-output-indent"]);
    must_pass_without_skips(tests, LIMIT).map(|()| Done::Passed)
}
