//! Transactional commits: where to split one that is too large, and which outputs it writes.

use std::time::Instant;

use keylane_source::{Commit, Offset, Output, Position};

use super::Snapshot;
use super::format::ahead::Ahead;
use crate::config::Config;
use crate::pipeline::pull::tracker::Tracker;
use crate::pipeline::shared::epoch::Epoch;
use crate::pipeline::shared::outputs::Buffer;
use crate::sync::MutexGuard;

/// Returns the position at which a commit must end for its outputs to fit into `bytes_max`, or
/// `None` if all outputs fit.
pub(super) fn split_point(
    bytes_max: usize,
    stored: &Ahead,
    snapshot: &Snapshot<'_>,
    config: &Config,
) -> Option<Position> {
    // Never split below the epoch's start. Outputs that were taken over from the previous epoch lie
    // below the start, mixed with messages whose outputs are already stored.
    let beyond = snapshot.epoch.outputs.buffer()?.first_beyond(bytes_max)?;
    let split = snapshot.start.max(beyond.into());
    // A list of keys that was written under a previous `order_by` function can be replaced only as
    // a whole. So do not split the commit below the end of that list.
    let former = stored.keys.as_ref().filter(|it| config.former_order(it.routing).is_some());
    let frontier = former.and_then(|keys| Position::new(keys.frontier));
    Some(split).max(frontier.filter(|frontier| *frontier <= snapshot.tracker.position()))
}

/// Marks the outputs of the messages that `commit` covers as in flight, and returns them.
pub(super) fn take_outputs(commit: &Commit, epoch: &Epoch, config: &Config) -> Vec<Output> {
    let Some(mut all) = transactional(epoch) else { return Vec::new() };
    let mut ahead = covered_by(commit, config);
    all.commit(|at: Offset, key| at.get() < commit.watermark.get() || ahead.covers(at, key))
}

/// Returns whether every output in flight belongs to a finished message that the next owner skips.
pub(super) fn covers_its_outputs(
    commit: &Commit,
    epoch: &Epoch,
    tracker: &Tracker,
    config: &Config,
) -> bool {
    let mut ahead = covered_by(commit, config);
    let has_salt = ahead.keys.as_ref().is_none_or(|keys| keys.salt == epoch.salt);
    let Some(all) = transactional(epoch) else { return true };
    all.all_committing(|at, key| {
        let is_finished = !tracker.is_unfinished(at.get());
        is_finished && has_salt && (at.get() < commit.watermark.get() || ahead.covers(at, key))
    })
}

/// Records the offset at which the next commit's metadata is truncated, because the outputs from
/// there on must wait.
pub(super) fn note_truncation(at: Option<u64>, epoch: &Epoch, now: Instant) {
    if let Some(mut all) = transactional(epoch) {
        all.note_truncation(at, now);
    }
}

fn transactional(epoch: &Epoch) -> Option<MutexGuard<'_, Buffer>> {
    epoch.outputs.is_transactional().then(|| epoch.outputs.buffer())?
}

/// Decodes which of this consumer's messages a commit covers, as the next owner would. Decoding is
/// needed because the metadata may have been truncated. Keys from a former `order_by` are ignored,
/// because they cover only messages that an earlier owner finished.
fn covered_by(commit: &Commit, config: &Config) -> Ahead {
    let mut ahead = Ahead::decode(&commit.metadata, commit.watermark).unwrap_or_default();
    ahead.keys.take_if(|keys| config.former_order(keys.routing).is_some());
    ahead
}
