//! Every benchmark is compiled, and in the long form run once: without the argument `--bench` they only
//! show that they work. The short form runs only the one that checks the bound on memory.

use std::time::Duration;

use super::built::{Built, Kind};
use super::shell::must_pass_within;
use super::{Depth, Done};
use crate::outcome::{Ended, say};

/// They read what a real broker stores.
const NEED_A_BROKER: [&str; 3] = ["forward", "kafka", "outputs"];
/// A benchmark that hangs must not keep the later stages from running.
const RUN_MAX: Duration = Duration::from_secs(600);

pub(super) fn run(depth: Depth) -> Ended<Done> {
    for bench in Built::all(Kind::Bench)? {
        if NEED_A_BROKER.contains(&bench.name.as_str()) {
            say(&format!("skipped: {} needs a broker", bench.name));
            continue;
        }
        let mut command = bench.command();
        if bench.name == "memory" {
            command.arg("--check"); // What is promised of memory has to hold.
        } else if depth == Depth::Short {
            continue;
        }
        must_pass_within(command, RUN_MAX)?;
    }
    Ok(Done::Passed)
}
