//! Judges incidents by the messages that they do not concern.
//!
//! The other checks pass a consumer that stops entirely. Here a seed draws a workload and up to three
//! incidents, and runs twice in simulated time: with them and without. The options are the defaults of a
//! service or of the forwarder. [`judge`] compares the two runs.
//!
//! Both runs have the same protections, so what those cost is judged against an [`opponent`].

mod broker;
mod draw;
mod driver;
mod examples;
mod judge;
pub mod opponent;
mod options;
mod receiver;
mod sample;
mod scenario;
mod world;

use self::scenario::Scenario;
use crate::sim::{Failure, Summary};

/// Runs a seed. The lowest seeds are fixed scenarios, each of which has once done harm.
///
/// # Errors
///
/// A property does not hold.
pub fn run(seed: u64) -> Result<Summary, Box<Failure>> {
    let scenario = examples::of_seed(seed).unwrap_or_else(|| Scenario::draw(seed));
    let control = driver::run(&scenario.without_incidents(), seed);
    let run = driver::run(&scenario, seed);
    if let Err(violation) = judge::compare(&scenario, &run, &control) {
        let plan = format!("{scenario:?}");
        return Err(Box::new(Failure { seed, violation, plan, trace: run.trace() }));
    }
    Ok(Summary {
        digest: run.digest(),
        delivered: run.calls + control.calls,
        produced: run.records.len() as u64,
        steps: run.steps + control.steps,
        virtual_time: 2 * scenario.length,
        processes: run.starts.len(),
    })
}
