//! Commits offsets, alone or in a transaction with outputs.

use std::collections::VecDeque;
use std::time::Instant;

use super::cluster::STAMP_LEN;
use crate::config::Options;
use crate::native::Tag;
use crate::transactions::UNSOUND;

mod commit_pace;
mod commits;
mod outputs;
mod overdue;

use commit_pace::CommitPace;
pub(super) use commits::{Pending, abandon_commits};
pub(super) use outputs::{Outgoing, look_up_outcome};

/// The commits that are not in a request, and the state that decides when they are sent.
pub(crate) struct Committer {
    /// Commits that are not sent yet, oldest first.
    commits: Vec<Pending>,
    commit_pace: CommitPace,
    /// Commits that were refused during a rebalance. They are retried at `commit_retry_at`.
    refused: Vec<Pending>,
    commit_retry_at: Option<Instant>,
    /// The state of transactional commits. `None` unless outputs are stored exactly once.
    outgoing: Option<Outgoing>,
    /// The broker's limit for commit metadata, in characters. It is lowered if the broker rejects a
    /// commit as too long.
    metadata_max: usize,
    /// The value of `last_tag` (the latest request id) at each recent tick, oldest first. Comparing
    /// a request's id with these values gives the request's age.
    tags_at_ticks: VecDeque<Tag>,
}

impl Committer {
    pub(super) fn new(options: &Options, outgoing: Option<Outgoing>) -> Self {
        Self {
            commits: Vec::new(),
            commit_pace: CommitPace::new(options.commit_pause),
            refused: Vec::new(),
            commit_retry_at: None,
            outgoing,
            metadata_max: options.metadata_max,
            tags_at_ticks: VecDeque::new(),
        }
    }

    /// Returns the time at which the next timer expires.
    pub(super) fn due(&self) -> Option<Instant> {
        self.commit_retry_at.into_iter().chain(self.commit_pace.due()).min()
    }

    /// Returns how much commit metadata the engine may use.
    pub(super) fn metadata_max(&self) -> usize {
        self.metadata_max.saturating_sub(STAMP_LEN)
    }

    pub(super) fn has_refused(&self) -> bool {
        !self.refused.is_empty()
    }

    /// Holds back commits until the request `tag` has its response.
    pub(super) fn on_request(&mut self, tag: Tag) {
        self.commit_pace.on_request(tag);
    }

    pub(super) fn on_response(&mut self, tag: Tag, now: Instant) {
        self.commit_pace.on_response(tag, now);
    }

    pub(super) fn on_client_replaced(&mut self) {
        self.commit_pace.on_client_replaced();
    }

    pub(super) fn has_outputs(&self) -> bool {
        self.outgoing.is_some()
    }

    /// Returns why the broker refuses the transactional producer, if it does.
    pub(super) fn refusal(&self) -> Option<String> {
        self.outgoing.as_ref()?.refusal()
    }

    /// Describes a broker that was upgraded to a release whose transactions can lose outputs.
    pub(super) fn describe_unsound_broker(&self) -> Option<String> {
        self.outgoing.as_ref()?.has_unsound_broker().then(|| UNSOUND.to_owned())
    }

    pub(super) fn close_outputs(&self) {
        self.outgoing.iter().for_each(Outgoing::close);
    }
}
