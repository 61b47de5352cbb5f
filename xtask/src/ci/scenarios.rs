//! The tests that need no broker, but are too long for `cargo test`, which ignores them.
//!
//! nextest finds every ignored test, and runs those of all crates side by side.

use super::{Depth, Done, nextest};
use crate::outcome::Ended;

pub(super) fn run(_: Depth) -> Ended<Done> {
    nextest::run(nextest::workspace(&["--run-ignored=only"])?).map(|()| Done::Passed)
}
