//! What a starting service passes to its handlers.

use std::sync::Arc;

use crate::call::{ConsumerSlot, Shared};
use crate::intake::{Decode, Intake};
use crate::keys::Watches;

pub(crate) type Started = Result<keylane::Consumer, keylane::Error>;

/// The parts of a service that its handlers need, and that exist only once the settings are read.
#[derive(Clone)]
pub(crate) struct Wiring {
    pub(crate) watches: Arc<Watches>,
    pub(crate) consumer: ConsumerSlot,
    /// The setting `stack_size`.
    pub(crate) stack_size: Option<usize>,
    #[cfg(feature = "opentelemetry")]
    pub(crate) traces: Option<keylane::Traces>,
}

impl Wiring {
    /// Creates the intake of a handler for this topic.
    pub(crate) fn intake<T, S>(
        &self,
        topic: &str,
        state: Arc<S>,
        decode: Decode<T>,
        parses_json: bool,
    ) -> Intake<T, S> {
        let routing = Arc::clone(&self.watches.of_topic(topic).keys().routing);
        let shared = Arc::new(Shared { state, routing, consumer: self.consumer.clone() });
        #[cfg(feature = "opentelemetry")]
        let is_traced = self.traces.is_some();
        #[cfg(not(feature = "opentelemetry"))]
        let is_traced = false;
        Intake { decode, parses_json, is_traced, shared }
    }
}

/// Starts the consumer with a listener, which is traced if the service is. It is a macro because
/// each kind of listener has its own method `traced`.
macro_rules! start {
    ($builder:ident, $wiring:ident, $listener:expr) => {{
        let listener = $listener;
        match $wiring {
            #[cfg(feature = "opentelemetry")]
            $crate::route::Wiring { traces: Some(traces), .. } => {
                $builder.start(listener.traced(traces.clone()))
            }
            _ => $builder.start(listener),
        }
    }};
}

pub(super) use start;
