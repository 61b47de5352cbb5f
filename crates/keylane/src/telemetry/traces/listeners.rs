//! Runs the calls of each kind of listener in spans.

use std::pin::Pin;

use keylane_source::{Message, QueueId};
use opentelemetry::trace::FutureExt;

use super::Traces;
use crate::listener::{
    AsyncBatch, AsyncContext, Batch, BatchListener, Context, Listener, OrderlyContext,
    OrderlyListener, OrderlyStatus,
};
use crate::outcome::{BatchHandled, Handled};

type Boxed<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// Wraps a listener instance. `L` is a trait object, so that wrapping a listener does not
/// instantiate generic types endlessly.
pub(crate) struct Traced<L: ?Sized> {
    listener: Box<L>,
    traces: Traces,
}

impl<L: ?Sized> Traced<L> {
    pub(crate) fn new(listener: Box<L>, traces: Traces) -> Self {
        Self { listener, traces }
    }
}

impl Listener for Traced<dyn Listener> {
    fn on_message(&mut self, message: &Message, context: &mut Context<'_>) -> Handled {
        let handling = self.traces.message(message, context.attempt());
        let handled = handling.run(|| self.listener.on_message(message, context));
        handling.end_message(handled)
    }

    fn on_revoked(&mut self, queue: QueueId) {
        self.listener.on_revoked(queue);
    }

    fn on_stop(&mut self) {
        self.listener.on_stop();
    }
}

impl BatchListener for Traced<dyn BatchListener> {
    fn on_batch(&mut self, batch: &Batch<'_>) -> BatchHandled {
        let handling = self.traces.batch(batch);
        let handled = handling.run(|| self.listener.on_batch(batch));
        handling.end_batch(handled)
    }

    fn on_revoked(&mut self, queue: QueueId) {
        self.listener.on_revoked(queue);
    }

    fn on_stop(&mut self) {
        self.listener.on_stop();
    }
}

impl OrderlyListener for Traced<dyn OrderlyListener> {
    fn consume(&mut self, messages: &[Message], context: &mut OrderlyContext) -> OrderlyStatus {
        let handling = self.traces.batch(messages);
        let status = handling.run(|| self.listener.consume(messages, context));
        handling.end_orderly(status)
    }

    fn on_revoked(&mut self, queue: QueueId) {
        self.listener.on_revoked(queue);
    }

    fn on_stop(&mut self) {
        self.listener.on_stop();
    }
}

impl Traces {
    pub(crate) fn around_messages<Fut: Future<Output = Handled> + Send + 'static>(
        self,
        handle: impl Fn(Message, AsyncContext) -> Fut,
    ) -> impl Fn(Message, AsyncContext) -> Boxed<Handled> {
        move |message, context| {
            let handling = self.message(&message, context.attempt());
            let future = handling.run(|| handle(message, context));
            Box::pin(async move {
                let handled = future.with_context(handling.span.clone()).await;
                handling.end_message(handled)
            })
        }
    }

    pub(crate) fn around_batches<Fut: Future<Output = BatchHandled> + Send + 'static>(
        self,
        handle: impl Fn(AsyncBatch) -> Fut,
    ) -> impl Fn(AsyncBatch) -> Boxed<BatchHandled> {
        move |batch| {
            let handling = self.batch(&batch);
            let future = handling.run(|| handle(batch));
            Box::pin(async move {
                let handled = future.with_context(handling.span.clone()).await;
                handling.end_batch(handled)
            })
        }
    }
}
