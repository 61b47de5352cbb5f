//! Counts the finished messages that a restart would redeliver.

use std::ops::Range;

use super::format::ahead::Ahead;
use crate::pipeline::pull::tracker::Tracker;

/// The finished offsets from the watermark on that the stored list does not cover.
pub(super) fn uncovered(
    stored: &Ahead,
    is_current: bool,
    tracker: &Tracker,
    watermark: u64,
) -> u64 {
    let from = covered_by_key(stored, is_current).max(watermark);
    let runs = tracker.finished_runs(from, usize::MAX, 0);
    runs.iter().map(|run| unlisted(run, stored)).sum()
}

/// The offset below which a statement by key covers every finished message. A listed key or tenant has
/// none behind its offset only if the statement is current and names that key's first unfinished one.
fn covered_by_key(stored: &Ahead, is_current: bool) -> u64 {
    let Some(keys) = &stored.keys else { return 0 };
    let is_exact = is_current && keys.tenants.is_none();
    let first_inexact = keys.listed().into_iter().find(|key| !(is_exact && key.is_exact));
    first_inexact.map_or(keys.frontier, |key| key.offset)
}

/// The number of offsets in `run` that no stored run has.
fn unlisted(run: &Range<u64>, stored: &Ahead) -> u64 {
    let overlapping = stored.runs_from(run.start).take_while(|listed| listed.start < run.end);
    run.end - run.start - overlapping.map(|it| it.end.min(run.end) - it.start).sum::<u64>()
}
