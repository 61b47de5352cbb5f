//! `cargo xtask sim`: runs the simulator, in a profile of its own: optimised, with every assertion.

use std::process::Command;

use clap::Args;

use crate::ci::shell::cargo;
use crate::outcome::{EXIT_STATUS, Ended, Failure};

/// What status 1 of the simulator means.
const FOUND: &str = "the simulator found a violation; its last line replays it";

/// Simulates the engine with every kind of fault, in an order that a seed decides. A failure prints
/// the line that repeats it
#[derive(Debug, Default, Args)]
#[command(after_help = EXIT_STATUS)]
pub(crate) struct SimFlags {
    /// The first seed; the only one without --minutes or --seeds [default: a random one]
    #[arg(long)]
    pub(crate) seed: Option<u64>,
    /// Runs consecutive seeds for this many minutes [default: 1, without --seed and --seeds]
    #[arg(long, value_name = "M")]
    pub(crate) minutes: Option<u64>,
    /// Runs this many seeds
    #[arg(long, value_name = "N", conflicts_with = "minutes")]
    pub(crate) seeds: Option<u64>,
    /// Runs the regression seeds, which have found bugs
    #[arg(long, conflicts_with_all = ["seed", "seeds", "minutes"])]
    pub(crate) corpus: bool,
    /// Injects no faults, and compares the engine's schedule with the best one
    #[arg(long, conflicts_with_all = ["seed", "seeds", "minutes", "corpus"])]
    pub(crate) schedule: bool,
    /// Checks flow control against simulated services; with --seeds, the slow checks too
    #[arg(long, conflicts_with_all = ["seed", "minutes", "corpus", "schedule"])]
    pub(crate) downstream: bool,
    /// Runs a service and the forwarder through incidents, and judges their healthy messages
    #[arg(long, conflicts_with_all = ["corpus", "schedule", "downstream"])]
    pub(crate) incidents: bool,
    /// Compares the defaults with a plain task-per-key loop [default: 1,000 seeds]
    #[arg(long, conflicts_with_all = ["minutes", "corpus", "schedule", "downstream", "incidents"])]
    pub(crate) plain_loop: bool,
    /// How many seeds may lose to the loop [default: 0.5 % of them]
    #[arg(long, value_name = "N", requires = "plain_loop")]
    pub(crate) losses: Option<u64>,
}

/// The task.
pub(crate) fn run(flags: &SimFlags) -> Ended {
    if flags.schedule {
        return finish(program("schedule"), "the schedule missed its target");
    }
    if flags.downstream {
        let mut command = program("downstream");
        command.args(flags.seeds.map(|seeds| seeds.to_string()));
        return finish(command, "flow control missed a target");
    }
    if flags.plain_loop {
        let seeds = flags.seeds.unwrap_or(if flags.seed.is_some() { 1 } else { 1_000 });
        let numbers = [flags.seed.unwrap_or_else(xtask::random_seed), seeds];
        let mut command = program("opponent");
        command.args(numbers.into_iter().chain(flags.losses).map(|number| number.to_string()));
        return finish(command, "the defaults lose to the plain loop; --seed replays a case");
    }
    let mut command = program("sim");
    if flags.corpus {
        command.arg("--corpus");
        return finish(command, FOUND);
    }
    command.args(flags.incidents.then_some("--incidents"));
    command.args(["--seed", &flags.seed.unwrap_or_else(xtask::random_seed).to_string()]);
    let minutes = match (flags.minutes, flags.seed, flags.seeds) {
        (None, None, None) => Some(1),
        (minutes, ..) => minutes,
    };
    if let Some(minutes) = minutes {
        command.args(["--seconds", &minutes.saturating_mul(60).to_string()]);
    }
    if let Some(seeds) = flags.seeds {
        command.args(["--seeds", &seeds.to_string()]);
    }
    finish(command, FOUND)
}

/// A program of the simulator's, by way of cargo: what follows are its own options.
pub(crate) fn program(name: &str) -> Command {
    let mut command =
        cargo(&["run", "--quiet", "-p", "keylane-verify", "--bin", name, "--profile", "sim"]);
    // One build serves all runs: planted faults are inactive unless one is named.
    command.args(["--features", "faults", "--"]);
    command
}

/// Runs the program; `broken` says what its status 1 means.
pub(crate) fn finish(mut command: Command, broken: &str) -> Ended {
    let status = command.status().map_err(|error| Failure::other("run the simulator", error))?;
    if status.success() {
        return Ok(());
    }
    Err(Failure::Broken(format!("{broken} ({status})")))
}
