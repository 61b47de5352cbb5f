//! `cargo xtask faults`: activates each planted fault in the engine, and runs the simulator until
//! it detects the fault.
//!
//! One build contains all faults (`crates/keylane-verify/faults.txt`). An undetected fault is a gap
//! in the checks, and fails the task.

use std::process::Command;

use clap::Args;

use crate::outcome::{EXIT_STATUS, Ended};
use crate::sim::{finish, with_features};

/// Plants each known fault in the engine and checks that the simulator finds it
#[derive(Debug, Args)]
#[command(after_help = EXIT_STATUS)]
pub(crate) struct FaultsFlags {
    /// Plants only this fault
    #[arg(long, value_name = "NAME")]
    pub(crate) only: Option<String>,
    /// The first seed
    #[arg(long, default_value_t = 1)]
    pub(crate) seed: u64,
    /// How many seeds to try for each fault
    #[arg(long, value_name = "N", default_value_t = 10_000)]
    pub(crate) seeds: u64,
}

/// Runs `cargo xtask faults`.
pub(crate) fn run(flags: &FaultsFlags) -> Ended {
    finish(command(flags), "a planted fault was not found")
}

pub(crate) fn command(flags: &FaultsFlags) -> Command {
    let mut command = with_features("sim", "faults");
    command.args(["--find-faults", "--seed", &flags.seed.to_string()]);
    command.args(["--seeds", &flags.seeds.to_string()]);
    if let Some(only) = &flags.only {
        command.args(["--fault", only]);
    }
    command
}
