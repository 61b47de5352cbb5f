//! `cargo xtask lab handover`: measures stops, joins and kills of the README's
//! program at its default timeouts, and compares them with the broker's usual client.
//!
//! `case` lists the cases, `script` runs one, and `judge` has the bounds. Calls only sleep, so
//! several cases run concurrently, each in its own consumer group.

mod case;
mod judge;
mod script;
mod table;
mod topic;

use std::cmp::Reverse;
use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::time::Instant;

use xtask::brokers::{Broker, Place};
use xtask::lab_flags::LabRun;
use xtask::outcome::{Ended, Failure, print, say};

use crate::brokers::{self, Brokers, Size};
use crate::driver::concurrency;
use crate::members::{Client, Launcher};
use case::Case;
use script::Measured;
use topic::Topic;

/// A case and its result.
struct Run {
    case: Case,
    measured: Ended<Measured>,
}

pub(super) fn run(broker: Broker, run: &LabRun) -> Ended {
    let cases = case::select(broker, &run.flags.cases)?;
    if cases.iter().any(|case| case.client == Client::Java) {
        Launcher::build_java(broker)
            .map_err(|error| Failure::other("prepare the members", error))?;
    }
    let launcher = Launcher::new("handover", &run.member)?;
    let brokers = brokers::start(Place::usual(broker), Size::OneBroker)?;
    let start = Instant::now();
    let (runs, stall) =
        concurrency::with_longest_stall(|| run_overlapped(&launcher, &*brokers, &cases));
    let runs = runs?;
    print(&table::markdown(&runs))?;
    let (seconds, logs) = (start.elapsed().as_secs(), launcher.logs().display());
    say(&format!("{} cases in {seconds} s; the members' logs are in {logs}", runs.len()));
    say(&format!("the machine delayed a timer by up to {stall:.1?}"));
    let mut misses = Vec::new();
    for run in &runs {
        misses.extend(judge::misses(run, &runs).iter().map(|it| format!("{}: {it}", run.case)));
    }
    super::require_none(&misses, "misses")
}

/// Starts the longest cases first, and returns the runs in the order of `cases`.
fn run_overlapped(launcher: &Launcher, brokers: &dyn Brokers, cases: &[Case]) -> Ended<Vec<Run>> {
    // Cases share a backlog unless they write to the topic.
    let topic_of = |index: usize| (cases[index].backlog(), cases[index].live().map(|_| index));
    let mut topics = HashMap::new();
    for (index, case) in cases.iter().enumerate() {
        if let Entry::Vacant(entry) = topics.entry(topic_of(index)) {
            entry.insert(Topic::create(brokers, case.backlog())?);
        }
    }
    let run = |index: usize| {
        let case = cases[index];
        let measured = script::run(launcher, brokers, &case, &topics[&topic_of(index)]);
        match &measured {
            Ok(measured) => say(&format!("{case}: {measured}")),
            Err(failure) => say(&format!("{case}: {failure}")),
        }
        (index, Run { case, measured })
    };
    let mut order: Vec<_> = (0..cases.len()).collect();
    order.sort_by_key(|&index| Reverse(script::expected_duration(&cases[index])));
    let mut runs = concurrency::while_there_is_room(order, run);
    runs.sort_by_key(|(index, _)| *index);
    Ok(runs.into_iter().map(|(_, run)| run).collect())
}
