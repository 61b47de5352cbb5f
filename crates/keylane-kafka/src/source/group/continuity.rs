//! Tracks whether another member may have owned this client's partitions in the meantime. A state
//! machine without clock or I/O.
//!
//! A classic group moves partitions only with a new generation, and a cooperative leader assigns no
//! partition that another member still claims. So it is enough to check that this client has
//! received the assignment of every generation, always under the same member id. No other member
//! can then have owned its partitions. With KIP-848, a partition moves only after its owner has
//! released it or has been removed, and a removed member must join again.
//!
//! librdkafka's own report of a lost assignment is not enough: a static member that is removed while it
//! joins gets a new id, and keeps its partitions.

#[derive(Debug)]
struct Generation {
    number: i32,
    member: String,
}

#[derive(Debug, Default)]
pub(super) struct Continuity {
    /// The generation in the response to the current classic join. `None` if no such response was
    /// recognized in librdkafka's log.
    joined: Option<Generation>,
    /// The last generation whose assignment has arrived.
    synced: Option<Generation>,
    is_rejoining: bool,
    has_gap: bool,
}

impl Continuity {
    pub(super) fn on_rejoin(&mut self) {
        (self.joined, self.is_rejoining) = (None, true);
    }

    pub(super) fn on_joined(&mut self, number: i32, member: &str) {
        self.joined = Some(Generation { number, member: member.to_owned() });
    }

    pub(super) fn on_synced(&mut self) {
        let previous = std::mem::replace(&mut self.synced, self.joined.take());
        let follows = previous.zip(self.synced.as_ref()).is_some_and(|(old, new)| {
            old.member == new.member && matches!(new.number.checked_sub(old.number), Some(0 | 1))
        });
        self.has_gap |= !follows;
    }

    /// Records that the coordinator has accepted a KIP-848 heartbeat.
    pub(super) fn on_accepted(&mut self) {
        self.has_gap |= std::mem::take(&mut self.is_rejoining);
    }

    /// Returns and clears a flag. The flag is set when the membership is confirmed again after a
    /// gap, during which another member may have owned the partitions.
    pub(super) fn take_gap(&mut self) -> bool {
        std::mem::take(&mut self.has_gap)
    }
}
