//! Creates a listener from a function, a closure or a type.
//!
//! Most programs need one of these, which accept any error type:
//!
//! | function | your code |
//! | --- | --- |
//! | [`handler`] | blocks or computes |
//! | `async_handler` | is async, and shares a pool or a client; feature `tokio` |
//! | [`batch_handler`], `async_batch_handler` | writes many messages at once |
//! | [`stateful`], [`stateful_with_hook`] | blocks, with a parser or a cache for each thread |
//!
//! The others add the call's context, or take a type:
//!
//! | function | your code is called |
//! | --- | --- |
//! | [`each`] | for each message, with its attempt, cancellation and tickets |
//! | [`batches`] | for many messages |
//! | `async_each`, `async_batches` | like `each` and `batches`, and returns a future; feature `tokio` |
//! | [`async_each_on`], [`async_batches_on`] | like `async_each` and `async_batches`, on another runtime |
//! | [`per_key`], `async_per_key`, [`async_per_key_on`] | for all waiting messages of one key, with one result |
//! | [`per_shard`] | on an instance of your type for each shard, which can keep state |
//! | [`orderly`], [`try_orderly`] | as RocketMQ calls its `MessageListenerOrderly` |

use std::sync::Arc;

use keylane_source::Message;

pub use super::future::Async;
use super::future::{AsyncBatch, AsyncContext, Executor};
#[cfg(feature = "tokio")]
pub use super::handler::{async_batch_handler, async_handler};
pub use super::handler::{batch_handler, handler};
pub use super::kinds::{Blocking, Orderly};
#[cfg(feature = "tokio")]
pub use super::per_key::async_per_key;
pub use super::per_key::{async_per_key_on, per_key};
pub use super::per_shard::{Instance, per_shard};
pub use super::stateful::{stateful, stateful_with_hook};
use super::{
    Batch, BatchListener, Context, Factory, Listener, OrderlyContext, OrderlyListener,
    OrderlyStatus, PerBatch, PerMessage,
};
use crate::outcome::{BatchHandled, BoxError, Handled};

