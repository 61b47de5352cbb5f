//! `cargo xtask peers BROKER --what handover`: measures stops, joins and kills of the README's
//! program at its default timeouts, and compares them with the broker's usual client.
//!
//! `case` lists the cases, `script` runs one, and `judge` has the bounds. Calls only sleep, so
//! several cases run concurrently, each in its own consumer group.

pub(super) mod calls;
pub(super) mod case;
pub(super) mod group;
mod judge;
pub(super) mod launcher;
pub(super) mod machine;
pub(super) mod member;
mod script;
mod session;
mod table;
mod topic;

use std::cmp::Reverse;
use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::panic::resume_unwind;
use std::thread;
use std::time::Instant;

use super::{contest, write};
use crate::brokers::Broker;
use crate::outcome::{Ended, Failure, say};
use case::Case;
use launcher::Launcher;
pub(crate) use member::{GroupMemberFlags, run as run_member};
use script::Measured;
use topic::Topic;

/// A case and its result.
struct Run {
    case: Case,
    measured: Ended<Measured>,
}

/// Runs the cases that match one of the patterns, or all if there is none.
pub(super) fn run(broker: Broker, patterns: &[String]) -> Ended {
    let cases = case::select(broker, patterns)?;
    let address = contest::address(broker)?;
    let launcher = Launcher::new("handover", cases.iter().map(|case| case.client), None)?;
    let start = Instant::now();
    let (runs, stall) = machine::with_longest_stall(|| run_overlapped(&launcher, &address, &cases));
    let runs = runs?;
    write(&table::markdown(&runs))?;
    let (seconds, logs) = (start.elapsed().as_secs(), launcher.logs().display());
    say(&format!("{} cases in {seconds} s; the members' logs are in {logs}", runs.len()));
    say(&format!("the machine delayed a timer by up to {stall:.1?}"));
    let mut misses = Vec::new();
    for run in &runs {
        misses.extend(judge::misses(run, &runs).iter().map(|it| format!("{}: {it}", run.case)));
    }
    if misses.is_empty() {
        return Ok(());
    }
    Err(Failure::Broken(format!("{} misses\n  {}", misses.len(), misses.join("\n  "))))
}

/// Starts the longest cases first, and returns the runs in the order of `cases`.
fn run_overlapped(launcher: &Launcher, address: &str, cases: &[Case]) -> Ended<Vec<Run>> {
    // Cases share a backlog unless they write to the topic.
    let topic_of = |index: usize| (cases[index].backlog(), cases[index].live().map(|_| index));
    let mut topics = HashMap::new();
    for (index, case) in cases.iter().enumerate() {
        if let Entry::Vacant(entry) = topics.entry(topic_of(index)) {
            entry.insert(Topic::create(case.client.broker(), address, case.backlog())?);
        }
    }
    let run = |index: usize| {
        let case = cases[index];
        let measured = script::run(launcher, address, &case, &topics[&topic_of(index)]);
        match &measured {
            Ok(measured) => say(&format!("{case}: {measured}")),
            Err(failure) => say(&format!("{case}: {failure}")),
        }
        (index, Run { case, measured })
    };
    let mut order: Vec<_> = (0..cases.len()).collect();
    order.sort_by_key(|&index| Reverse(script::expected_duration(&cases[index])));

    let mut runs: Vec<_> = thread::scope(|scope| {
        let mut running = Vec::new();
        for index in order {
            running.push(scope.spawn(move || run(index)));
            machine::wait_for_room(|| running.iter().filter(|it| !it.is_finished()).count());
        }
        let runs = running.into_iter().map(|thread| thread.join());
        runs.map(|run| run.unwrap_or_else(|panic| resume_unwind(panic))).collect()
    });
    runs.sort_by_key(|(index, _)| *index);
    Ok(runs.into_iter().map(|(_, run)| run).collect())
}
