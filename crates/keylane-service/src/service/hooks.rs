//! The parts of the builder that only the forwarder uses. This is not public API.

use std::sync::Arc;

use keylane::{DeadLetter, Message};

use super::Service;
use crate::problem::Problem;

impl<T> Service<T> {
    /// Sets the counter of filtered messages, which the status reports separately from other
    /// skipped messages. Only for the `keylane` command.
    #[doc(hidden)]
    pub fn count_filtered(mut self, count: Arc<std::sync::atomic::AtomicU64>) -> Self {
        self.parts.reports.filtered = count;
        self
    }

    /// Adds a detector, which returns what is wrong now. It is called about once a second, and for
    /// each request for the member's health.
    #[doc(hidden)]
    pub fn detect_problems(
        mut self,
        detect: impl Fn() -> Vec<Problem> + Send + Sync + 'static,
    ) -> Self {
        self.parts.reports.problems = Some(Box::new(detect));
        self
    }

    /// Identifies the messages that the handler will skip, and which therefore need no key.
    #[doc(hidden)]
    pub fn skips(mut self, skips: impl Fn(&Message) -> bool + Send + Sync + 'static) -> Self {
        self.parts.skips = Some(Arc::new(skips));
        self
    }

    /// Changes each dead letter just before it is stored. No log line or report shows the change.
    #[doc(hidden)]
    pub fn amend_dead_letters(mut self, amend: impl Fn(&mut DeadLetter) + Send + 'static) -> Self {
        self.parts.amend = Some(Box::new(amend));
        self
    }
}
