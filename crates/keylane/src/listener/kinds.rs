//! The two types of listener that run on the shards' threads.

use std::fmt;
use std::time::Duration;

use super::orderly::{AutoCommitRollback, SUSPEND_DEFAULT};
use super::{Factory, IntoListener, OrderlyListener, PerOrderly};
use crate::error::Error;
use crate::telemetry::Spans;
#[cfg(feature = "opentelemetry")]
use crate::telemetry::Traces;

/// A listener that blocks its thread for each message or batch.
pub struct Blocking {
    factory: Factory,
    spans: Spans,
}

impl Blocking {
    pub(super) fn new(factory: Factory) -> Self {
        Self { factory, spans: Spans::default() }
    }

    /// Gives each message a span, or each batch a span with a link for each message.
    #[cfg(feature = "opentelemetry")]
    #[must_use]
    pub fn traced(self, traces: Traces) -> Self {
        Self { spans: traces.into(), ..self }
    }
}

impl IntoListener for Blocking {
    fn into_factory(self) -> Result<Factory, Error> {
        Ok(self.spans.around_calls(self.factory))
    }
}

impl fmt::Debug for Blocking {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Blocking")
    }
}

type Made = Result<Box<dyn OrderlyListener>, String>;

/// A listener that returns the statuses of RocketMQ's `MessageListenerOrderly`.
pub struct Orderly {
    make: Box<dyn Fn(usize) -> Made + Send + Sync>,
    is_shared: bool,
    suspend: Duration,
    rollback_acknowledges: bool,
    spans: Spans,
}

impl Orderly {
    pub(super) fn new(make: impl Fn(usize) -> Made + Send + Sync + 'static) -> Self {
        Self {
            make: Box::new(make),
            is_shared: false,
            suspend: SUSPEND_DEFAULT,
            rollback_acknowledges: false,
            spans: Spans::default(),
        }
    }

    pub(super) fn shared(self) -> Self {
        Self { is_shared: true, ..self }
    }

    /// Sets how long a suspended key waits, unless the call sets another time. RocketMQ calls it
    /// `suspendCurrentQueueTimeMillis`. Default: 1 s; 10 ms to 30 s.
    #[must_use]
    pub fn suspend_current_queue_time(mut self, suspend: Duration) -> Self {
        self.suspend = suspend;
        self
    }

    /// Treats [`Rollback`](crate::OrderlyStatus::Rollback) as `Success` while auto-commit is on, as
    /// RocketMQ's Java client does. Default: `false`, so the messages are redelivered until the
    /// listener accepts them. Either way, the first such call logs a warning.
    #[must_use]
    pub fn rollback_acknowledges(mut self, acknowledges: bool) -> Self {
        self.rollback_acknowledges = acknowledges;
        self
    }

    /// Gives each call a span, with a link for each message.
    #[cfg(feature = "opentelemetry")]
    #[must_use]
    pub fn traced(self, traces: Traces) -> Self {
        Self { spans: traces.into(), ..self }
    }
}

impl IntoListener for Orderly {
    fn into_factory(self) -> Result<Factory, Error> {
        let Self { make, is_shared, suspend, rollback_acknowledges, spans } = self;
        let rollback = AutoCommitRollback::new(rollback_acknowledges);
        let factory = Factory::orderly(move |shard| {
            Ok(Box::new(PerOrderly::new(make(shard)?, suspend, &rollback)))
        });
        Ok(spans.around_calls(Factory { is_shared, ..factory }))
    }
}

impl fmt::Debug for Orderly {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Orderly")
    }
}
