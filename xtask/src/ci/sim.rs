//! The simulator. CI runs the seeds that have found something and a fixed range of others, so that what
//! fails was broken by the change; and the schedule, which must stay near the best one.

use super::{Depth, Done};
use crate::outcome::Ended;
use crate::sim::{
    Baseline, PLAIN_LOOP_SEEDS, SimFlags, check_downstream, check_plain_loop, run as simulate,
};

/// How many seeds the short form runs: under a minute of a core.
const SEEDS: u64 = 1_000;
/// The same with incidents. The first ones are the fixed scenarios.
const INCIDENT_SEEDS: u64 = 200;

pub(super) fn run(depth: Depth) -> Ended<Done> {
    simulate(&SimFlags { corpus: true, ..SimFlags::default() })?;
    simulate(&SimFlags { schedule: true, ..SimFlags::default() })?;
    let (downstream, factor) = match depth {
        Depth::Short => (simulate(&SimFlags { downstream: true, ..SimFlags::default() }), 1),
        Depth::Deep => (check_downstream(1, "", Baseline::Compare), 2),
        Depth::Full => (check_downstream(3, "", Baseline::Compare), 5),
    };
    for (incidents, seeds) in [(false, SEEDS), (true, INCIDENT_SEEDS)] {
        let (seed, seeds) = (Some(1), Some(seeds * factor));
        simulate(&SimFlags { seed, seeds, incidents, ..SimFlags::default() })?;
    }
    let seeds = if depth >= Depth::Deep { PLAIN_LOOP_SEEDS } else { 200 };
    check_plain_loop(seeds, Baseline::Compare)?;
    // Last, so that a missed target does not hide the other results.
    downstream.map(|()| Done::Passed)
}

/// The part of the long form that a release needs: saturated endpoints with calls of 200 ms.
pub(super) fn saturation(_: Depth) -> Ended<Done> {
    check_downstream(1, "× 200 ms", Baseline::Compare).map(|()| Done::Passed)
}

/// Searches from a random seed.
pub(super) fn search(_: Depth) -> Ended<Done> {
    let plain = simulate(&SimFlags { minutes: Some(15), ..SimFlags::default() });
    let incidents = SimFlags { minutes: Some(10), incidents: true, ..SimFlags::default() };
    plain.and(simulate(&incidents)).map(|()| Done::Passed)
}
