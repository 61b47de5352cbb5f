//! A source wrapper that passes each event to a callback before the engine receives it.

use std::time::Duration;

use keylane::source::wrapper::Wrapper;
use keylane::source::{FetchLimits, Source, SourceError, SourceEvent};

pub(crate) struct Observed<F> {
    source: Box<dyn Source>,
    /// The callback, which runs on the source thread.
    observe: F,
}

impl<F: FnMut(&SourceEvent) + Send> Observed<F> {
    pub(crate) fn new(source: Box<dyn Source>, observe: F) -> Self {
        Self { source, observe }
    }
}

impl<F: FnMut(&SourceEvent) + Send> Wrapper for Observed<F> {
    type Inner = dyn Source;

    fn inner(&self) -> &Self::Inner {
        &*self.source
    }

    fn inner_mut(&mut self) -> &mut Self::Inner {
        &mut *self.source
    }

    fn wrap_poll(
        &mut self,
        limits: FetchLimits,
        wait: Duration,
        events: &mut Vec<SourceEvent>,
    ) -> Result<(), SourceError> {
        let before = events.len();
        let polled = self.source.poll(limits, wait, events);
        events[before..].iter().for_each(&mut self.observe);
        polled
    }
}
