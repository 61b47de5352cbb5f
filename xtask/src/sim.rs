//! `cargo xtask sim`: runs the simulator, optimized but with all assertions enabled.

use std::panic::resume_unwind;
use std::process::Command;
use std::thread;

use clap::Args;

use crate::ci::shell::cargo;
use crate::outcome::{EXIT_STATUS, Ended, Failure};

/// The error message for a failed simulator run.
const FOUND: &str = "the simulator found a violation; its last line replays it";

/// The number of seeds that the baseline file covers, for the comparison with the plain
/// task-per-key loop.
pub(crate) const PLAIN_LOOP_SEEDS: u64 = 1_000;

/// Whether a check compares its missed goals with the stored baseline, or overwrites the baseline.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Baseline {
    Compare,
    Save,
}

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
    /// Runs the regression seeds, each of which finds a planted fault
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
    /// Checks when one shard dead-letters messages; a seed is the number of a history
    #[arg(long, conflicts_with_all = ["corpus", "schedule", "downstream", "incidents"])]
    #[arg(conflicts_with_all = ["plain_loop", "goals"], requires = "seed")]
    pub(crate) histories: bool,
    /// Compares the defaults with a plain task-per-key loop [default: 1,000 seeds]
    #[arg(long, conflicts_with_all = ["minutes", "corpus", "schedule", "downstream", "incidents"])]
    pub(crate) plain_loop: bool,
    /// How many seeds may lose to the loop [default: 0.5 % of them]
    #[arg(long, value_name = "N", requires = "plain_loop")]
    pub(crate) losses: Option<u64>,
    /// Compares the adaptive limit and the plain loop's fixed seeds with the baseline of missed goals;
    /// --seeds applies to the adaptive limit [default: 1]
    #[arg(long, conflicts_with_all = ["seed", "minutes", "corpus", "schedule"])]
    #[arg(conflicts_with_all = ["downstream", "incidents", "plain_loop"])]
    pub(crate) goals: bool,
    /// Rewrites that baseline, crates/keylane-verify/goals.tsv, for the cases that run
    #[arg(long, requires = "goals")]
    pub(crate) save: bool,
}

/// Runs `cargo xtask sim`.
pub(crate) fn run(flags: &SimFlags) -> Ended {
    if flags.goals {
        let baseline = if flags.save { Baseline::Save } else { Baseline::Compare };
        let plain_loop = check_plain_loop(PLAIN_LOOP_SEEDS, baseline);
        return plain_loop.and(check_downstream(flags.seeds.unwrap_or(1), "adaptive, ", baseline));
    }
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
    command.args(flags.histories.then_some("--histories"));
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

/// Compares the engine's defaults with the plain task-per-key loop on seeds 1 to `seeds`.
pub(crate) fn check_plain_loop(seeds: u64, baseline: Baseline) -> Ended {
    let mut command = program("opponent");
    let mode = if baseline == Baseline::Save { "--save" } else { "--goals" };
    command.args([mode, "1", &seeds.to_string()]);
    finish(command, "the defaults lose to the plain loop; --plain-loop --seed replays a case")
}

/// Runs the flow-control checks whose names contain `name`, including the slow checks. Uses two
/// processes rather than threads, because the engine has some process-wide state.
pub(crate) fn check_downstream(seeds: u64, name: &str, baseline: Baseline) -> Ended {
    let check = |half: &str| {
        let mut command = program("downstream");
        command.args((baseline == Baseline::Save).then_some("--save"));
        command.args([half, &seeds.to_string(), name]);
        finish(command, "flow control missed a target")
    };
    thread::scope(|scope| {
        let odd = scope.spawn(|| check("--odd"));
        check("--even").and(odd.join().unwrap_or_else(|panic| resume_unwind(panic)))
    })
}

/// Returns a `cargo run` command for one of the simulator's programs. Further arguments go to that
/// program.
fn program(name: &str) -> Command {
    with_features(name, "")
}

/// Like [`program`], for a build with these Cargo features.
pub(crate) fn with_features(name: &str, features: &str) -> Command {
    let mut command =
        cargo(&["run", "--quiet", "-p", "keylane-verify", "--bin", name, "--profile", "sim"]);
    command.args(["--features", features, "--"]);
    command
}

/// Runs the command, and fails with the message `broken` if it exits unsuccessfully.
pub(crate) fn finish(mut command: Command, broken: &str) -> Ended {
    let status = command.status().map_err(|error| Failure::other("run the simulator", error))?;
    if status.success() {
        return Ok(());
    }
    Err(Failure::Broken(format!("{broken} ({status})")))
}
