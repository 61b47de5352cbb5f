//! The fault matrix: every request type × fault × phase × setup of the consumer. It learns the request
//! types from runs without faults, so it covers a new request without a change.
//!
//! A case passes if the judge finds nothing but repeats and their causes, a stop meets its deadline,
//! stalls are reported with their cause, and the group catches up and becomes healthy after the fault.

mod case;
mod kafka;
mod phases;
mod rocketmq;
mod slowness;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::thread;
use std::time::Instant;

use keylane_lab::driver::Run;
use keylane_lab::links::{Fault, Target};
use keylane_lab::protocol::Seating;
use parking_lot::Mutex;
use xtask::outcome::Ended;

use crate::stages::{is_full, is_selected, number};
use case::{Case, Fixture, Phase, Start};

const PHASES: [Phase; 8] = [
    Phase::Start(Start::Earliest),
    Phase::Start(Start::Latest),
    Phase::Start(Start::Timestamp),
    Phase::Steady,
    Phase::Reconnect,
    Phase::Rebalance,
    Phase::Revoke,
    Phase::Stop,
];
/// The maximum number of attempts at a case. A case is repeated if its fault was not injected,
/// because timing decides whether the targeted request is sent during the phase.
const ATTEMPTS: usize = 3;

/// Runs cases, each on a new fixture for its setup `S`.
struct Matrix<S> {
    fixture: fn(S) -> Fixture,
    concurrency: usize,
    /// How long the steady state of a case with slow requests lasts. It must outlast a session.
    slow_seconds: u64,
}

/// The request types that the relay saw during a case's phase, and whether it injected the fault.
#[derive(Default)]
struct Coverage {
    request_types: BTreeSet<String>,
    was_injected: bool,
}

impl Coverage {
    /// Returns what has happened since the previous call.
    fn take(run: &Run<'_>) -> Self {
        Self {
            request_types: run.relays().flat_map(|it| it.take_requests().into_keys()).collect(),
            was_injected: run.relays().any(|relay| relay.injected() > 0),
        }
    }
}

impl<S: Copy + Debug + Send + Sync> Matrix<S> {
    /// Cases mostly wait for timeouts, so `concurrency` can far exceed the number of cores.
    fn new(fixture: fn(S) -> Fixture, concurrency: usize) -> Self {
        let concurrency = number("KEYLANE_FAULT_CONCURRENCY").unwrap_or(concurrency).max(1);
        Self { fixture, concurrency, slow_seconds: 15 }
    }

    /// Lists every case, from the requests that each setup sends in each phase without faults.
    fn discover(&self, setups: &[S]) -> Vec<Case<S>> {
        let runs: Vec<_> = setups.iter().flat_map(|s| PHASES.map(|phase| (*s, phase))).collect();
        let cases = self.in_parallel(&runs, |&(setup, phase)| {
            let fixture = (self.fixture)(setup);
            let seating = fixture.scenario.programs[0].tuning.as_ref().unwrap().seating;
            if matches!(phase, Phase::Rebalance | Phase::Revoke) && seating == Seating::AllQueues {
                return Vec::new();
            }
            let Coverage { request_types, .. } = phases::run(fixture, phase, None)
                .unwrap_or_else(|error| panic!("{setup:?}/{phase:?} without faults: {error}"));
            println!("{setup:?}/{phase:?} sends {request_types:?}");
            cases_of(setup, phase, request_types)
        });
        select(cases.into_iter().flatten())
    }

    /// Lists a case with this fault for each request type of each setup.
    fn discover_slowness(&self, setups: &[S], slow: Fault) -> Vec<Case<S>> {
        let phase = Phase::Start(Start::Earliest);
        let cases = self.in_parallel(setups, |&setup| {
            let Coverage { request_types, .. } =
                slowness::run((self.fixture)(setup), phase, None, self.slow_seconds)
                    .unwrap_or_else(|error| panic!("{setup:?} without faults: {error}"));
            println!("{setup:?} sends {request_types:?}");
            let case = |request| Case::new(setup, phase, Target::Every(request), slow);
            request_types.into_iter().map(case).collect::<Vec<_>>()
        });
        select(cases.into_iter().flatten())
    }

    /// Runs the cases, and prints a line for each. Panics if there is none, if one fails, or if too
    /// many never see their request: more than one in twenty, or all with the same target and fault.
    fn run(&self, cases: &[Case<S>]) {
        self.run_groups(&cases.iter().map(|case| vec![case]).collect::<Vec<_>>());
    }

    /// Runs one case of each target and fault, or all with `KEYLANE_FULL` or `KEYLANE_FAULT_CASES`.
    fn run_each_kind(&self, cases: &[Case<S>]) {
        if is_full() || std::env::var_os("KEYLANE_FAULT_CASES").is_some() {
            return self.run(cases);
        }
        self.run_groups(&by_kind(cases));
    }

