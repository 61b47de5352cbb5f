//! The table of ordinary workloads. Its rows cover each pair of the values below, and a few more
//! measure the rate.

use std::collections::HashSet;
use std::time::Duration;

use xtask::brokers::Broker;

use crate::driver::Step::{Kill, Live, Send, Start, Stop, Tell, Until, Wait};
use crate::driver::Whom::Oldest;
use crate::driver::{Goal, Keys, Links, Scenario, Step, Traffic};
use crate::judge::Expect;
use crate::protocol::{FAIL, Listener, Program, RECOVER, Work};

const QUEUES: u32 = 4;
const BEGINNING: [Step; 3] = [Start, Until(Goal::Called), Live];

const ARRIVALS: [Arrival; 3] = [Arrival::Backlog, Arrival::Live, Arrival::Quiet];
const KEYS: [Keys; 7] = {
    use Keys::{Even, Few, Hot, Json, Keyless, Tombstones, TwoTopics};
    [Even, Hot, Few, Keyless, Json, Tombstones, TwoTopics]
};
const LISTENERS: [Listener; 9] = {
    use Listener::{
        Async, AsyncBatches, Batches, Blocking, Orderly, Outputs, Routes, Stateful, Tickets,
    };
    [Blocking, Stateful, Async, Batches, AsyncBatches, Orderly, Tickets, Routes, Outputs]
};
const CALLS: [Duration; 3] = [Duration::ZERO, Duration::from_millis(50), Duration::from_secs(20)];
const INCIDENTS: [Incident; 6] = {
    use Incident::{Calm, Deploy, Distant, Killed, Outage, Poison};
    [Calm, Deploy, Killed, Outage, Poison, Distant]
};
const SIZES: [usize; 5] =
    [ARRIVALS.len(), KEYS.len(), LISTENERS.len(), CALLS.len(), INCIDENTS.len()];

/// The rows that showed regressions of 0.2.0: the poison stall, and the quiet queue's round trip.
const KNOWN: [Choice; 2] = [[0, 3, 0, 0, 4], [2, 0, 0, 0, 5]];
/// The short run's rows: each listener once, without a kill or a long call.
const SAMPLE: [Choice; 9] = [
    KNOWN[0],
    [1, 1, 1, 1, 1],
    [1, 4, 2, 1, 3],
    [0, 0, 3, 1, 4],
    [2, 6, 4, 0, 5],
    [0, 2, 5, 1, 1],
    [1, 5, 6, 0, 0],
    [1, 6, 7, 1, 1],
    [1, 0, 8, 1, 1],
];

/// The default number of shards, which bounds the concurrency of blocking listeners.
const SHARDS: f64 = 16.0;
/// How long a backlog lasts, unless its calls are instant.
const BACKLOG_SECONDS: f64 = 12.0;

