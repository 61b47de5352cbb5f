//! Builds snapshots of a queue's progress for its [`Commits`], and computes what a commit would
//! cover.
//!
//! A *census* is a scan of the shards for the keys that have unfinished messages.

use std::cell::LazyCell;

use keylane_source::Watermark;

use super::{EpochProgress, Queue, Reading, State};
use crate::config::Config;
use crate::pipeline::execute::shards::Shards;
use crate::pipeline::pull::commit::{Ahead, Choice, Commits, MetadataRoom, Redelivered, Snapshot};
use crate::pipeline::pull::context::StepContext;
use crate::pipeline::shard::Census;

/// The number of waiting messages per key that a scan for unfinished keys records. This applies if
/// the scan's result is used immediately.
const CENSUS_DEPTH: usize = 64;

impl Queue {
    /// Chooses a commit for all finished messages, or returns `None` if no commit is safe now.
    pub(super) fn choose(&mut self, cx: &StepContext<'_>) -> Option<Choice> {
        let room = self.metadata_room(cx);
        self.state.reading_mut()?.with_snapshot(cx.shards, cx.is_stopping, |snapshot| {
            self.commits.choose(snapshot, room, cx.config)
        })
    }

    /// Extends the span by no longer counting the messages that commit metadata can cover. This
    /// applies only if the span limit is reached and the user has not set `span_max`. Returns
    /// whether the span now has room.
    pub(super) fn extend_span(&mut self, cx: &StepContext<'_>) -> bool {
        let Some(Reading { tracker: Some(tracker), account, .. }) = self.reading_mut() else {
            return false;
        };
        if cx.source.info().metadata_max == 0 || !account.span.needs_extension(tracker, cx.now) {
            return false;
        }
        let reach = self.choose(cx).map_or(0, |choice| choice.reach());
        let Some(Reading { tracker: Some(tracker), account, inherited, .. }) = self.reading_mut()
        else {
            return false;
        };
        let reach = reach.max(inherited.former_frontier(cx.config).unwrap_or(0));
        account.span.extend(tracker, reach, cx.now)
    }

    /// Returns whether messages should leave the shards' channels before the queue's final commit.
    /// A scan cannot see the keys of messages in a channel, so the commit metadata would cover
    /// less. This affects two kinds of metadata. Metadata by tenant cannot list offsets above its
    /// frontier. Metadata from a previous `order_by` function is replaced only as a whole.
    pub(in crate::pipeline) fn needs_whole_census(&self, config: &Config) -> bool {
        self.reading().is_some()
            && (config.tenant_version(self.id).is_some() || self.commits.has_former_keys(config))
    }

    /// Counts the finished messages that the stored commit does not cover.
    pub(super) fn redelivered(&mut self, shards: &Shards, config: &Config) -> Redelivered {
        let count = |snapshot: &Snapshot<'_>| Some(self.commits.redelivered(snapshot, config));
        let reading = self.state.reading_mut();
        let counted = reading.and_then(|reading| reading.with_snapshot(shards, true, count));
        counted.unwrap_or_else(|| {
            // The epoch has already been dropped, so estimate from its final progress.
            let EpochProgress { watermark, finished_above, .. } = self.progress();
            let committed = self.commits.committer().acknowledged().map_or(u64::MAX, |it| it.get());
            let messages = watermark.map(|it| finished_above + it.get().saturating_sub(committed));
            Redelivered::at_most(messages.unwrap_or(0))
        })
    }
}

impl State {
    /// Returns all messages known to be finished above the watermark, for this consumer's next
    /// epoch.
    pub(super) fn finished_ahead(
        &self,
        commits: &Commits,
        watermark: Option<Watermark>,
        config: &Config,
    ) -> Ahead {
        let Some(Reading { tracker, inherited, .. }) = self.reading() else {
            return Ahead::default();
        };
        commits.finished_ahead(inherited, tracker.as_ref().zip(watermark), config)
    }

    /// Records the unfinished keys for the epoch's last commits, before the shards drop its
    /// messages.
    pub(super) fn keep_census(&mut self, commits: &Commits, shards: &Shards, config: &Config) {
        let is_used = commits.lists_keys(config);
        if let Some(reading) = self.reading_mut().filter(|it| is_used && it.unfinished() > 0) {
            reading.census = reading.take_census(shards, usize::MAX).or(reading.census.take());
        }
    }
}

impl Reading {
    /// Calls `read` with a snapshot of the epoch's progress. Returns `None` if the queue has no
    /// watermark.
    pub(super) fn with_snapshot<T>(
        &mut self,
        shards: &Shards,
        is_stopping: bool,
        read: impl FnOnce(&Snapshot<'_>) -> Option<T>,
    ) -> Option<T> {
        let watermark = self.watermark()?;
        // Scan for the unfinished keys only on demand: the scan locks every shard, and most commits
        // do not need it.
        let fresh = LazyCell::new(|| self.take_census(shards, CENSUS_DEPTH));
        let snapshot = Snapshot {
            watermark,
            start: self.start,
            is_ending: is_stopping || !self.epoch.is_open(),
            tracker: self.tracker.as_ref()?,
            epoch: &self.epoch,
            inherited: &self.inherited,
            census: &|| fresh.as_ref().or(self.census.as_ref()),
        };
        read(&snapshot)
    }

    /// Returns whether commit metadata already covers the finished messages. In that case levelling
    /// (finishing the gaps below those messages) would prevent no redelivery.
    pub(super) fn is_covered(
        &mut self,
        commits: &Commits,
        room: MetadataRoom,
        cx: &StepContext<'_>,
    ) -> bool {
        let is_covered = |snapshot: &Snapshot<'_>| {
            let choice = commits.choose(snapshot, room, cx.config)?;
            // The metadata must reach the ceiling, because running calls may still finish any
            // message below it.
            let covers_calls = snapshot.epoch.ceiling().is_some_and(|it| it <= choice.reach());
            let left_out = || choice.redelivered(snapshot, cx.config).messages;
            Some(
                choice.is_inherited
                    || choice.truncated_at.is_none()
                    || (covers_calls && left_out() == 0),
            )
        };
        room.whole > 0 && self.with_snapshot(cx.shards, true, is_covered).unwrap_or(false)
    }

    /// Scans the shards for unfinished keys. Returns `None` once the epoch has ended, because
    /// shards may have dropped unfinished messages.
    fn take_census(&self, shards: &Shards, depth: usize) -> Option<Census> {
        let mut census = Census::default();
        shards.iter().for_each(|cell| cell.shard.lock().census(&self.epoch, depth, &mut census));
        self.epoch.phase().keeps_unfinished().then_some(census)
    }
}
