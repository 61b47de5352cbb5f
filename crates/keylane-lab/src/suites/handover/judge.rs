//! The bounds that Keylane must meet. The other clients only have to complete their cases.

use std::time::Duration;

use crate::protocol::Protocol;

use super::Run;
use super::case::{Case, Event, Traffic};
use super::script::Measured;
use crate::judge::Symptom::{Overlap, Reordered, Repeat};
use crate::members::{Client, SHARDS};

/// With commit metadata, a stop or join may take the duration of one call plus this margin.
const HANDOVER: Duration = Duration::from_secs(2);
/// With commit metadata, a kill may cause only the calls of this last period to be repeated. Calls
/// that the kill interrupts are never reported, so they count neither as finished nor as repeated.
pub(super) const KILL_REPEATS: Duration = Duration::from_secs(2);
/// How long a join may pause healthy keys if there is no commit metadata. The old owner must then
/// finish all messages below its highest started offset first (levelling).
pub(super) const LEVELLING_PAUSE: Duration = Duration::from_secs(10);
/// How long one queue's backlog may delay the live messages of others.
const BESIDE_BACKLOG: Duration = Duration::from_secs(1);
/// How long a queue that moves in a rolling deploy may wait for its first call.
const MOVED_QUEUE: Duration = Duration::from_secs(15);
/// The maximum number of redeliveries when tenant sizes follow a Zipf distribution. It is about a
/// tenth of the messages that finish before the membership change.
const TENANT_REPEATS: usize = 1_000;

/// Returns the bounds that a run has missed. `all` must include the run's control.
pub(super) fn misses(run: &Run, all: &[Run]) -> Vec<String> {
    let (case, measured) = match &run.measured {
        Err(failure) => return vec![failure.to_string()],
        Ok(_) if !run.case.client.is_keylane() => return Vec::new(),
        Ok(measured) => (&run.case, measured),
    };
    let control = all.iter().find(|other| Some(other.case) == case.control());
    let control = control.and_then(|control| control.measured.as_ref().ok());
    let mut misses = Vec::new();
    for (what, count, bound) in [
        ("overlaps", measured.faults[Overlap], Some(0)),
        ("calls out of order", measured.faults[Reordered], Some(0)),
        ("repeats", measured.faults[Repeat], repeats_max(case, measured, control)),
    ] {
        if let Some(bound) = bound.filter(|bound| count > *bound) {
            misses.push(format!("{count} {what}, but the bound is {bound}"));
        }
    }
    let pause = pause_max(case);
    // The first queue can occupy all threads for one call. The levelling bound already allows for
    // that.
    let further = if has_metadata(case) { case.call } else { Duration::ZERO };
    let last_queue = pause.map(|pause| pause + notice(case) + further);
    for (what, time, bound) in [
        ("took", measured.took, pause.map(|pause| pause + notice(case))),
        ("the last queue took", measured.all_queues, last_queue),
        ("live messages waited", measured.wait, pause),
    ] {
        if let Some((time, bound)) = time.zip(bound).filter(|(time, bound)| time > bound) {
            misses.push(format!("{what} {time:.2?}, but the bound is {bound:?}"));
        }
    }
    misses
}

/// Returns whether commits list all finished offsets. With Zipf-sized tenants, the finished offsets
/// are too scattered to fit Kafka's metadata.
fn has_metadata(case: &Case) -> bool {
    matches!(case.client, Client::State | Client::Kafka) && case.traffic != Traffic::Tenants
}

fn repeats_max(case: &Case, measured: &Measured, control: Option<&Measured>) -> Option<usize> {
    match (case.event, case.traffic) {
        (Event::Kill, _) => measured.recent.filter(|_| has_metadata(case)),
        _ if has_metadata(case) => Some(0),
        (_, Traffic::Tenants) => Some(TENANT_REPEATS),
        _ if case.client == Client::Control => None,
        (Event::Deploy | Event::Steady, _) | (_, Traffic::Sparse | Traffic::Flaky) => Some(0),
        (Event::Stop, Traffic::Even) if case.call <= Duration::from_millis(200) => Some(0),
        // Each process hashes keys with its own seed, so two runs differ. Allow 20 % more than the
        // control case, plus one round of calls.
        (Event::Stop, _) => control.map(|it| it.faults[Repeat] + it.faults[Repeat] / 5 + SHARDS),
        (Event::Join, _) => None,
    }
}

