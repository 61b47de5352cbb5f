//! Checks that incidents do not harm *healthy* messages. A message is healthy if no incident
//! affects it directly.
//!
//! A consumer that stops entirely would pass the safety checks. Here a seed selects a workload and
//! up to three incidents. The workload runs twice in simulated time: with the incidents and without
//! them. The options are the defaults of a service or of the forwarder. [`judge`] compares the two
//! runs.
//!
//! Both runs use the same protections, such as the circuit breaker. [`opponent`] measures the cost
//! of those protections by comparing the engine with a plain consumer loop.

mod broker;
mod draw;
mod driver;
mod examples;
mod impasse;
mod judge;
pub mod opponent;
mod options;
mod receiver;
mod sample;
mod scenario;
mod world;

use self::scenario::Scenario;
use crate::sim::{Failure, Summary};

/// Runs a seed. The lowest seeds select fixed regression scenarios.
///
/// # Errors
///
/// Returns the first property that does not hold.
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
