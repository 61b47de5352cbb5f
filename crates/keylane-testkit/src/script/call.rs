//! What an engine asked of the source, as it is remembered.

use std::time::Duration;

use keylane_source::{Commit, QueueId, SeekTo};

/// One call of the engine, in the history of a [`Script`](crate::script::Script).
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Call {
    /// Consecutive calls of `poll`.
    Poll {
        /// The number of calls.
        times: u64,
    },
    /// `seek`.
    Seek {
        /// The queue.
        queue: QueueId,
        /// Where to.
        to: SeekTo,
    },
    /// `pause`.
    Pause(QueueId),
    /// `resume`.
    Resume(QueueId),
    /// `commit`.
    Commit(Commit),
    /// `look_up_committed`.
    LookUp(QueueId),
    /// `settle_start`.
    SettleStart {
        /// The queue.
        queue: QueueId,
        /// The start position for a topic that the group has never read.
        start: SeekTo,
    },
    /// `release`.
    Release(QueueId),
    /// `QueueLocks::acquire`.
    AcquireLocks(Vec<QueueId>),
    /// `QueueLocks::release`.
    ReleaseLocks(Vec<QueueId>),
    /// `close`.
    Close {
        /// Its timeout.
        timeout: Duration,
    },
    /// The source was dropped.
    Dropped,
    /// [`Script::restart`](crate::script::Script::restart): calls from here on are the new
    /// source's.
    Restarted,
}
