//! Decides when a queue's outputs are sent to a source without transactions, and holds a commit
//! back until they are stored. A state machine without a clock or I/O.
//!
//! Invariants:
//!
//! - *A queue has at most one batch in flight*, even across epochs and assignments, and the unsent
//!   outputs of a batch lead the next one. So no output overtakes an earlier one of its key.
//! - *A commit is sent only after all outputs that existed when it was chosen are stored.* Those
//!   include the outputs of every message that it covers.
//!
//! Outputs do not wait for a commit, so a stuck key holds back no other key's outputs.

use std::time::{Duration, Instant};

use keylane_source::{SourceError, Unsent};

use super::Next;
use crate::pipeline::shard::retry::{INTERNAL_RETRY_POLICY, Random};

/// The longest delay before a batch is sent again. It is short, because the outputs for working
/// destinations wait too, and so does a handover.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(1);

/// The batch in flight of one queue, and the commit that waits for it.
#[derive(Debug, Default)]
pub(crate) struct Sending {
    /// When the batch in flight was sent.
    sent_at: Option<Instant>,
    failure: Option<Failure>,
    /// Whether the broker may still store outputs of a batch that has failed since the last success.
    is_in_doubt: bool,
    deferred: Option<DeferredCommit>,
    /// When the next batch or the deferred commit is due.
    due_at: Option<Instant>,
}

/// A series of failed batches.
#[derive(Debug)]
struct Failure {
    error: SourceError,
    count: u32,
    since: Instant,
    retry_at: Instant,
}

/// A commit that waits for outputs.
#[derive(Debug)]
pub(crate) struct DeferredCommit {
    pub(crate) next: Next,
    /// The newest result with outputs when the commit was chosen.
    pub(crate) result: u64,
}

impl Sending {
    pub(crate) fn may_send(&self, now: Instant) -> bool {
        self.sent_at.is_none() && self.failure.as_ref().is_none_or(|last| last.retry_at <= now)
    }

    pub(crate) fn record_sent(&mut self, now: Instant) {
        self.sent_at = Some(now);
    }

    /// Handles the result of the batch in flight. `unsent` is `None` if all its outputs are stored.
    pub(crate) fn handle_result(
        &mut self,
        unsent: Option<&Unsent>,
        now: Instant,
        random: &mut Random,
    ) {
        let sent_at = self.sent_at.take().unwrap_or(now);
        let earlier = self.failure.take();
        self.is_in_doubt = unsent.is_some_and(|unsent| unsent.is_in_doubt || self.is_in_doubt);
        let Some(unsent) = unsent else {
            self.due_at = self.deferred.is_some().then_some(now);
            return;
        };
        let count = earlier.as_ref().map_or(0, |failure| failure.count).saturating_add(1);
        let since = earlier.map_or(sent_at, |failure| failure.since);
        let retry_at = now + INTERNAL_RETRY_POLICY.delay(count, random).min(RETRY_DELAY_MAX);
        self.failure = Some(Failure { error: unsent.error.clone(), count, since, retry_at });
        self.due_at = Some(retry_at);
    }

    pub(crate) fn is_in_flight(&self) -> bool {
        self.sent_at.is_some()
    }

    /// Returns whether outputs may still reach the broker, after those of the queue's next owner.
    pub(crate) fn may_overlap(&self) -> bool {
        self.is_in_flight() || self.is_in_doubt
    }

    pub(crate) fn defer(&mut self, commit: DeferredCommit) {
        self.deferred = Some(commit);
    }

    pub(crate) fn has_deferred(&self) -> bool {
        self.deferred.is_some()
    }

    pub(crate) fn take_deferred(&mut self) -> Option<DeferredCommit> {
        self.deferred.take()
    }

    /// Forgets the commit and the failures of the previous epoch.
    pub(super) fn open_epoch(&mut self) {
        self.deferred = None;
        self.failure = None;
    }

    /// Returns the state for a new assignment, which waits for the batch in flight.
    pub(super) fn reassigned(self) -> Self {
        Self { sent_at: self.sent_at, is_in_doubt: self.is_in_doubt, ..Self::default() }
    }

    pub(crate) fn next_due(&self) -> Option<Instant> {
        self.due_at
    }

    /// Returns whether the next batch or the deferred commit is due, and clears that timer.
    pub(crate) fn take_due(&mut self, now: Instant) -> bool {
        self.due_at.take_if(|at| *at <= now).is_some()
    }

    /// Returns since when no batch has succeeded although one was sent, and the last error.
    pub(crate) fn delay(&self) -> Option<(Instant, Option<&SourceError>)> {
        match &self.failure {
            Some(failure) => Some((failure.since, Some(&failure.error))),
            None => Some((self.sent_at?, None)),
        }
    }
}
