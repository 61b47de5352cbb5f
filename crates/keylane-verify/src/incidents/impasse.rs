//! Finds the messages that a run was allowed to give up because nothing succeeded, and checks that
//! a long outage on few keys costs exactly those.

use std::collections::BTreeSet;
use std::time::Duration;

use super::options::Options;
use super::scenario::{Incident, SECOND, Scenario, What, Who};
use super::world::{Record, World};
use crate::impasse::Waits;

/// With this many keys, each failing message is probed within [`PROBE_ROUND`].
const FEW_KEYS: u32 = 4;
const PROBE_ROUND: Duration = Duration::from_secs(3);

/// What changes the waits. At the same time, the earlier variant applies first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Change {
    /// The last call of the dead-lettered message with this number ends.
    GivenUp(u32),
    /// A call succeeds, or a process starts.
    Reset,
    CallEnds,
}

/// Returns `None` for a service with routes, whose outages must cost nothing.
fn period(scenario: &Scenario) -> Option<Duration> {
    let config = Options::of(scenario, 0).config;
    if config.independent_topics.is_empty() { config.failure.give_up_after } else { None }
}

/// Returns the numbers of the dead-lettered messages that the waits allow.
pub(super) fn allowed(scenario: &Scenario, run: &World) -> BTreeSet<u32> {
    let mut allowed = BTreeSet::new();
    let Some(period) = period(scenario) else { return allowed };
    let successes = run.records.iter().filter_map(|record| record.succeeded_at);
    let resets = successes.chain(run.repeated_successes.iter().chain(&run.starts).copied());
    let mut changes: Vec<_> = resets.map(|time| (time, Change::Reset)).collect();
    for record in &run.records {
        let failures = record.calls.iter().filter(|call| Some(call.end) != record.succeeded_at);
        changes.extend(failures.map(|call| (call.end, Change::CallEnds)));
        let before_letter =
            record.calls.iter().rfind(|call| Some(call.start) <= record.dead_lettered_at);
        if let Some(call) = before_letter.filter(|_| !record.needs_token) {
            changes.push((call.end, Change::GivenUp(record.number)));
        }
    }
    changes.sort_unstable();
    let mut waits = Waits::new(period);
    for (time, change) in changes {
        match change {
            Change::Reset => waits.record_success(),
            Change::CallEnds => waits.record_failure(time),
            Change::GivenUp(number) => {
                let record = &run.records[number as usize];
                if !was_unavailable(record, run, time) && waits.allows(record.calls[0].end, time) {
                    waits.record_given_up(time);
                    allowed.insert(number);
                }
            }
        }
    }
    allowed
}

/// Returns whether the process that runs at this time has seen the message return `Unavailable`.
fn was_unavailable(record: &Record, run: &World, time: Duration) -> bool {
    let start = run.starts.iter().rfind(|start| **start <= time);
    record.unavailable_at.is_some_and(|at| Some(&at) >= start)
}

/// Checks that an outage on few keys has given up a message at the end of each wait.
pub(super) fn check_count(scenario: &Scenario, given_up: usize) -> Result<(), String> {
    let [Incident { what: What::Fails, who: Who::All, time }] = &scenario.incidents[..] else {
        return Ok(());
    };
    let Some(mut wait) = period(scenario) else { return Ok(()) };
    if scenario.keys * scenario.tenants.max(1) > FEW_KEYS {
        return Ok(());
    }
    let mut least = 0;
    let mut at = time.start + SECOND + wait + PROBE_ROUND;
    while at < time.end {
        least += 1;
        wait *= 2;
        at += wait + PROBE_ROUND;
    }
    if given_up < least {
        return Err(format!("{given_up} of {least} messages are given up while nothing succeeds"));
    }
    Ok(())
}
