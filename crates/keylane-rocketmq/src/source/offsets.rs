//! The group's offsets: where a queue starts, and what is committed.
//!
//! | module | job |
//! | --- | --- |
//! | [`lookups`] | reads a committed offset |
//! | [`seeks`], [`probe`] | resolve the target of a seek |
//! | [`start`] | where a group begins a topic that it has never read |
//! | [`commits`] | stores offsets without overwriting a reset |
//! | [`first_commits`] | sends a topic's first commit alone, and verifies it |
//! | [`acknowledged`] | distinguishes a commit that a broker has lost from an operator's reset |
//! | [`resets`] | follows an operator's reset |
//! | [`past_end`] | where to resume when the position is past the end of a queue |

use std::collections::HashMap;
use std::time::Instant;

use keylane_source::{Commit, Position, QueueId, SeekTo};

use acknowledged::Acknowledged;
use first_commits::FirstCommits;
use past_end::Examinations;
use start::Starts;

mod acknowledged;
mod commits;
mod first_commits;
mod lookups;
pub(super) mod past_end;
pub(super) mod probe;
mod resets;
mod seeks;
pub(super) mod start;

/// The state of pending seeks, commits and start positions.
#[derive(Debug, Default)]
pub(super) struct Offsets {
    /// Seeks whose target is not resolved yet.
    seeks: HashMap<QueueId, SeekTo>,
    /// The number of commits in flight for each queue.
    committing: HashMap<QueueId, u32>,
    /// The commits that wait for their queue's deferred check. They count as in flight.
    unverified: Vec<Commit>,
    first_commits: FirstCommits,
    acknowledged: Acknowledged,
    /// The targets of resets that raced with a commit in flight. The commit may have undone the
    /// reset.
    raced_resets: HashMap<QueueId, Position>,
    starts: Starts,
    examinations: Examinations,
}

impl Offsets {
    pub(super) fn next_due(&self) -> Option<Instant> {
        self.starts.next_due()
    }

    pub(super) fn is_committing(&self, queue: QueueId) -> bool {
        self.committing.contains_key(&queue)
    }

    /// Returns the queues with a commit in flight.
    pub(super) fn committing(&self) -> impl Iterator<Item = QueueId> {
        self.committing.keys().copied()
    }

    /// Returns whether a commit or a start position may still change the queue's stored offset.
    pub(super) fn is_storing(&self, queue: QueueId) -> bool {
        self.is_committing(queue) || self.starts.is_in_progress(queue)
    }

    /// Records that a broker may have restarted, and lost offsets that it had acknowledged.
    pub(super) fn handle_connection_loss(&mut self) {
        self.first_commits.mark_unconfirmed();
        self.acknowledged.mark_unconfirmed();
    }

    /// Records a master change, so that the new master's older offsets are not mistaken for an
    /// operator's reset.
    pub(super) fn handle_master_change(&mut self) {
        self.acknowledged.mark_unconfirmed();
    }

    /// Records that a pull got no response, which may have been the only report of a reset.
    pub(super) fn handle_lost_pull(&mut self, queue: QueueId) {
        self.acknowledged.suspect_reset(queue);
    }

    pub(super) fn cancel_seek(&mut self, queue: QueueId) {
        self.seeks.remove(&queue);
    }

    /// Drops the state of a queue that is no longer assigned to this member.
    pub(super) fn forget(&mut self, queue: QueueId) {
        self.cancel_seek(queue);
        self.acknowledged.forget(queue);
    }
}
