//! Counts the finished messages that a restart would redeliver.

use std::ops::Range;

use super::ahead::Ahead;
use super::{Left, Queue};
use crate::config::Config;

impl Queue {
    /// The finished messages that the stored commit does not cover. Where it counts offsets instead of
    /// messages, holes make it an upper bound.
    pub(super) fn redelivered(&mut self, config: &Config) -> u64 {
        let Left { watermark: Some(watermark), finished_above, .. } = self.progress() else {
            return 0;
        };
        let committed = self.committer.acknowledged().map(|it| it.get());
        let below = |committed: u64| watermark.get().saturating_sub(committed);
        let Some((reading, tracker)) =
            self.reading().and_then(|it| Some((it, it.tracker.as_ref()?)))
        else {
            return finished_above + committed.map_or(0, below);
        };
        let stored = self.stored(config);
        let is_own = stored.keys.as_ref().map(|keys| keys.routing) == config.routing();
        let is_current = is_own && !self.has_open_commit() && !self.committer.lags(watermark);
        let from = covered_by_key(&stored, is_current).max(watermark.get());
        let runs = tracker.finished_runs(from, usize::MAX, 0);
        let above: u64 = runs.iter().map(|run| unlisted(run, &stored)).sum();
        let below = below(committed.unwrap_or(reading.start.get()));
        (above.min(finished_above) + below).min(reading.epoch.looked().0)
    }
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
