//! The parts of the builder that only the forwarder uses. This is not public API.

use std::sync::Arc;

use keylane::{Ack, DeadLetter, DeadLetterSink, Message};

use super::Service;
use crate::source::Sink;

pub(crate) type Skips = Arc<dyn Fn(&Message) -> bool + Send + Sync>;
pub(crate) type Amend = Box<dyn Fn(&mut DeadLetter) + Send>;

impl<T> Service<T> {
    /// Sets the counter of filtered messages, which the status reports separately from other
    /// skipped messages. Only for the `keylane` command.
    #[doc(hidden)]
    pub fn count_filtered(mut self, count: Arc<std::sync::atomic::AtomicU64>) -> Self {
        self.parts.reports.filtered = count;
        self
    }

    /// Reports each returned text as a problem of the kind `selector`. For the `keylane` command.
    #[doc(hidden)]
    pub fn watch_selectors(
        mut self,
        problems: impl Fn() -> Vec<String> + Send + Sync + 'static,
    ) -> Self {
        self.parts.reports.selectors = Some(Box::new(problems));
        self
    }

    /// Reports each returned text as a notice of the kind `unused_filter`. For the `keylane`
    /// command.
    #[doc(hidden)]
    pub fn watch_unused_filters(
        mut self,
        notices: impl Fn() -> Vec<String> + Send + Sync + 'static,
    ) -> Self {
        self.parts.reports.unused_filters = Some(Box::new(notices));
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

/// Wraps a sink so that `amend` sees each letter first.
pub(crate) fn amended(sink: Sink, amend: Option<Amend>) -> Sink {
    match amend {
        Some(amend) => Sink(Box::new(Amended { sink, amend })),
        None => sink,
    }
}

struct Amended {
    sink: Sink,
    amend: Amend,
}

impl DeadLetterSink for Amended {
    fn send(&mut self, mut letter: DeadLetter, ack: Ack) {
        (self.amend)(&mut letter);
        self.sink.send(letter, ack);
    }

    fn topic(&self) -> Option<&str> {
        self.sink.topic()
    }

    fn close(&mut self) {
        self.sink.close();
    }
}
