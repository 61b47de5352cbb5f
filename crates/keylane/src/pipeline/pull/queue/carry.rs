//! Decides what a queue carries from one epoch to the next, besides its commit.
//!
//! | the epoch ends by | how long messages have been failing | uncommitted work |
//! | --- | --- | --- |
//! | a revocation | is kept | is committed first |
//! | a pause or an eviction | is kept | is committed first |
//! | a loss, or an expired lock | is kept | is redelivered |
//! | an expired lease | is kept | is [`Suspended`] |
//! | a seek or a reset | is forgotten | depends on the new position |
//!
//! Attempts are counted for each epoch.

use std::sync::Arc;

use keylane_source::SeekTo;

use super::Reading;
use super::control::Restart;
use super::drain::Drain;
use crate::config::Config;
use crate::pipeline::pull::context::StepContext;
use crate::pipeline::shared::epoch::{Epoch, Phase};
use crate::pipeline::shared::history::FailureHistory;

/// The state of a queue that survives its epochs and assignments.
#[derive(Debug, Default)]
pub(super) struct Carried {
    history: Arc<FailureHistory>,
    /// Whether `give_up_after` is set, which needs the age of messages.
    has_time_limit: bool,
}

impl Carried {
    pub(super) fn open_epoch(&mut self, epoch: &mut Epoch, from: SeekTo, config: &Config) {
        self.has_time_limit = config.failure_policies().any(|it| it.give_up_after.is_some());
        if let SeekTo::Position(start) = from {
            self.history.forget_below(start);
        }
        epoch.history = Arc::clone(&self.history);
    }

    /// Saves how long the epoch's messages have been failing. Must be called after the epoch stops
    /// starting calls, and before the shards drop its messages.
    pub(super) fn end_epoch(&self, reading: &Reading, cx: &StepContext<'_>) {
        let Some(tracker) = &reading.tracker else { return };
        if tracker.unfinished() > 0 {
            if self.has_time_limit {
                self.history.record_end(tracker.position(), cx.now);
            }
            for cell in cx.shards.iter() {
                cell.shard.lock().save_failures(&reading.epoch, cx.now);
            }
        }
    }

    /// Discards the failure history after a seek or a reset, because offsets may now refer to other
    /// messages, or be replayed on purpose.
    pub(super) fn forget(&mut self) {
        self.history = Arc::default();
    }
}

/// An epoch whose lease has expired. It starts no call and sends no commit.
///
/// If the broker proves that no other member has owned the queue, the epoch ends as it would for a
/// pause, and nothing is repeated. Otherwise its progress is discarded: another owner may have
/// repeated a key's early messages without committing, and skipping the later ones would leave that
/// key at an old update.
#[derive(Debug)]
pub(super) struct Suspended {
    reading: Reading,
    drain: Drain,
}

impl Suspended {
    /// Suspends an epoch. If the epoch has no progress to keep or was already ending, fences the
    /// epoch instead and returns `None`.
    pub(super) fn new(reading: Reading, drain: Drain) -> Option<Box<Self>> {
        debug_assert!(!reading.epoch.is_open(), "a suspended epoch starts no call");
        let is_ending = reading.restart.is_some() || reading.failure.is_some();
        if is_ending || reading.tracker.is_none() {
            reading.epoch.move_to(Phase::Fenced);
            return None;
        }
        Some(Box::new(Self { reading, drain }))
    }

    /// Returns the suspended epoch, whose commit in flight may still get a response.
    pub(super) fn epoch(&self) -> &Epoch {
        &self.reading.epoch
    }

    /// Returns the suspended epoch. The epoch will wait for its calls, commit, and then restart at
    /// its watermark.
    pub(super) fn resume(self, cx: &StepContext<'_>) -> Reading {
        let Self { mut reading, drain } = self;
        reading.epoch.move_to(Phase::Closing);
        reading.restart = Some(Restart::after(drain, cx.now));
        reading
    }
}