/// An index into each of the lists above.
type Choice = [usize; SIZES.len()];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Arrival {
    Backlog,
    /// Half of what the listener can handle, and at most 100 messages per second.
    Live,
    /// The same, but at most one.
    Quiet,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Incident {
    Calm,
    /// A second member starts, and then the first one stops.
    Deploy,
    Killed,
    /// All calls fail for 15 s, under the guide's failure policy.
    Outage,
    /// Each queue's first message always fails, and the policy gives up after 3 s.
    Poison,
    /// The broker is 100 ms away.
    Distant,
}

pub(super) fn all() -> Vec<Scenario> {
    let rates = [
        (Keys::Even, Listener::Blocking),
        (Keys::Json, Listener::Blocking),
        (Keys::Keyless, Listener::Blocking),
        (Keys::Even, Listener::Async),
        (Keys::Even, Listener::Batches),
    ];
    let rates = rates.map(|(keys, listener)| rate(keys, listener));
    covering().into_iter().map(scenario).chain(rates).collect()
}

pub(super) fn sample() -> Vec<Scenario> {
    SAMPLE.map(scenario).to_vec()
}

pub(super) fn runs_on(scenario: &Scenario, broker: Broker) -> bool {
    broker == Broker::Kafka || scenario.traffic.keys != Keys::Tombstones
}

/// Estimates a row's duration, so that the longest rows can start first.
pub(super) fn expected_duration(scenario: &Scenario) -> Duration {
    let takeover = Duration::from_secs(if scenario.steps.contains(&Kill(Oldest)) { 60 } else { 0 });
    let calls = scenario.traffic.backlog as f64 * serial_share(scenario.traffic.keys);
    takeover + scenario.programs[0].work.call.mul_f64(calls)
}

fn scenario([arrival, keys, listener, call, incident]: Choice) -> Scenario {
    let (arrival, keys, listener) = (ARRIVALS[arrival], KEYS[keys], LISTENERS[listener]);
    let (call, incident) = (CALLS[call], INCIDENTS[incident]);
    let millis = call.as_millis();
    let time = if millis < 1_000 { format!("{millis}ms") } else { format!("{call:?}") };
    let is_poison = incident == Incident::Poison;
    let give_up_after = match incident {
        Incident::Outage => Some(Duration::from_secs(600)),
        Incident::Poison => Some(Duration::from_secs(3)),
        _ => None,
    };
    let work = Work { call, poison_offset: is_poison.then_some(0), ..Work::default() };
    // A poison message needs a healthy one behind it.
    let traffic = traffic(arrival, keys, call, if is_poison { 3 } else { 1 });
    let burst = if arrival == Arrival::Backlog && call.is_zero() { traffic.backlog } else { 0 };
    let name = format!("{arrival:?}-{keys:?}-{listener:?}-{time}-{incident:?}").to_lowercase();
    let program = Program { listener, work, give_up_after, ..Program::default() };
    let scenario = Scenario::new(
        &name,
        traffic,
        [program],
        [&BEGINNING, &steps(incident, burst)[..]].concat(),
    );
    match incident {
        Incident::Distant => scenario.behind(Links::Shared(Duration::from_millis(100))),
        _ => scenario,
    }
}

/// A backlog of instant calls is gone at once, so a burst renews it when the incident begins.
fn steps(incident: Incident, burst: usize) -> Vec<Step> {
    let burst = || Send(burst, Expect::Required);
    match incident {
        Incident::Calm | Incident::Poison => vec![Wait(10)],
        Incident::Distant => vec![Wait(20)],
        Incident::Deploy => vec![Wait(2), Start, burst(), Wait(6), burst(), Stop(Oldest), Wait(6)],
        Incident::Killed => vec![Wait(3), burst(), Kill(Oldest), burst(), Start, Wait(5)],
        Incident::Outage => vec![Wait(2), Tell(FAIL), burst(), Wait(15), Tell(RECOVER), Wait(3)],
    }
}

fn traffic(arrival: Arrival, keys: Keys, call: Duration, per_queue_min: usize) -> Traffic {
    let capacity = 1.0 / (call.as_secs_f64() * serial_share(keys));
    let (backlog, live) = match arrival {
        Arrival::Backlog => ((BACKLOG_SECONDS * capacity).min(4_000.0), 0.0),
        Arrival::Live => (0.0, (capacity / 2.0).min(100.0)),
        Arrival::Quiet => (0.0, (capacity / 2.0).min(1.0)),
    };
    #[expect(clippy::cast_possible_truncation, reason = "it is at most 4,000")]
    let backlog = (backlog as usize).max(per_queue_min * QUEUES as usize);
    Traffic { keys, backlog, ..Traffic::live(QUEUES, 200, live) }
}

/// Returns the share of the messages that have to run one after another.
fn serial_share(keys: Keys) -> f64 {
    match keys {
        Keys::Keyless => 1.0,
        Keys::Hot => Keys::HOT_SHARE,
        Keys::Few => 1.0 / f64::from(QUEUES),
        _ => 1.0 / SHARDS,
    }
}

/// Returns a row that is timed alone: a large backlog of instant calls.
fn rate(keys: Keys, listener: Listener) -> Scenario {
    let traffic = Traffic { keys, backlog: 400_000, ..Traffic::live(QUEUES, 20_000, 0.0) };
    let program = Program { listener, defers_reports: true, ..Program::default() };
    Scenario::new(
        &format!("rate-{keys:?}-{listener:?}").to_lowercase(),
        traffic,
        [program],
        BEGINNING,
    )
}

/// Returns the known rows, and then each time the row that covers the most pairs that are left.
fn covering() -> Vec<Choice> {
    let mut candidates = vec![[0; SIZES.len()]];
    for (factor, size) in SIZES.into_iter().enumerate() {
        let with_values = |mut choice: Choice| {
            (0..size).map(move |value| {
                choice[factor] = value;
                choice
            })
        };
        candidates = candidates.into_iter().flat_map(with_values).collect();
    }
    let mut rows = KNOWN.to_vec();
    let mut covered: HashSet<_> = rows.iter().flat_map(pairs).collect();
    loop {
        let gain = |choice: &Choice| pairs(choice).filter(|pair| !covered.contains(pair)).count();
        // The last of equal candidates wins, so the reversal prefers short calls.
        let best = candidates.iter().rev().max_by_key(|choice| gain(choice));
        let Some(best) = best.filter(|choice| gain(choice) > 0).copied() else { return rows };
        covered.extend(pairs(&best));
        rows.push(best);
    }
}

/// Returns each pair of a row's values, with their factors.
fn pairs(choice: &Choice) -> impl Iterator<Item = [(usize, usize); 2]> + use<> {
    let choice = *choice;
    (0..choice.len())
        .flat_map(move |one| (0..one).map(move |other| [one, other].map(|at| (at, choice[at]))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fewer_than_80_rows_cover_each_pair_of_values() {
        let rows = covering();
        let covered: HashSet<_> = rows.iter().flat_map(pairs).collect();
        let sum: usize = SIZES.iter().sum();
        let squares: usize = SIZES.iter().map(|size| size * size).sum();
        assert_eq!(covered.len(), (sum * sum - squares) / 2);
        assert!(rows.len() < 80, "{}", rows.len());
    }
}
