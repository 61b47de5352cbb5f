//! Notifications from the broker to a member, and the rules for their order and expiry.

use keylane_source::{Commit, LockReply, LockTag, OutputBatch, QueueId, SeekTo};

/// A notification from the broker to a member.
pub(in crate::sim) enum News {
    Assigned {
        queue: QueueId,
        generation: u64,
    },
    Revoking {
        queue: QueueId,
        generation: u64,
    },
    Lost {
        queue: QueueId,
        generation: u64,
    },
    Reset {
        queue: QueueId,
    },
    LookedUp {
        queue: QueueId,
    },
    /// The response to `settle_start`, for a queue in which the group has never committed.
    Settled {
        queue: QueueId,
        start: SeekTo,
    },
    Lock {
        queue: QueueId,
        tag: Option<LockTag>,
        reply: LockReply,
    },
    Answer {
        commit: Commit,
        stored: bool,
    },
    /// Outputs, which the broker stores just before the member gets their result.
    Batch(OutputBatch),
    Trouble {
        queue: QueueId,
        is_fatal: bool,
    },
}

impl News {
    pub(super) fn queue(&self) -> QueueId {
        match self {
            Self::Assigned { queue, .. }
            | Self::Revoking { queue, .. }
            | Self::Lost { queue, .. }
            | Self::Reset { queue }
            | Self::LookedUp { queue }
            | Self::Settled { queue, .. }
            | Self::Lock { queue, .. }
            | Self::Trouble { queue, .. } => *queue,
            Self::Answer { commit, .. } => commit.queue,
            Self::Batch(batch) => batch.queue,
        }
    }

    /// Returns whether this notification carries the group's committed offset.
    pub(super) fn is_look_up(&self) -> bool {
        matches!(self, Self::Assigned { .. } | Self::LookedUp { .. } | Self::Settled { .. })
    }

    /// Returns whether this notification ends the assignment `other`, by a revocation or a loss.
    pub(super) fn ends(&self, other: &Self) -> bool {
        match (self, other) {
            (
                Self::Lost { generation, .. } | Self::Revoking { generation, .. },
                Self::Assigned { queue, generation: assigned },
            ) => self.queue() == *queue && generation == assigned,
            _ => false,
        }
    }

    /// Returns whether this notification must be discarded when assignment `generation` ends.
    pub(super) fn ends_with(&self, generation: u64) -> bool {
        match self {
            Self::Assigned { generation: of, .. }
            | Self::Revoking { generation: of, .. }
            | Self::Lost { generation: of, .. } => *of <= generation,
            Self::Answer { .. } | Self::Batch(_) => false,
            _ => true,
        }
    }
}
