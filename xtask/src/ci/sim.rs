//! The simulator's stages. CI runs the regression seeds and a fixed range of other seeds, so any
//! failure is caused by the change under test. It also checks the schedule, and the cheaper targets
//! for batches, backlogs and flow control. The release check adds the comparison with a plain loop.

use super::{Depth, Done};
use crate::outcome::Ended;
use crate::sim::{
    Baseline, PLAIN_LOOP_SEEDS, SimFlags, check_downstream, check_plain_loop, run as simulate,
};

/// The number of seeds in the short form, which take under a minute on one core.
const SEEDS: u64 = 1_000;
/// The number of seeds with incidents in the short form. The first seeds select the fixed
/// scenarios.
const INCIDENT_SEEDS: u64 = 200;
/// The number of histories of up to four steps, which take about 40 s on one core.
const HISTORIES: u64 = 112_320;
/// The number of seeds on which the release check compares the engine with the plain task-per-key
/// loop.
const RELEASE_LOOP_SEEDS: u64 = 200;

pub(super) fn run(depth: Depth) -> Ended<Done> {
    simulate(&SimFlags { corpus: true, ..SimFlags::default() })?;
    // `factor` multiplies the number of fixed seeds. `service_seeds` is the number of seeds for
    // each check against a simulated service; `None` selects only the cheaper checks.
    let (factor, service_seeds) = match depth {
        Depth::Short => (1, None),
        Depth::Deep => (2, Some(1)),
        Depth::Full => (5, Some(3)),
    };
    let fixed =
        [(false, SEEDS), (true, INCIDENT_SEEDS)].into_iter().try_for_each(|(incidents, seeds)| {
            let (seed, seeds) = (Some(1), Some(seeds * factor));
            simulate(&SimFlags { seed, seeds, incidents, ..SimFlags::default() })
        });
    let (seed, seeds) = (Some(0), Some(HISTORIES));
    let histories = simulate(&SimFlags { seed, seeds, histories: true, ..SimFlags::default() });
    let targets = match service_seeds {
        None => {
            let downstream = simulate(&SimFlags { downstream: true, ..SimFlags::default() });
            downstream.and(simulate(&SimFlags { schedule: true, ..SimFlags::default() }))
        }
        Some(seeds) => {
            check_targets(check_downstream(seeds, "", Baseline::Compare), PLAIN_LOOP_SEEDS)
        }
    };
    fixed.and(histories).and(targets).map(|()| Done::Passed)
}

/// Runs the cheaper performance checks of the long form.
pub(super) fn flow(_: Depth) -> Ended<Done> {
    let downstream = simulate(&SimFlags { downstream: true, ..SimFlags::default() });
    check_targets(downstream, RELEASE_LOOP_SEEDS).map(|()| Done::Passed)
}

/// Runs the other performance checks whatever the result of `downstream`, so that one missed target
/// does not hide another.
fn check_targets(downstream: Ended, loop_seeds: u64) -> Ended {
    let schedule = simulate(&SimFlags { schedule: true, ..SimFlags::default() });
    let plain_loop = check_plain_loop(loop_seeds, Baseline::Compare);
    downstream.and(schedule).and(plain_loop)
}

/// Runs the slow performance checks that a release needs: saturated endpoints with 200 ms calls.
pub(super) fn saturation(_: Depth) -> Ended<Done> {
    check_downstream(1, "× 200 ms", Baseline::Compare).map(|()| Done::Passed)
}

/// Searches for violations, starting from a random seed.
pub(super) fn search(_: Depth) -> Ended<Done> {
    let plain = simulate(&SimFlags { minutes: Some(15), ..SimFlags::default() });
    let incidents = SimFlags { minutes: Some(10), incidents: true, ..SimFlags::default() };
    plain.and(simulate(&incidents)).map(|()| Done::Passed)
}
