//! Runs the tests that need no broker but are ignored by `cargo test` because they are slow.
//!
//! nextest runs those of all crates concurrently.

use super::{Depth, Done, ignored, nextest};
use crate::outcome::Ended;

pub(super) fn run(_: Depth) -> Ended<Done> {
    let mut long = ignored::all()?;
    long.retain(|test| test.reason.starts_with("long:"));
    let filters = long.iter().map(|it| format!("(binary_id(={}) & test(={}))", it.binary, it.test));
    let filter = filters.collect::<Vec<_>>().join(" | ");
    nextest::run(nextest::workspace(&["--run-ignored=only", "-E", &filter])?).map(|()| Done::Passed)
}