/// Calls a closure for each message, on all threads in parallel. Calls for one key run
/// sequentially. During a slow call, the other keys continue as long as a thread is idle.
///
/// An error is a failed attempt. `?` converts any error, without an annotation.
///
/// ```
/// use keylane::{listen, Outcome};
///
/// let listener = listen::each(|message, _context| {
///     let text = message.payload_text().map_err(keylane::Permanent::new)?;
///     println!("{}: {text}", message.offset());
///     Ok(Outcome::Done)
/// });
/// # drop(listener);
/// ```
pub fn each<F>(handle: F) -> Blocking
where
    F: Fn(&Message, &mut Context<'_>) -> Handled + Send + Sync + 'static,
{
    let handle = Arc::new(handle);
    let factory =
        Factory::per_message(move |_| Ok(Box::new(PerMessage(Closure(Arc::clone(&handle))))));
    Blocking::new(factory.shared())
}

/// Calls a closure for up to `batch_max` messages, on all threads in parallel. A batch has messages
/// of several keys, in order within each key.
///
/// ```
/// use keylane::{listen, BatchOutcome};
///
/// # fn store(_: &keylane::Message) -> Result<(), keylane::BoxError> { Ok(()) }
/// let listener = listen::batches(|batch| {
///     for (index, message) in batch.iter().enumerate() {
///         if let Err(error) = store(message) {
///             // This finishes the earlier messages. If they were rolled back, return `Err`.
///             return Ok(BatchOutcome::FailedAt { index, error });
///         }
///     }
///     Ok(BatchOutcome::Done)
/// });
/// # drop(listener);
/// ```
pub fn batches<F>(handle: F) -> Blocking
where
    F: Fn(&Batch<'_>) -> BatchHandled + Send + Sync + 'static,
{
    let handle = Arc::new(handle);
    let factory = Factory::per_batch(move |_| Ok(Box::new(PerBatch(Closure(Arc::clone(&handle))))));
    Blocking::new(factory.shared())
}

/// Calls a closure that returns the statuses of RocketMQ's `MessageListenerOrderly`. A call gets
/// messages of one key, or of one queue in queue-locked mode.
///
/// As in Java, a call gets one message unless you raise
/// [`batch_max`](crate::ConsumerBuilder::batch_max), and its status applies to all of them.
///
/// ```
/// use keylane::{listen, OrderlyStatus};
///
/// # let builder = keylane::Consumer::builder(keylane_testkit::script::Script::new().source());
/// let listener = listen::orderly(|messages, _context| {
///     println!("{:?}", messages[0].payload());
///     OrderlyStatus::Success
/// });
/// let consumer = builder.start(listener)?;
/// # Ok::<(), keylane::Error>(())
/// ```
pub fn orderly<F>(consume: F) -> Orderly
where
    F: Fn(&[Message], &mut OrderlyContext) -> OrderlyStatus + Send + Sync + 'static,
{
    let consume = Arc::new(consume);
    Orderly::new(move |_| Ok(Box::new(Closure(Arc::clone(&consume))))).shared()
}

/// Like [`orderly`], for a closure that returns a `Result`. Like a Java exception, an error acts as
/// [`SuspendCurrentQueueAMoment`](OrderlyStatus::SuspendCurrentQueueAMoment).
///
/// The error type is [`BoxError`]. To use a function with another error type, such as anyhow's,
/// wrap it in a closure with `Ok(…?)`:
///
/// ```
/// use keylane::{listen, Message, OrderlyContext, OrderlyStatus};
///
/// fn consume(messages: &[Message], _: &mut OrderlyContext) -> anyhow::Result<OrderlyStatus> {
///     for message in messages {
///         println!("{}", String::from_utf8_lossy(message.payload().unwrap_or_default()));
///     }
///     Ok(OrderlyStatus::Success)
/// }
///
/// # let builder = keylane::Consumer::builder(keylane_testkit::script::Script::new().source());
/// let listener = listen::try_orderly(|messages, context| Ok(consume(messages, context)?));
/// // The function loops over its messages, so a call may have several. Java's default is 1.
/// let consumer = builder.batch_max(32).start(listener)?;
/// # Ok::<(), keylane::Error>(())
/// ```
pub fn try_orderly<F>(consume: F) -> Orderly
where
    F: Fn(&[Message], &mut OrderlyContext) -> Result<OrderlyStatus, BoxError>
        + Send
        + Sync
        + 'static,
{
    orderly(move |messages, context| {
        consume(messages, context).unwrap_or_else(|error| {
            context.set_error(error);
            OrderlyStatus::SuspendCurrentQueueAMoment
        })
    })
}

/// Awaits a future for each message, on the tokio runtime in which you call this function.
///
/// A key's next message waits until the previous message's future has ended. Other keys continue,
/// within `open_max` and the memory and span limits. A future must not block its thread.
///
/// A future may run until [`revoke_timeout`](crate::ConsumerBuilder::revoke_timeout) when its queue
/// is revoked, and until the deadline during a stop. Then it is dropped, and its message is
/// redelivered.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), keylane::BoxError> {
/// use keylane::{Consumer, Outcome, listen};
/// # let source = keylane_testkit::script::Script::new().source();
/// # use std::time::Duration;
///
/// let consumer = Consumer::builder(source).start(listen::async_each(
///     |message, _context| async move {
///         tokio::time::sleep(Duration::from_millis(1)).await;
///         println!("{}", message.offset());
///         Ok(Outcome::Done)
///     },
/// ))?;
/// // …
/// consumer.shut_down_gracefully(Duration::from_secs(25)).await?;
/// # Ok(())
/// # }
/// ```
#[cfg(feature = "tokio")]
pub fn async_each<F, Fut>(handle: F) -> Async
where
    F: Fn(Message, AsyncContext) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = Handled> + Send + 'static,
{
    Async::each(super::future::current_runtime(), handle)
}

/// Awaits a future for up to `batch_max` messages. See [`async_each`].
#[cfg(feature = "tokio")]
pub fn async_batches<F, Fut>(handle: F) -> Async
where
    F: Fn(AsyncBatch) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = BatchHandled> + Send + 'static,
{
    Async::batches(super::future::current_runtime(), handle)
}

/// Awaits a future for each message, on a runtime of your own: see [`Executor`].
pub fn async_each_on<E, F, Fut>(executor: E, handle: F) -> Async
where
    E: Executor,
    F: Fn(Message, AsyncContext) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = Handled> + Send + 'static,
{
    Async::each(Ok(executor), handle)
}

/// Awaits a future for up to `batch_max` messages, on a runtime of your own: see [`Executor`].
pub fn async_batches_on<E, F, Fut>(executor: E, handle: F) -> Async
where
    E: Executor,
    F: Fn(AsyncBatch) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = BatchHandled> + Send + 'static,
{
    Async::batches(Ok(executor), handle)
}

/// One shard's reference to a closure that all shards share.
pub(super) struct Closure<F>(pub(super) Arc<F>);

impl<F> Listener for Closure<F>
where
    F: Fn(&Message, &mut Context<'_>) -> Handled + Send + Sync + 'static,
{
    fn on_message(&mut self, message: &Message, context: &mut Context<'_>) -> Handled {
        (self.0)(message, context)
    }
}

impl<F> BatchListener for Closure<F>
where
    F: Fn(&Batch<'_>) -> BatchHandled + Send + Sync + 'static,
{
    fn on_batch(&mut self, batch: &Batch<'_>) -> BatchHandled {
        (self.0)(batch)
    }
}

impl<F> OrderlyListener for Closure<F>
where
    F: Fn(&[Message], &mut OrderlyContext) -> OrderlyStatus + Send + Sync + 'static,
{
    fn consume(&mut self, messages: &[Message], context: &mut OrderlyContext) -> OrderlyStatus {
        (self.0)(messages, context)
    }
}
