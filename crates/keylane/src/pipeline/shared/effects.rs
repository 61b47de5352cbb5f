//! The work that a step of a shard leaves to its caller, to be done outside of the shard's mutex.

use keylane_source::{DeadLetter, QueueId};

use crate::observer::Event;

/// The number of a dead letter, unique inside its shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct LetterId(pub(crate) u64);

/// See the module's description.
#[derive(Debug, Default)]
pub(crate) struct Effects {
    pub(crate) events: Vec<Event>,
    /// Messages of a queue's earlier epoch, finished too late to count.
    pub(crate) stale: Vec<(QueueId, u64)>,
    /// To be handed to the sink.
    pub(crate) letters: Vec<(LetterId, DeadLetter)>,
    /// The consumer has to stop, for this reason.
    pub(crate) stop: Option<String>,
    /// Queues (by slot) whose budget or watermark the source thread should look at.
    pub(crate) progressed: Vec<usize>,
    /// The number of messages that left the budget.
    pub(crate) finished: u64,
}
