//! Checks flow control against simulated services: `cargo xtask sim --downstream` builds and runs it.
//!
//! ```text
//! downstream [--odd | --even] [SEEDS [NAME]]
//! ```
//!
//! Without arguments it runs the cheaper checks with one seed. Exit status 1 if a target is missed.
//! `--odd` and `--even` select every second check, so that two processes can share the work.
#![forbid(unsafe_code)]
#![expect(clippy::print_stdout, reason = "it is a program that prints")]

use std::process::ExitCode;

use keylane_verify::downstream::checks;

fn main() -> ExitCode {
    let mut arguments = std::env::args().skip(1).peekable();
    let (first, step) = match arguments.next_if(|it| it == "--odd" || it == "--even").as_deref() {
        None => (0, 1),
        Some("--odd") => (0, 2),
        Some(_) => (1, 2),
    };
    let Ok(seeds) = arguments.next().map(|seeds| seeds.parse::<u64>()).transpose() else {
        println!("usage: downstream [--odd | --even] [SEEDS [NAME]]");
        return ExitCode::from(2);
    };
    let name = arguments.next().unwrap_or_default();
    let mut status = ExitCode::SUCCESS;
    for check in checks().skip(first).step_by(step) {
        if !check.name.contains(&name) || (check.is_slow && seeds.is_none()) {
            continue;
        }
        for seed in 1..=seeds.unwrap_or(1) {
            let figures = check.run(seed);
            let shown: Vec<_> = figures.iter().map(ToString::to_string).collect();
            println!("{}, seed {seed}: {}", check.name, shown.join(", "));
            if figures.iter().any(|figure| !figure.is_met()) {
                status = ExitCode::FAILURE;
            }
        }
    }
    status
}
