//! Limits the span: the number of messages that a queue admits past its first unfinished one.
//!
//! The limit bounds what a restart redelivers. Finished messages that commit metadata lists are not
//! redelivered. So a full span is *extended*: it stops counting the messages
//! that the metadata covers.

use std::time::{Duration, Instant};

use crate::pipeline::pull::tracker::Tracker;

/// The delay before the span is extended again, if the last extension freed less than half of it.
/// The delay is needed because each attempt has to build commit metadata.
const EXTEND_AGAIN: Duration = Duration::from_millis(100);

/// The limit of one epoch's span.
#[derive(Debug)]
pub(crate) struct Span {
    max: u64,
    extend_at: Option<Instant>,
}

impl Span {
    pub(super) fn new(max: u64) -> Self {
        Self { max, extend_at: None }
    }

    pub(crate) fn max(&self) -> u64 {
        self.max
    }

    /// Returns whether the span is full and may be exceeded by a canary: one message whose call
    /// shows whether the downstream service works.
    pub(crate) fn takes_canary(&self, tracker: &mut Tracker) -> bool {
        !tracker.has_room(self.max())
    }

    /// Returns whether the span is full and an attempt to extend it is due.
    pub(crate) fn needs_extension(&self, tracker: &mut Tracker, now: Instant) -> bool {
        let is_due = self.extend_at.is_none_or(|at| at <= now);
        is_due && !tracker.has_room(self.max())
    }

    /// Stops counting the messages below the `reach` offset, because commit metadata can cover
    /// them. Returns whether the span now has room.
    pub(crate) fn extend(&mut self, tracker: &mut Tracker, reach: u64, now: Instant) -> bool {
        tracker.cover(reach);
        self.extend_at = (!tracker.has_room(self.max() / 2 + 1)).then(|| now + EXTEND_AGAIN);
        tracker.has_room(self.max())
    }
}
