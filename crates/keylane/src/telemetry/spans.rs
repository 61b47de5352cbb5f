//! Whether a listener's calls get spans. Without the feature `opentelemetry`, they never do.

#[cfg(feature = "opentelemetry")]
use std::sync::Arc;

#[cfg(feature = "opentelemetry")]
use super::Traces;
use crate::listener::Factory;

#[derive(Default)]
pub(crate) struct Spans {
    #[cfg(feature = "opentelemetry")]
    traces: Option<Traces>,
}

impl Spans {
    /// Applies the spans to a listener that runs on threads.
    pub(crate) fn around_calls(self, factory: Factory) -> Factory {
        #[cfg(feature = "opentelemetry")]
        if let Some(traces) = self.traces {
            let make = factory.make;
            let make = Arc::new(move |shard| Ok(make(shard)?.with_spans(traces.clone())));
            return Factory { make, ..factory };
        }
        factory
    }

    #[cfg(feature = "opentelemetry")]
    pub(crate) fn into_traces(self) -> Option<Traces> {
        self.traces
    }
}

#[cfg(feature = "opentelemetry")]
impl From<Traces> for Spans {
    fn from(traces: Traces) -> Self {
        Self { traces: Some(traces) }
    }
}
