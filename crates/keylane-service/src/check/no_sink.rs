//! A dead-letter sink that stores nothing, for a service that is only checked.

use keylane::{Ack, DeadLetter, DeadLetterSink};

pub(super) struct NoSink;

impl DeadLetterSink for NoSink {
    /// Drops the acknowledgement, which reports the dead letter as failed.
    fn send(&mut self, _: DeadLetter, _: Ack) {}
}
