//! The side effects of a shard's step, which the caller applies after releasing the shard's mutex.

use std::task::Waker;

use keylane_source::{DeadLetter, QueueId};

use crate::observer::Event;

/// The id of a dead letter, unique within its shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct LetterId(pub(crate) u64);

/// The events, dead letters and notifications that a shard's step has produced.
#[derive(Debug, Default)]
pub(crate) struct Effects {
    pub(crate) events: Vec<Event>,
    /// For each queue, the number of messages that finished after their epoch had ended.
    pub(crate) stale: Vec<(QueueId, u64)>,
    /// Dead letters to send to the sink.
    pub(crate) letters: Vec<(LetterId, DeadLetter)>,
    /// The async tasks whose calls were interrupted.
    pub(crate) interrupted_tasks: Vec<Waker>,
    /// The reason to stop the consumer, if the step requires a stop.
    pub(crate) stop: Option<String>,
    /// The slots of the queues whose budget or watermark the source thread should update.
    pub(crate) progressed: Vec<usize>,
    /// The number of messages that have finished, and so release their budget.
    pub(crate) finished: u64,
    /// Whether those messages may have left outputs that the source thread should flush.
    pub(crate) has_outputs: bool,
}
