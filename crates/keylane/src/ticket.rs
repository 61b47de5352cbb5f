//! Finishing a message later, from any thread.

use std::fmt;
use std::time::Instant;

use crate::outcome::{BoxError, Handled, Outcome};
use crate::pipeline::{CancelReason, CancelSignal};

/// Says what becomes of a deferred message, once.
///
/// Made by [`Context::defer`](crate::Context::defer). As long as it is open it counts as a running
/// call: no other call for the same key begins, a revoke and a stop wait for it (within their
/// bounds). Dropped without an answer, it counts as a failed attempt, so that nothing is ever held
/// back by a ticket that nobody has.
///
/// A ticket answered after its queue was revoked changes nothing; it is counted
/// ([`Metrics::stale_completions`](crate::Metrics::stale_completions)).
pub struct Ticket {
    signal: CancelSignal,
    deadline: Option<Instant>,
    settle: Option<Settle>,
}

type Settle = Box<dyn FnOnce(&CancelSignal, Handled) + Send + Sync>;

impl Ticket {
    pub(crate) fn new(
        signal: CancelSignal,
        deadline: Option<Instant>,
        settle: impl FnOnce(&CancelSignal, Handled) + Send + Sync + 'static,
    ) -> Self {
        Self { signal, deadline, settle: Some(Box::new(settle)) }
    }

    /// Returns whether the consumer is stopping, or the message's queue was revoked or lost. Failing or
    /// dropping the ticket then uses up no attempt.
    pub fn is_cancelled(&self) -> bool {
        self.cancel_reason().is_some()
    }

    /// Returns why the call [is cancelled](Self::is_cancelled), if it is.
    pub fn cancel_reason(&self) -> Option<CancelReason> {
        self.signal.reason_by(self.deadline)
    }

    /// The message is finished.
    pub fn done(self) {
        self.settle(Ok(Outcome::Done));
    }

    /// The attempt failed.
    pub fn fail(self, error: impl Into<BoxError>) {
        self.settle(Err(error.into()));
    }

    /// Whatever a listener could have returned. [`Outcome::Deferred`] a second time is a failed
    /// attempt.
    pub fn settle(mut self, handled: Handled) {
        if let Some(settle) = self.settle.take() {
            settle(&self.signal, handled);
        }
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        if let Some(settle) = self.settle.take() {
            settle(&self.signal, Err("the ticket was dropped without an answer".into()));
        }
    }
}

impl fmt::Debug for Ticket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Ticket")
    }
}
