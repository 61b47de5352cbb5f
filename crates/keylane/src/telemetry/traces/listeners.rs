//! The method `traced` of each kind of listener.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;

use keylane_source::{Message, QueueId};
use opentelemetry::trace::FutureExt;

use super::Traces;
use crate::listener::listen::{
    Batches, Each, Fallible, Orderly, PerShard, PerShardBatches, PerShardOrderly, Stateful,
    batches, each, orderly, per_shard, per_shard_batches, per_shard_orderly, try_per_shard,
    try_per_shard_batches, try_per_shard_orderly,
};
use crate::listener::{
    AsyncBatch, AsyncContext, AsyncListener, Batch, BatchListener, Context, EachBatch, EachMessage,
    Listener, OrderlyContext, OrderlyListener, OrderlyStatus,
};
use crate::outcome::{BatchHandled, BoxError, Handled};

type Boxed<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// Wraps a listener instance, and runs each of its calls in a span.
pub struct Traced<L> {
    listener: L,
    traces: Traces,
}

impl<L> fmt::Debug for Traced<L> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Traced")
    }
}

impl<L: Listener> Listener for Traced<L> {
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

impl<L: BatchListener> BatchListener for Traced<L> {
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

impl<L: OrderlyListener> OrderlyListener for Traced<L> {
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

impl Stateful {
    /// Gives each message a span.
    #[must_use]
    pub fn traced(self, traces: Traces) -> Self {
        let Self { create, drops_on_revoke } = self;
        let create = Box::new(move |shard| {
            let mut local = create(shard)?;
            let (mut handle, traces) = (local.handle, traces.clone());
            local.handle = Box::new(move |message, context| {
                let handling = traces.message(message, context.attempt());
                let handled = handling.run(|| handle(message, context));
                handling.end_message(handled)
            });
            Ok(local)
        });
        Self { create, drops_on_revoke }
    }
}

impl<F> Each<F>
where
    F: Fn(&Message, &mut Context<'_>) -> Handled + Send + Sync + 'static,
{
    /// Gives each message a span.
    pub fn traced(
        self,
        traces: Traces,
    ) -> Each<impl Fn(&Message, &mut Context<'_>) -> Handled + Send + Sync + 'static> {
        let handle = self.0;
        each(move |message: &Message, context: &mut Context<'_>| {
            let handling = traces.message(message, context.attempt());
            let handled = handling.run(|| handle(message, context));
            handling.end_message(handled)
        })
    }
}

impl<F> Batches<F>
where
    F: Fn(&Batch<'_>) -> BatchHandled + Send + Sync + 'static,
{
    /// Gives each batch a span, with a link for each message.
    pub fn traced(
        self,
        traces: Traces,
    ) -> Batches<impl Fn(&Batch<'_>) -> BatchHandled + Send + Sync + 'static> {
        let handle = self.0;
        batches(move |batch: &Batch<'_>| {
            let handling = traces.batch(batch);
            let handled = handling.run(|| handle(batch));
            handling.end_batch(handled)
        })
    }
}

impl<F> Orderly<F>
where
    F: Fn(&[Message], &mut OrderlyContext) -> OrderlyStatus + Send + Sync + 'static,
{
    /// Gives each call a span, with a link for each message.
    pub fn traced(
        self,
        traces: Traces,
    ) -> Orderly<impl Fn(&[Message], &mut OrderlyContext) -> OrderlyStatus + Send + Sync + 'static>
    {
        let consume = Arc::clone(&self.consume);
        let listener = orderly(move |messages: &[Message], context: &mut OrderlyContext| {
            let handling = traces.batch(messages);
            let status = handling.run(|| consume(messages, context));
            handling.end_orderly(status)
        });
        listener
            .suspend_current_queue_time(self.suspend)
            .rollback_acknowledges(self.rollback_acknowledges)
    }
}

impl<L, F> PerShard<L, F>
where
    L: Listener,
    F: Fn(usize) -> L + Send + Sync + 'static,
{
    /// Gives each message a span.
    pub fn traced(
        self,
        traces: Traces,
    ) -> PerShard<Traced<L>, impl Fn(usize) -> Traced<L> + Send + Sync + 'static> {
        let make = self.0;
        per_shard(move |shard| Traced { listener: make(shard), traces: traces.clone() })
    }
}

impl<L, F> PerShardBatches<L, F>
where
    L: BatchListener,
    F: Fn(usize) -> L + Send + Sync + 'static,
{
    /// Gives each batch a span, with a link for each message.
    pub fn traced(
        self,
        traces: Traces,
    ) -> PerShardBatches<Traced<L>, impl Fn(usize) -> Traced<L> + Send + Sync + 'static> {
        let make = self.0;
        per_shard_batches(move |shard| Traced { listener: make(shard), traces: traces.clone() })
    }
}

impl<L, F> PerShardOrderly<L, F>
where
    L: OrderlyListener,
    F: Fn(usize) -> L + Send + Sync + 'static,
{
    /// Gives each call a span, with a link for each message.
    pub fn traced(
        self,
        traces: Traces,
    ) -> PerShardOrderly<Traced<L>, impl Fn(usize) -> Traced<L> + Send + Sync + 'static> {
        let make = self.make;
        per_shard_orderly(move |shard| Traced { listener: make(shard), traces: traces.clone() })
            .rollback_acknowledges(self.rollback_acknowledges)
    }
}

/// The result of a factory that can fail.
type Made<L> = Result<Traced<L>, BoxError>;

impl<F> Fallible<F> {
    fn traced<L>(self, traces: Traces) -> impl Fn(usize) -> Made<L> + Send + Sync + 'static
    where
        F: Fn(usize) -> Result<L, BoxError> + Send + Sync + 'static,
    {
        move |shard| Ok(Traced { listener: (self.0)(shard)?, traces: traces.clone() })
    }
}

impl<L, F> PerShard<L, Fallible<F>>
where
    L: Listener,
    F: Fn(usize) -> Result<L, BoxError> + Send + Sync + 'static,
{
    /// Gives each message a span.
    pub fn traced(
        self,
        traces: Traces,
    ) -> PerShard<Traced<L>, Fallible<impl Fn(usize) -> Made<L> + Send + Sync + 'static>> {
        try_per_shard(self.0.traced(traces))
    }
}

impl<L, F> PerShardBatches<L, Fallible<F>>
where
    L: BatchListener,
    F: Fn(usize) -> Result<L, BoxError> + Send + Sync + 'static,
{
    /// Gives each batch a span, with a link for each message.
    pub fn traced(
        self,
        traces: Traces,
    ) -> PerShardBatches<Traced<L>, Fallible<impl Fn(usize) -> Made<L> + Send + Sync + 'static>>
    {
        try_per_shard_batches(self.0.traced(traces))
    }
}

impl<L, F> PerShardOrderly<L, Fallible<F>>
where
    L: OrderlyListener,
    F: Fn(usize) -> Result<L, BoxError> + Send + Sync + 'static,
{
    /// Gives each call a span, with a link for each message.
    pub fn traced(
        self,
        traces: Traces,
    ) -> PerShardOrderly<Traced<L>, Fallible<impl Fn(usize) -> Made<L> + Send + Sync + 'static>>
    {
        try_per_shard_orderly(self.make.traced(traces))
            .rollback_acknowledges(self.rollback_acknowledges)
    }
}

impl<E, F> AsyncListener<E, F, EachMessage> {
    /// Gives each message a span, which is the current span whenever the future is polled.
    pub fn traced<Fut>(
        self,
        traces: Traces,
    ) -> AsyncListener<
        E,
        impl Fn(Message, AsyncContext) -> Boxed<Handled> + Send + Sync + 'static,
        EachMessage,
    >
    where
        F: Fn(Message, AsyncContext) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Handled> + Send + 'static,
    {
        self.map(|handle| {
            move |message: Message, context: AsyncContext| {
                let handling = traces.message(&message, context.attempt());
                let future = handling.run(|| handle(message, context));
                Box::pin(async move {
                    let handled = future.with_context(handling.span.clone()).await;
                    handling.end_message(handled)
                }) as Boxed<Handled>
            }
        })
    }
}

impl<E, F> AsyncListener<E, F, EachBatch> {
    /// Gives each batch a span, with a link for each message. That span is the current span
    /// whenever the future is polled.
    pub fn traced<Fut>(
        self,
        traces: Traces,
    ) -> AsyncListener<
        E,
        impl Fn(AsyncBatch) -> Boxed<BatchHandled> + Send + Sync + 'static,
        EachBatch,
    >
    where
        F: Fn(AsyncBatch) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = BatchHandled> + Send + 'static,
    {
        self.map(|handle| {
            move |batch: AsyncBatch| {
                let handling = traces.batch(&batch);
                let future = handling.run(|| handle(batch));
                Box::pin(async move {
                    let handled = future.with_context(handling.span.clone()).await;
                    handling.end_batch(handled)
                }) as Boxed<BatchHandled>
            }
        })
    }
}
