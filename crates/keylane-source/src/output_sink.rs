//! Stores a listener's outputs at least once, without transactions.

use std::sync::Arc;
use std::time::Instant;

use crate::{Output, OutputCheck, QueueId, SourceError};

/// Stores outputs before their messages are committed. See
/// [`Source::output_sink`](crate::Source::output_sink).
///
/// The engine decides when to send, retry and commit, so that its simulator covers that logic. It
/// has at most one batch in flight for each queue, and commits no message whose outputs are not
/// stored. No method may block.
pub trait OutputSink {
    /// The size of the largest output that can be stored, in bytes of key, payload and headers. If
    /// a message produces a larger output, that attempt of the message fails.
    fn output_max(&self) -> usize;

    /// Returns a check for outputs. If it rejects an output, the attempt of the message that
    /// produced the output fails. Default: no check.
    ///
    /// If a batch fails and the check now rejects one of its outputs, the engine redelivers the
    /// queue's uncommitted messages, so that only the message with that output fails.
    fn output_check(&mut self) -> Option<Arc<dyn OutputCheck>> {
        None
    }

    /// Starts to store a batch. Every batch must get one
    /// [`SourceEvent::OutputsSent`](crate::SourceEvent::OutputsSent), however late, even if its
    /// queue is no longer assigned.
    ///
    /// Outputs with the same topic and key must be stored in order. After one of them has failed,
    /// the later ones must be reported as unsent too.
    fn send(&mut self, batch: OutputBatch);
}

/// The outputs of one queue's messages.
#[derive(Debug)]
#[non_exhaustive]
pub struct OutputBatch {
    /// The queue of the messages that have produced the outputs.
    pub queue: QueueId,
    /// The outputs, in the order in which they were produced.
    pub outputs: Vec<Output>,
    /// When the queue's lock or lease expires. No request may start from then on, because it could
    /// be stored after the outputs of the queue's next owner.
    pub deadline: Option<Instant>,
}

impl OutputBatch {
    /// Creates a batch.
    pub fn new(queue: QueueId, outputs: Vec<Output>, deadline: Option<Instant>) -> Self {
        Self { queue, outputs, deadline }
    }
}

/// The outputs of a batch that are not known to be stored. The engine sends them again, ahead of
/// newer ones.
#[derive(Debug)]
#[non_exhaustive]
pub struct Unsent {
    /// Each output with its index in the batch, in any order.
    pub outputs: Vec<(usize, Output)>,
    /// Why they are not stored.
    pub error: SourceError,
    /// Whether the broker may still store some of them, because a request has got no response. The
    /// engine then lets the queue's lock expire instead of releasing it.
    pub is_in_doubt: bool,
}

impl Unsent {
    /// Creates a result that is not in doubt.
    pub fn new(outputs: Vec<(usize, Output)>, error: SourceError) -> Self {
        Self { outputs, error, is_in_doubt: false }
    }

    /// Creates the result of a batch of which nothing was sent.
    pub fn all(batch: OutputBatch, error: SourceError) -> Self {
        Self::new(batch.outputs.into_iter().enumerate().collect(), error)
    }
}
