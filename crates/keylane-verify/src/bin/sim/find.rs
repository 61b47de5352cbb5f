//! Activates each of the simulator's planted faults in a separate process, and runs seeds until a
//! seed detects the fault.

use std::process::{Command, ExitCode};

use keylane_verify::fault::FAULTS;

use super::Options;

/// The default number of seeds to try for each fault.
const SEEDS: u64 = 5_000;

/// The exit status after a panic of the main thread: an assertion in the engine has found the
/// fault.
const PANICKED: i32 = 101;

pub(super) fn run(options: &Options) -> ExitCode {
    let only = options.fault.as_deref();
    let of_simulator = FAULTS.iter().filter(|fault| fault.found_by.contains("simulator"));
    let names: Vec<_> = of_simulator.map(|fault| fault.name).collect();
    let chosen: Vec<_> =
        names.iter().filter(|name| only.is_none_or(|only| only == **name)).collect();
    if chosen.is_empty() {
        println!("--fault {}: there are: {}", only.unwrap_or_default(), names.join(", "));
        return ExitCode::from(2);
    }
    let (seed, seeds) = (options.seed.unwrap_or(1), options.seeds.unwrap_or(SEEDS));
    let mut status = ExitCode::SUCCESS;
    for name in chosen {
        match find(name, seed, seeds) {
            Ok(found) => println!("{name:<28} {found}"),
            Err(why) => {
                println!("{name:<28} NOT FOUND: {why}");
                status = ExitCode::FAILURE;
            }
        }
    }
    status
}

/// Searches for a seed that finds the fault, and returns the seed with its violation.
fn find(name: &str, seed: u64, seeds: u64) -> Result<String, String> {
    let program = std::env::current_exe().expect("this program is somewhere");
    let needs = |what| FAULTS.iter().any(|it| it.name == name && it.found_by.contains(what));
    // Try ten times as many seeds, because only a few seeds enable crash isolation, and the rest
    // are skipped.
    let seeds = if needs("crash isolation") { seeds.saturating_mul(10) } else { seeds };
    let (seed, seeds) = (seed.to_string(), seeds.to_string());
    let suites = ["--incidents", "--histories", "--waiting"];
    let suite = suites.into_iter().find(|flag| needs(flag.trim_start_matches('-')));
    let output = Command::new(&program)
        .args(["--fault", name, "--seed", &seed, "--seeds", &seeds])
        .args(needs("flow control").then_some("--flow"))
        .args(needs("tenants").then_some("--tenants"))
        .args(needs("newest per key").then_some("--newest"))
        .args(needs("crash isolation").then_some("--crashes"))
        .args(suite)
        .output()
        .map_err(|error| error.to_string())?;
    let printed = String::from_utf8_lossy(&output.stdout);
    let last = || printed.lines().last().unwrap_or_default().to_owned();
    match output.status.code() {
        Some(1) => {
            let replay = last();
            let seed = replay.rsplit(' ').next().unwrap_or_default();
            let passes = |fault: &[&str]| {
                let run =
                    Command::new(&program).args(fault).args(["--seed", seed]).args(suite).output();
                run.map(|run| run.status.success()).map_err(|error| error.to_string())
            };
            if !passes(&[])? {
                return Err(format!("seed {seed} fails without the fault too"));
            }
            // Replay the seed to confirm the failure, because the watchdog also reports a hang if
            // the process was merely suspended.
            if passes(&["--fault", name])? {
                return Err(format!("seed {seed} has failed, but its replay passes; search again"));
            }
            let found = printed.lines().rev().find(|line| line.starts_with("broken"));
            Ok(format!("seed {seed}: {}", found.unwrap_or(&replay)))
        }
        Some(PANICKED) => {
            let said = String::from_utf8_lossy(&output.stderr);
            let what = said.lines().skip_while(|line| !line.contains("panicked at")).nth(1);
            Ok(format!("broken: an assertion: {}", what.unwrap_or_default()))
        }
        // Status 0 means that no seed has failed, and 2 that the options are invalid.
        _ => Err(last()),
    }
}
