//! Runs the benchmarks as smoke tests, which they become without the argument `--bench`.
//!
//! The short form builds and runs only the benchmark that checks the memory bound; the stage
//! `clippy` compiles the others without linking them. The long form runs each benchmark once.

use std::time::Duration;

use super::built::Built;
use super::shell::must_pass_within;
use super::{Depth, Done};
use crate::outcome::{Ended, say};

/// The benchmarks that are skipped because they read from a real broker.
const NEED_A_BROKER: [&str; 2] = ["forward", "kafka"];
/// The timeout for each benchmark, so that a hang does not block the later stages.
const RUN_MAX: Duration = Duration::from_secs(600);

pub(super) fn run(depth: Depth) -> Ended<Done> {
    for bench in Built::benches(if depth == Depth::Short { "memory" } else { "*" })? {
        if NEED_A_BROKER.contains(&bench.name.as_str()) {
            say(&format!("skipped: {} needs a broker", bench.name));
            continue;
        }
        let mut command = bench.command();
        if bench.name == "memory" {
            command.arg("--check"); // What is promised of memory has to hold.
        }
        must_pass_within(command, RUN_MAX)?;
    }
    Ok(Done::Passed)
}
