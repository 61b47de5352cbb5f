//! Runs the engine in simulated time against models of a downstream service, and compares rate
//! limits, the circuit breaker and adaptive concurrency with their targets. The engine's steps take
//! no time.

use std::fmt;
use std::ops::RangeInclusive;
use std::time::Duration;

use crate::goals::Miss;
use crate::sim::{Failure, Summary};

mod adaptive;
mod backlog;
mod batches;
mod scenarios;
mod service;
mod setup;
mod tenants;

const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);

/// A scenario with its targets.
#[expect(missing_debug_implementations, reason = "no interface")]
pub struct Check {
    /// The name of the scenario.
    pub name: String,
    /// Whether only the full CI run includes this check.
    pub is_slow: bool,
    /// Whether this check's targets are [goals](crate::goals). A goal may be missed if `goals.tsv`
    /// lists the miss as known.
    pub has_goals: bool,
    run: Box<dyn Fn(u64) -> Vec<Figure>>,
}

/// A measured value and its target.
#[derive(Debug)]
pub struct Figure(&'static str, f64, RangeInclusive<f64>);

/// Returns all checks.
pub fn checks() -> impl Iterator<Item = Check> {
    [
        scenarios::checks(),
        adaptive::checks(),
        adaptive::saturation_checks(),
        tenants::checks(),
        batches::checks(),
        backlog::checks(),
        backlog::waiting::checks(),
        backlog::per_key::checks(),
    ]
    .into_iter()
    .flatten()
}

/// Runs the checks of waiting with this seed, in the form in which planted faults are searched.
///
/// # Errors
///
/// A check has missed a target.
pub fn run_waiting(seed: u64) -> Result<Summary, Box<Failure>> {
    for check in backlog::waiting::checks() {
        if let Some(missed) = check.run(seed).into_iter().find(|figure| !figure.is_met()) {
            let violation = format!("{}: {missed}", check.name);
            return Err(Box::new(Failure { seed, violation, plan: check.name, trace: Vec::new() }));
        }
    }
    Ok(Summary::default())
}

impl Check {
    fn new(name: impl Into<String>, run: impl Fn(u64) -> Vec<Figure> + 'static) -> Self {
        Self { name: name.into(), is_slow: false, has_goals: false, run: Box::new(run) }
    }

    fn of_goals(name: String, run: impl Fn(u64) -> Vec<Figure> + 'static) -> Self {
        Self { has_goals: true, ..Self::new(name, run) }
    }

    fn slow(self) -> Self {
        Self { is_slow: true, ..self }
    }

    /// Runs the scenario. The same seed gives the same figures.
    pub fn run(&self, seed: u64) -> Vec<Figure> {
        (self.run)(seed)
    }
}

impl Figure {
    fn at_least(name: &'static str, value: f64, least: f64) -> Self {
        Self(name, value, least..=f64::INFINITY)
    }

    fn at_most(name: &'static str, value: f64, most: f64) -> Self {
        Self(name, value, 0.0..=most)
    }

    fn exactly(name: &'static str, value: u64, expected: u64) -> Self {
        Self(name, value as f64, expected as f64..=expected as f64)
    }

    /// Returns whether the value meets its target.
    pub fn is_met(&self) -> bool {
        self.2.contains(&self.1)
    }

    /// Describes how this value misses its target. Returns `None` for a measure that is not allowed
    /// to be a goal.
    pub fn as_miss(&self) -> Option<Miss> {
        let Self(name, value, target) = self;
        Miss::new(name, value.clamp(*target.start(), *target.end()), *value)
    }
}

impl fmt::Display for Figure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(name, value, target) = self;
        write!(f, "{name} {}", (value * 100.0).round() / 100.0)?;
        if self.is_met() { Ok(()) } else { write!(f, " MISSED (target {target:?})") }
    }
}
