//! `cargo xtask figures`: measures this release on this machine, and generates
//! `docs/reference/benchmarks.md`.
//!
//! `list` names the measurements, and `measure` stores their output in `benches/results`. `page`
//! fills the template with the `tables` of those files, so a change of the page needs no new
//! measurement.

mod degraded;
mod figure;
mod handovers;
mod list;
mod measure;
mod outputs;
mod page;
mod round_trip;
mod rows;
mod tables;
mod waiting;

use clap::Args;
use clap::builder::PossibleValuesParser;

use crate::outcome::{EXIT_STATUS, Ended};
use list::{MEASUREMENTS, Measurement};

/// Runs the published benchmarks, stores their output in benches/results, and generates
/// docs/reference/benchmarks.md. Needs Linux, Java, Maven and an idle machine
#[derive(Debug, Args)]
#[command(after_help = EXIT_STATUS)]
pub(crate) struct FiguresFlags {
    /// Repeats only these measurements, separated by commas
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    #[arg(value_parser = PossibleValuesParser::new(MEASUREMENTS.iter().map(|it| it.name)))]
    only: Vec<String>,
    /// Generates the page from the stored results, without measuring
    #[arg(long, conflicts_with = "only")]
    render: bool,
}

/// Runs `cargo xtask figures`.
pub(crate) fn run(FiguresFlags { only, render }: &FiguresFlags) -> Ended {
    if !render {
        let is_selected = |it: &&Measurement| only.is_empty() || only.iter().any(|n| n == it.name);
        measure::all(&MEASUREMENTS.iter().filter(is_selected).collect::<Vec<_>>())?;
    }
    page::write()
}
