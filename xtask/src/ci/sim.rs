//! The simulator. CI runs the seeds that have found something and a fixed range of others, so that what
//! fails was broken by the change; and the schedule, which must stay near the best one.

use std::panic::resume_unwind;
use std::thread;

use super::{Depth, Done};
use crate::outcome::Ended;
use crate::sim::{SimFlags, finish, program, run as simulate};

/// How many seeds the short form runs: under a minute of a core.
const SEEDS: u64 = 1_000;
/// The same with incidents. The first ones are the fixed scenarios.
const INCIDENT_SEEDS: u64 = 200;

pub(super) fn run(depth: Depth) -> Ended<Done> {
    simulate(&SimFlags { corpus: true, ..SimFlags::default() })?;
    simulate(&SimFlags { schedule: true, ..SimFlags::default() })?;
    let (downstream, factor) = match depth {
        Depth::Short => (simulate(&SimFlags { downstream: true, ..SimFlags::default() }), 1),
        Depth::Deep => (check_downstream_on_two_cores(1), 2),
        Depth::Full => (check_downstream_on_two_cores(3), 5),
    };
    for (incidents, seeds) in [(false, SEEDS), (true, INCIDENT_SEEDS)] {
        let (seed, seeds) = (Some(1), Some(seeds * factor));
        simulate(&SimFlags { seed, seeds, incidents, ..SimFlags::default() })?;
    }
    let (seeds, losses) = if depth >= Depth::Deep { (1_000, 27) } else { (200, 4) };
    let (seed, seeds, losses) = (Some(1), Some(seeds), Some(losses));
    // These seeds lose to the loop today. Lower the numbers when that changes; never raise them.
    simulate(&SimFlags { plain_loop: true, seed, seeds, losses, ..SimFlags::default() })?;
    // Last, so that a missed target does not hide the other results.
    downstream.map(|()| Done::Passed)
}

/// The slow checks take most of the stage's time. They run in processes rather than threads, because
/// the engine has some process-wide state.
fn check_downstream_on_two_cores(seeds: u64) -> Ended {
    let check = |half: &str| {
        let mut command = program("downstream");
        command.args([half, &seeds.to_string()]);
        finish(command, "flow control missed a target")
    };
    thread::scope(|scope| {
        let odd = scope.spawn(|| check("--odd"));
        check("--even").and(odd.join().unwrap_or_else(|panic| resume_unwind(panic)))
    })
}

/// Searches from a random seed.
pub(super) fn search(_: Depth) -> Ended<Done> {
    let plain = simulate(&SimFlags { minutes: Some(15), ..SimFlags::default() });
    let incidents = SimFlags { minutes: Some(10), incidents: true, ..SimFlags::default() };
    plain.and(simulate(&incidents)).map(|()| Done::Passed)
}
