//! The simulator. CI runs the seeds that have found something and a fixed range of others, so that what
//! fails was broken by the change; and the schedule, which must stay near the best one.

use super::{Depth, Done};
use crate::outcome::Ended;
use crate::sim::{SimFlags, run as simulate};

/// How many seeds the short form runs: under a minute of a core.
const SEEDS: u64 = 1_000;
/// The same with incidents. The first ones are the fixed scenarios.
const INCIDENT_SEEDS: u64 = 200;

pub(super) fn run(depth: Depth) -> Ended<Done> {
    simulate(&SimFlags { corpus: true, ..SimFlags::default() })?;
    simulate(&SimFlags { schedule: true, ..SimFlags::default() })?;
    let (seeds, factor) = match depth {
        Depth::Short => (None, 1),
        Depth::Deep => (Some(1), 2),
        Depth::Full => (Some(3), 5),
    };
    simulate(&SimFlags { downstream: true, seeds, ..SimFlags::default() })?;
    for (incidents, seeds) in [(false, SEEDS), (true, INCIDENT_SEEDS)] {
        let (seed, seeds) = (Some(1), Some(seeds * factor));
        simulate(&SimFlags { seed, seeds, incidents, ..SimFlags::default() })?;
    }
    let (seeds, losses) = if depth >= Depth::Deep { (1_000, 17) } else { (200, 2) };
    let (seed, seeds, losses) = (Some(1), Some(seeds), Some(losses));
    // These seeds lose to the loop today. Lower the numbers when that changes; never raise them.
    simulate(&SimFlags { plain_loop: true, seed, seeds, losses, ..SimFlags::default() })?;
    Ok(Done::Passed)
}

/// Searches from a random seed.
pub(super) fn search(_: Depth) -> Ended<Done> {
    let plain = simulate(&SimFlags { minutes: Some(15), ..SimFlags::default() });
    let incidents = SimFlags { minutes: Some(10), incidents: true, ..SimFlags::default() };
    plain.and(simulate(&incidents)).map(|()| Done::Passed)
}
