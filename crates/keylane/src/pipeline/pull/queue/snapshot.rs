//! Shows a queue's progress to its [`Commits`], and asks what a commit would cover.

use std::cell::LazyCell;
use std::time::Duration;

use keylane_source::Watermark;

use super::{Left, Queue, Reading};
use crate::config::Config;
use crate::pipeline::execute::shards::Shards;
use crate::pipeline::pull::commit::{Ahead, Choice, Commits, Snapshot};
use crate::pipeline::pull::turn::Turn;
use crate::pipeline::shard::Census;
use crate::pipeline::shared::epoch::Phase;

/// How many waiting messages of each key a census lists, if it is used at once.
const CENSUS_DEPTH: usize = 64;

/// The shortest time between two attempts to extend a full span that has not been extended.
const EXTEND_AGAIN: Duration = Duration::from_millis(100);

impl Queue {
    /// `None` while the queue has no watermark.
    pub(super) fn with_snapshot<T>(
        &mut self,
        shards: &Shards,
        read: impl FnOnce(&Commits, &Snapshot<'_>) -> Option<T>,
    ) -> Option<T> {
        let watermark = self.watermark()?;
        let reading = self.reading()?;
        // It locks every shard, and most commits do not need it.
        let fresh = LazyCell::new(|| reading.take_census(shards, CENSUS_DEPTH));
        let snapshot = Snapshot {
            watermark,
            start: reading.start,
            tracker: reading.tracker.as_ref()?,
            epoch: &reading.epoch,
            inherited: &reading.inherited,
            census: &|| fresh.as_ref().or(reading.census.as_ref()),
        };
        read(&self.commits, &snapshot)
    }

    /// The commit for everything that is finished. `None`: none is safe now.
    pub(super) fn choose(&mut self, turn: &Turn<'_>) -> Option<Choice> {
        let room = self.metadata_room(turn);
        self.with_snapshot(turn.shards, |commits, it| commits.choose(it, room, turn.config))
    }

    /// Everything that is known to be finished above the watermark, for this consumer's next epoch.
    pub(super) fn finished_ahead(&self, watermark: Option<Watermark>, config: &Config) -> Ahead {
        let Some(Reading { tracker, inherited, .. }) = self.reading() else {
            return Ahead::default();
        };
        self.commits.finished_ahead(inherited, tracker.as_ref().zip(watermark), config)
    }

    /// Keeps a census for the last commits of the epoch, before the shards drop its messages.
    pub(super) fn keep_census(&mut self, shards: &Shards, config: &Config) {
        let is_used = self.reading().is_some_and(|it| self.commits.lists_keys(&it.epoch, config));
        if let Some(reading) = self.reading_mut().filter(|it| is_used && it.unfinished() > 0) {
            reading.census = reading.take_census(shards, usize::MAX).or(reading.census.take());
        }
    }

    /// Extends a full default span by what the metadata can cover. Returns whether it has room now.
    pub(super) fn extend_span(&mut self, turn: &Turn<'_>) -> bool {
        let span_max = turn.config.span_max;
        let is_full = |reading: &mut Reading| {
            reading.extend_at.is_none_or(|at| at <= turn.now)
                && reading.tracker.as_mut().is_some_and(|tracker| !tracker.has_room(span_max))
        };
        let may_extend = !turn.config.span_is_explicit && turn.source.metadata_max() > 0;
        if !may_extend || !self.reading_mut().is_some_and(is_full) {
            return false;
        }
        let reach = self.choose(turn).map_or(0, |choice| choice.reach());
        let Some(Reading { tracker: Some(tracker), extend_at, inherited, .. }) = self.reading_mut()
        else {
            return false;
        };
        tracker.cover(reach.max(inherited.former_frontier(turn.config).unwrap_or(0)));
        *extend_at = (!tracker.has_room(span_max / 2 + 1)).then(|| turn.now + EXTEND_AGAIN);
        tracker.has_room(span_max)
    }

    /// The finished messages that the stored commit does not cover. Where it counts offsets instead of
    /// messages, holes make it an upper bound.
    pub(super) fn redelivered(&mut self, config: &Config) -> u64 {
        let Left { watermark: Some(watermark), finished_above, .. } = self.progress() else {
            return 0;
        };
        let committed = self.commits.committer().acknowledged().map(|it| it.get());
        let below = |committed: u64| watermark.get().saturating_sub(committed);
        let Some((reading, tracker)) =
            self.reading().and_then(|it| Some((it, it.tracker.as_ref()?)))
        else {
            return finished_above + committed.map_or(0, below);
        };
        let is_current = !self.has_open_commit() && !self.commits.committer().lags(watermark);
        let above = self.commits.uncovered(is_current, tracker, watermark, config);
        let below = below(committed.unwrap_or(reading.start.get()));
        (above.min(finished_above) + below).min(reading.epoch.looked().0)
    }
}

impl Reading {
    /// `None` once the epoch has ended: shards may have dropped unfinished messages.
    fn take_census(&self, shards: &Shards, depth: usize) -> Option<Census> {
        let mut census = Census::default();
        shards.iter().for_each(|cell| cell.shard.lock().census(&self.epoch, depth, &mut census));
        (self.epoch.phase() == Phase::Open).then_some(census)
    }
}
