//! The lifecycle state of a queue, and the queries that depend on nothing else.

use keylane_source::{SourceError, Watermark};

use super::starting::Starting;
use super::{Closing, Reading};

/// The lifecycle state of a queue.
///
/// The compiler does not find every place that a new variant affects. Also check:
///
/// - in `queue.rs`: which events leave the state (`handle`), how it handles a reset and an error,
///   and what it waits for (`has_timers`, `tick`);
/// - in `lock.rs`: how it handles a lost lock (`lock_lost` restarts the queue unless it is
///   `Closing`);
/// - in `inspect.rs`: its health problems, and its description in the stop report;
/// - in `shared/`, if the consumer's handle triggers the state: a request for the next step.
#[derive(Debug)]
pub(crate) enum State {
    /// Not assigned to this consumer.
    Gone,
    /// Assigned, but waiting for a lock, a lease or the committed offset before it can be consumed.
    Starting(Starting),
    /// The queue is being consumed.
    Reading(Reading),
    /// Revoked, and waiting for its running calls and its final commit before it is released.
    Closing(Closing),
    /// Stopped by a fatal error. Its committed offset no longer changes.
    Failed(SourceError),
}

impl State {
    /// Returns whether the queue is assigned and has not failed, and so gets a share of the budget.
    pub(crate) fn is_assigned(&self) -> bool {
        !matches!(self, Self::Gone | Self::Failed(_))
    }

    /// Returns whether the queue is unassigned. A failed queue is neither gone nor `is_assigned`.
    pub(crate) fn is_gone(&self) -> bool {
        matches!(self, Self::Gone)
    }

    /// Returns whether the current epoch's messages still count against the budget.
    pub(super) fn has_budget(&self) -> bool {
        let Self::Reading(reading) = self else { return false };
        reading.restart.as_ref().is_none_or(|restart| restart.drain().is_none())
    }

    /// Returns the state of the current epoch, whether it is running or closing.
    pub(super) fn reading(&self) -> Option<&Reading> {
        match self {
            Self::Reading(reading) => Some(reading),
            Self::Closing(closing) => closing.reading.as_ref(),
            Self::Gone | Self::Starting(_) | Self::Failed(_) => None,
        }
    }

    pub(crate) fn reading_mut(&mut self) -> Option<&mut Reading> {
        match self {
            Self::Reading(reading) => Some(reading),
            Self::Closing(closing) => closing.reading.as_mut(),
            Self::Gone | Self::Starting(_) | Self::Failed(_) => None,
        }
    }

    /// Returns the offset below which every message is finished, or `None` if it is not known yet.
    pub(crate) fn watermark(&mut self) -> Option<Watermark> {
        self.reading_mut()?.watermark()
    }
}