fn pause_max(case: &Case) -> Option<Duration> {
    match case.event {
        Event::Stop | Event::Join if has_metadata(case) => Some(case.call + HANDOVER),
        // Every join waits for the running calls.
        Event::Join => Some(LEVELLING_PAUSE.max(case.call + HANDOVER)),
        Event::Deploy => Some(MOVED_QUEUE),
        Event::Steady => Some(BESIDE_BACKLOG),
        Event::Stop | Event::Kill => None,
    }
}

/// Returns the part of a join's duration that every Kafka client spends waiting for heartbeats, at
/// the default heartbeat interval.
fn notice(case: &Case) -> Duration {
    Duration::from_secs(match case.protocol {
        _ if (case.event, case.client) != (Event::Join, Client::Kafka) => 0,
        None | Some(Protocol::Eager) => 3,
        // One heartbeat brings the revocation, and another one the assignment.
        Some(Protocol::Cooperative) => 2 * 3,
        Some(Protocol::Kip848) => 2 * 5,
    })
}

#[cfg(test)]
pub(super) mod tests {
    use super::super::case::named;
    use super::*;
    use crate::judge::Findings;

    pub(in super::super) fn run(name: &str, repeats: usize, millis: u64) -> Run {
        let faults = Findings::of(&[(Repeat, repeats)]);
        let took = Some(Duration::from_millis(millis));
        let measured = Measured { faults, took, recent: Some(640), ..Measured::default() };
        Run { case: named(name), measured: Ok(measured) }
    }

    #[test]
    fn each_bound_is_exact() {
        let controls =
            [run("stop-zipf-200ms-control", 1_000, 0), run("stop-even-200ms-control", 9, 0)];
        for (name, repeats, millis, bounds) in [
            ("stop-zipf-200ms-state", 0, 2_200, 2),
            ("join-failing-2s-state", 0, 4_000, 2),
            ("join-even-20ms-kafka", 0, 5_020, 2),
            ("stop-eventenants-200ms-kafka", 0, 2_200, 2),
            ("join-tenants-200ms-kafka", 1_000, 13_000, 2),
            ("kill-zipf-200ms-state", 640, 0, 1),
            ("stop-even-200ms-level", 0, 20_000, 1),
            ("stop-flaky-50ms-level", 0, 20_000, 1),
            ("stop-zipf-200ms-level", 1_264, 20_000, 1),
            ("join-zipf-2s-level", 5_000, 10_000, 1),
            ("deploy-even-1s-kafka-cooperative", 0, 15_000, 2),
            ("stop-even-200ms-java", 5_000, 60_000, 0),
        ] {
            assert_eq!(misses(&run(name, repeats, millis), &controls), [""; 0], "{name}");
            assert_eq!(
                misses(&run(name, repeats + 1, millis + 1), &controls).len(),
                bounds,
                "{name}"
            );
        }
    }

    #[test]
    fn the_last_moved_queue_has_a_bound_of_its_own() {
        for (name, bound) in [("join-even-2s-state", 6_000), ("join-even-2s-level", 10_000)] {
            let count = |millis| {
                let all_queues = Some(Duration::from_millis(millis));
                let measured = Ok(Measured { all_queues, ..Measured::default() });
                misses(&Run { case: named(name), measured }, &[]).len()
            };
            assert_eq!((count(bound), count(bound + 1)), (0, 1), "{name}");
        }
    }

    #[test]
    fn order_and_exclusion_hold_where_repeats_are_allowed() {
        let faults = Findings::of(&[(Repeat, 9_000), (Overlap, 1), (Reordered, 2)]);
        let measured = Ok(Measured { faults, ..Measured::default() });
        let expected =
            ["1 overlaps, but the bound is 0", "2 calls out of order, but the bound is 0"];
        assert_eq!(misses(&Run { case: named("kill-zipf-2s-level"), measured }, &[]), expected);
    }
}
