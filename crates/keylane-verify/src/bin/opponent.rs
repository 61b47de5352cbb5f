//! Compares the defaults with a plain loop: `cargo xtask sim --plain-loop` builds and runs it.
//!
//! ```text
//! opponent SEED [SEEDS [FAILURES]]
//! ```
//!
//! One seed prints its trace. Exit status 1 if a fixed case fails, if any case breaks loss, order or
//! *kept*, or if more than `FAILURES` cases miss another property: by default, 0.5 % of them.
#![forbid(unsafe_code)]
#![expect(clippy::print_stdout, reason = "it is a program that prints")]

use std::process::ExitCode;

use keylane_verify::incidents::opponent::{self, EXAMPLES, Tally};

fn main() -> ExitCode {
    let numbers: Result<Vec<u64>, _> = std::env::args().skip(1).map(|it| it.parse()).collect();
    let (first, seeds, failures_max) = match numbers.as_deref() {
        Ok(&[first]) => (first, 1, 0),
        Ok(&[first, seeds]) => (first, seeds, seeds / 200),
        Ok(&[first, seeds, failures]) => (first, seeds, failures),
        _ => {
            println!("usage: opponent SEED [SEEDS [FAILURES]]");
            return ExitCode::from(2);
        }
    };
    let mut tally = Tally::default();
    for seed in (0..seeds).map(|nth| first.wrapping_add(nth)) {
        let comparison = opponent::run(seed);
        if seeds == 1 {
            comparison.trace.iter().for_each(|line| println!("{line}"));
        }
        if seeds == 1 || seed <= EXAMPLES || !comparison.passes() {
            println!("{comparison}");
        }
        tally.add(&comparison);
    }
    if seeds > 1 {
        println!("{tally}");
    }
    ExitCode::from(u8::from(tally.is_broken() || tally.failed() > failures_max))
}