    /// Runs the cases of each group in turn, until one of them has injected its fault or failed.
    fn run_groups(&self, groups: &[Vec<&Case<S>>]) {
        let cases = groups.concat();
        assert!(!cases.is_empty(), "no case is selected");
        println!("running {} of {} cases", groups.len(), cases.len());
        let results = self.in_parallel(groups, |group| {
            let mut results = Vec::new();
            for &case in group {
                results.push((case, self.run_and_print(case)));
                if !matches!(results.last(), Some((_, Ok(false)))) {
                    break;
                }
            }
            results
        });
        let mut untested: BTreeSet<_> = cases.iter().map(|it| (&it.target, it.fault)).collect();
        let ran: usize = results.iter().map(Vec::len).sum();
        let (mut failed, mut missed) = (Vec::new(), 0);
        for (case, result) in results.into_iter().flatten() {
            match result {
                Ok(true) => _ = untested.remove(&(&case.target, case.fault)),
                Ok(false) => missed += 1,
                Err(_) => failed.push(case.to_string()),
            }
        }
        assert!(failed.is_empty(), "{} cases failed: {}", failed.len(), failed.join(","));
        assert!(missed <= ran / 20, "{missed} of {ran} cases missed their request");
        assert!(untested.is_empty(), "never injected: {untested:?}");
    }

    fn run_and_print(&self, case: &Case<S>) -> Result<bool, String> {
        let started = Instant::now();
        let result =
            catch_unwind(AssertUnwindSafe(|| self.run_case(case).map_err(|it| it.to_string())));
        let result = result.unwrap_or_else(|_| Err("panicked".to_owned()));
        match &result {
            Ok(true) => println!("ok {case} ({:.0?})", started.elapsed()),
            Ok(false) => println!("missed {case}: no such request in this phase"),
            Err(error) => println!("FAILED {case}: {error}"),
        }
        result
    }

    /// Returns whether the fault was injected.
    fn run_case(&self, case: &Case<S>) -> Ended<bool> {
        for _ in 0..ATTEMPTS {
            let (fixture, fault) = ((self.fixture)(case.setup), Some((&case.target, case.fault)));
            let coverage = match case.fault {
                Fault::Slow(_) => slowness::run(fixture, case.phase, fault, self.slow_seconds)?,
                _ => phases::run(fixture, case.phase, fault)?,
            };
            if coverage.was_injected {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Runs the jobs on up to `concurrency` threads, and returns the results in the order of the
    /// jobs.
    fn in_parallel<J: Sync, R: Send>(&self, jobs: &[J], run: impl Fn(&J) -> R + Sync) -> Vec<R> {
        let mut results: Vec<_> = jobs.iter().map(|_| None).collect();
        let remaining = Mutex::new(jobs.iter().zip(&mut results));
        let next = || remaining.lock().next();
        thread::scope(|scope| {
            for _ in 0..self.concurrency.min(jobs.len()) {
                scope.spawn(|| {
                    while let Some((job, result)) = next() {
                        *result = Some(run(job));
                    }
                });
            }
        });
        results.into_iter().flatten().collect()
    }
}

/// Groups cases by target and fault, and outages also by phase. Usually only a group's first case
/// runs. To vary the coverage, each group begins with the setup and phase that earlier groups have
/// used least.
fn by_kind<S: Debug>(cases: &[Case<S>]) -> Vec<Vec<&Case<S>>> {
    let mut kinds = BTreeMap::<_, Vec<_>>::new();
    for case in cases {
        let is_outage = matches!(case.target, Target::Broker | Target::Cluster);
        let phase = PHASES.iter().position(|phase| is_outage && *phase == case.phase);
        kinds.entry((&case.target, case.fault, phase)).or_default().push(case);
    }
    // Reverse the order, so that the longest cases (outages and sustained faults) start first.
    let mut groups: Vec<_> = kinds.into_values().rev().collect();
    let situation = |case: &Case<S>| format!("{:?}/{:?}", case.setup, case.phase);
    let mut uses = BTreeMap::<_, usize>::new();
    for group in &mut groups {
        group.sort_by_cached_key(|case| uses.get(&situation(case)).copied());
        *uses.entry(situation(group[0])).or_default() += 1;
    }
    groups
}

fn select<S: Debug>(cases: impl Iterator<Item = Case<S>>) -> Vec<Case<S>> {
    cases.filter(|case| is_selected(&case.to_string())).collect()
}

fn cases_of<S: Copy>(setup: S, phase: Phase, request_types: BTreeSet<String>) -> Vec<Case<S>> {
    use Fault::{Delay, Disconnect, Error, LostResponse};
    let mut cases = Vec::new();
    let mut add = |target: Target, faults: &[Fault]| {
        cases.extend(faults.iter().map(|fault| Case::new(setup, phase, target.clone(), *fault)));
    };
    add(Target::Broker, &[Disconnect, Delay]);
    add(Target::Cluster, &[Disconnect, Delay]);
    for request in request_types {
        add(Target::Next(request.clone()), &[Disconnect, LostResponse, Delay, Error]);
        add(Target::Every(request), &[Disconnect, Delay, Error]);
    }
    cases
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_case_of_each_kind_covers_every_fault_and_every_setup_in_every_phase() {
        let requests = || ["Fetch", "Commit"].map(str::to_owned).into();
        let of_setup = |setup| PHASES.map(|phase| cases_of(setup, phase, requests())).concat();
        let cases = ['a', 'b', 'c'].map(of_setup).concat();
        let groups = by_kind(&cases);
        assert_eq!((groups.len(), groups.concat().len()), (2 * 7 + 4 * 8, cases.len()));
        let distinct = |name: fn(&Case<char>) -> String| {
            groups.iter().map(|group| name(group[0])).collect::<BTreeSet<_>>().len()
        };
        assert_eq!(distinct(|it| format!("{}/{:?}", it.target, it.fault)), 2 * 7 + 4);
        assert_eq!(distinct(|it| format!("{}/{:?}", it.setup, it.phase)), 3 * 8);
    }
}
