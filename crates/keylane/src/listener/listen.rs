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
//! | [`per_shard`], [`per_shard_batches`] | on an instance of your type for each shard, which can keep state |
//! | [`try_per_shard`], [`try_per_shard_batches`], [`try_per_shard_orderly`] | on an instance whose factory can fail |
//! | [`orderly`], [`try_orderly`], [`per_shard_orderly`] | as RocketMQ calls its `MessageListenerOrderly` |

use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use keylane_source::Message;

use super::future::{AsyncBatch, AsyncContext, AsyncListener, EachBatch, EachMessage, Executor};
#[cfg(feature = "tokio")]
pub use super::handler::{async_batch_handler, async_handler};
pub use super::handler::{batch_handler, handler};
use super::orderly::{AutoCommitRollback, SUSPEND_DEFAULT};
pub use super::stateful::{Stateful, stateful, stateful_with_hook};
use super::{
    Batch, BatchListener, Context, Factory, IntoListener, Listener, OrderlyContext,
    OrderlyListener, OrderlyStatus, PerBatch, PerMessage, PerOrderly,
};
use crate::error::Error;
use crate::outcome::{BatchHandled, BoxError, Handled};
use crate::text::error_chain;

/// Calls a closure for each message, on all threads in parallel. Calls for one key run
/// sequentially. During a slow call, the other keys continue as long as a thread is idle.
///
/// An error is a failed attempt. `?` converts any error, without an annotation.
///
/// ```
/// use keylane::{listen, Outcome};
///
/// let listener = listen::each(|message, _context| {
///     let payload = message.payload().unwrap_or_default();
///     let text = std::str::from_utf8(payload).map_err(keylane::Permanent::new)?;
///     println!("{}: {text}", message.offset());
///     Ok(Outcome::Done)
/// });
/// # drop(listener);
/// ```
pub fn each<F>(handle: F) -> Each<F>
where
    F: Fn(&Message, &mut Context<'_>) -> Handled + Send + Sync + 'static,
{
    Each(Arc::new(handle))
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
pub fn batches<F>(handle: F) -> Batches<F>
where
    F: Fn(&Batch<'_>) -> BatchHandled + Send + Sync + 'static,
{
    Batches(Arc::new(handle))
}

/// Creates one [`Listener`] for each shard, so that it can keep state without a lock. `make` gets
/// the shard's index. It runs on the shard's thread, and again after a panic.
///
/// ```
/// use keylane::{listen, Context, Handled, Listener, Message, Outcome};
///
/// struct Count(u64);
///
/// impl Listener for Count {
///     fn on_message(&mut self, _message: &Message, _context: &mut Context<'_>) -> Handled {
///         self.0 += 1; // No lock: only this shard's thread calls it.
///         Ok(Outcome::Done)
///     }
/// }
///
/// let listener = listen::per_shard(|_shard| Count(0));
/// # drop(listener);
/// ```
pub fn per_shard<L, F>(make: F) -> PerShard<L, F>
where
    L: Listener,
    F: Fn(usize) -> L + Send + Sync + 'static,
{
    PerShard(make, PhantomData)
}

/// Creates one [`BatchListener`] for each shard. See [`per_shard`].
pub fn per_shard_batches<L, F>(make: F) -> PerShardBatches<L, F>
where
    L: BatchListener,
    F: Fn(usize) -> L + Send + Sync + 'static,
{
    PerShardBatches(make, PhantomData)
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
pub fn orderly<F>(consume: F) -> Orderly<F>
where
    F: Fn(&[Message], &mut OrderlyContext) -> OrderlyStatus + Send + Sync + 'static,
{
    Orderly { consume: Arc::new(consume), suspend: SUSPEND_DEFAULT, rollback_acknowledges: false }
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
pub fn try_orderly<F>(
    consume: F,
) -> Orderly<impl Fn(&[Message], &mut OrderlyContext) -> OrderlyStatus + Send + Sync + 'static>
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

/// Creates one [`OrderlyListener`] for each shard, or for each queue in queue-locked mode. See
/// [`per_shard`]. A suspended key waits 1 s, as in RocketMQ, unless the call sets another time. Set
/// [`batch_max`](crate::ConsumerBuilder::batch_max), as for [`orderly`].
pub fn per_shard_orderly<L, F>(make: F) -> PerShardOrderly<L, F>
where
    L: OrderlyListener,
    F: Fn(usize) -> L + Send + Sync + 'static,
{
    PerShardOrderly { make, rollback_acknowledges: false, listener: PhantomData }
}

/// Like [`per_shard`], with a factory that can fail, for example to open a connection.
///
/// After an error the factory is retried with a backoff. Meanwhile the shard's messages wait
/// without counting any attempt, and [`health`](crate::Consumer::health) reports the error.
///
/// ```
/// use keylane::{listen, Context, Handled, Listener, Message, Outcome};
/// use std::io::Write;
///
/// struct Journal(std::fs::File);
///
/// impl Listener for Journal {
///     fn on_message(&mut self, message: &Message, _context: &mut Context<'_>) -> Handled {
///         self.0.write_all(message.payload().unwrap_or_default())?;
///         self.0.sync_data()?; // The message is committed after this call.
///         Ok(Outcome::Done)
///     }
/// }
///
/// let listener = listen::try_per_shard(|shard| {
///     let file = std::fs::File::options().append(true).create(true).open(format!("{shard}.log"))?;
///     Ok(Journal(file))
/// });
/// # drop(listener);
/// ```
pub fn try_per_shard<L, F>(make: F) -> PerShard<L, Fallible<F>>
where
    L: Listener,
    F: Fn(usize) -> Result<L, BoxError> + Send + Sync + 'static,
{
    PerShard(Fallible(make), PhantomData)
}

/// Like [`per_shard_batches`], with a factory that can fail. See [`try_per_shard`].
pub fn try_per_shard_batches<L, F>(make: F) -> PerShardBatches<L, Fallible<F>>
where
    L: BatchListener,
    F: Fn(usize) -> Result<L, BoxError> + Send + Sync + 'static,
{
    PerShardBatches(Fallible(make), PhantomData)
}

/// Like [`per_shard_orderly`], with a factory that can fail. See [`try_per_shard`].
pub fn try_per_shard_orderly<L, F>(make: F) -> PerShardOrderly<L, Fallible<F>>
where
    L: OrderlyListener,
    F: Fn(usize) -> Result<L, BoxError> + Send + Sync + 'static,
{
    PerShardOrderly { make: Fallible(make), rollback_acknowledges: false, listener: PhantomData }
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
pub fn async_each<F, Fut>(handle: F) -> AsyncListener<tokio::runtime::Handle, F, EachMessage>
where
    F: Fn(Message, AsyncContext) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = Handled> + Send + 'static,
{
    AsyncListener::new(super::future::current_runtime(), handle, EachMessage)
}

/// Awaits a future for up to `batch_max` messages. See [`async_each`].
#[cfg(feature = "tokio")]
pub fn async_batches<F, Fut>(handle: F) -> AsyncListener<tokio::runtime::Handle, F, EachBatch>
where
    F: Fn(AsyncBatch) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = BatchHandled> + Send + 'static,
{
    AsyncListener::new(super::future::current_runtime(), handle, EachBatch)
}

/// Awaits a future for each message, on a runtime of your own: see [`Executor`].
pub fn async_each_on<E, F, Fut>(executor: E, handle: F) -> AsyncListener<E, F, EachMessage>
where
    E: Executor,
    F: Fn(Message, AsyncContext) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = Handled> + Send + 'static,
{
    AsyncListener::new(Ok(executor), handle, EachMessage)
}

/// Awaits a future for up to `batch_max` messages, on a runtime of your own: see [`Executor`].
pub fn async_batches_on<E, F, Fut>(executor: E, handle: F) -> AsyncListener<E, F, EachBatch>
where
    E: Executor,
    F: Fn(AsyncBatch) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = BatchHandled> + Send + 'static,
{
    AsyncListener::new(Ok(executor), handle, EachBatch)
}

/// The listener returned by [`orderly`].
pub struct Orderly<F> {
    pub(crate) consume: Arc<F>,
    pub(crate) suspend: Duration,
    pub(crate) rollback_acknowledges: bool,
}

impl<F> Orderly<F> {
    /// Sets how long a suspended key waits, unless the call sets another time. RocketMQ calls it
    /// `suspendCurrentQueueTimeMillis`. Default: 1 s; 10 ms to 30 s.
    #[must_use]
    pub fn suspend_current_queue_time(mut self, suspend: Duration) -> Self {
        self.suspend = suspend;
        self
    }

    /// Treats [`Rollback`](OrderlyStatus::Rollback) as `Success` while auto-commit is on, as
    /// RocketMQ's Java client does. Default: `false`, so the messages are redelivered until the
    /// listener accepts them. Either way, the first such call logs a warning.
    #[must_use]
    pub fn rollback_acknowledges(mut self, acknowledges: bool) -> Self {
        self.rollback_acknowledges = acknowledges;
        self
    }
}

/// The listener returned by [`per_shard_orderly`].
pub struct PerShardOrderly<L, F> {
    pub(crate) make: F,
    pub(crate) rollback_acknowledges: bool,
    listener: PhantomData<fn() -> L>,
}

impl<L, F> PerShardOrderly<L, F> {
    /// Sets whether `Rollback` acts as `Success` while auto-commit is on. See
    /// [`Orderly::rollback_acknowledges`].
    #[must_use]
    pub fn rollback_acknowledges(mut self, acknowledges: bool) -> Self {
        self.rollback_acknowledges = acknowledges;
        self
    }
}

struct OrderlyClosure<F>(Arc<F>);

impl<F> OrderlyListener for OrderlyClosure<F>
where
    F: Fn(&[Message], &mut OrderlyContext) -> OrderlyStatus + Send + Sync + 'static,
{
    fn consume(&mut self, messages: &[Message], context: &mut OrderlyContext) -> OrderlyStatus {
        (self.0)(messages, context)
    }
}

impl<F> IntoListener for Orderly<F>
where
    F: Fn(&[Message], &mut OrderlyContext) -> OrderlyStatus + Send + Sync + 'static,
{
    fn into_factory(self) -> Result<Factory, Error> {
        let rollback = AutoCommitRollback::new(self.rollback_acknowledges);
        Ok(Factory::orderly(move |_| {
            let listener = OrderlyClosure(Arc::clone(&self.consume));
            Ok(Box::new(PerOrderly::new(listener, self.suspend, &rollback)))
        })
        .shared())
    }
}

impl<L, F> IntoListener for PerShardOrderly<L, F>
where
    L: OrderlyListener,
    F: Fn(usize) -> L + Send + Sync + 'static,
{
    fn into_factory(self) -> Result<Factory, Error> {
        let listener = try_per_shard_orderly(move |shard| Ok((self.make)(shard)));
        listener.rollback_acknowledges(self.rollback_acknowledges).into_factory()
    }
}

impl<L, F> IntoListener for PerShardOrderly<L, Fallible<F>>
where
    L: OrderlyListener,
    F: Fn(usize) -> Result<L, BoxError> + Send + Sync + 'static,
{
    fn into_factory(self) -> Result<Factory, Error> {
        let rollback = AutoCommitRollback::new(self.rollback_acknowledges);
        Ok(Factory::orderly(move |shard| {
            Ok(Box::new(PerOrderly::new(self.make.call(shard)?, SUSPEND_DEFAULT, &rollback)))
        }))
    }
}

/// A factory that can fail, created by [`try_per_shard`] and its variants.
pub struct Fallible<F>(pub(crate) F);

impl<F> Fallible<F> {
    fn call<L>(&self, shard: usize) -> Result<L, String>
    where
        F: Fn(usize) -> Result<L, BoxError>,
    {
        (self.0)(shard).map_err(|error| format!("failed: {}", error_chain(&*error)))
    }
}

/// The listener returned by [`each`].
pub struct Each<F>(pub(crate) Arc<F>);

/// The listener returned by [`batches`].
pub struct Batches<F>(pub(crate) Arc<F>);

/// The listener returned by [`per_shard`].
pub struct PerShard<L, F>(pub(crate) F, PhantomData<fn() -> L>);

/// The listener returned by [`per_shard_batches`].
pub struct PerShardBatches<L, F>(pub(crate) F, PhantomData<fn() -> L>);

impl<F> Listener for Each<F>
where
    F: Fn(&Message, &mut Context<'_>) -> Handled + Send + Sync + 'static,
{
    fn on_message(&mut self, message: &Message, context: &mut Context<'_>) -> Handled {
        (self.0)(message, context)
    }
}

impl<F> BatchListener for Batches<F>
where
    F: Fn(&Batch<'_>) -> BatchHandled + Send + Sync + 'static,
{
    fn on_batch(&mut self, batch: &Batch<'_>) -> BatchHandled {
        (self.0)(batch)
    }
}

impl<F> IntoListener for Each<F>
where
    F: Fn(&Message, &mut Context<'_>) -> Handled + Send + Sync + 'static,
{
    fn into_factory(self) -> Result<Factory, Error> {
        Ok(Factory::per_message(move |_| Ok(Box::new(PerMessage(Self(Arc::clone(&self.0))))))
            .shared())
    }
}

impl<F> IntoListener for Batches<F>
where
    F: Fn(&Batch<'_>) -> BatchHandled + Send + Sync + 'static,
{
    fn into_factory(self) -> Result<Factory, Error> {
        Ok(Factory::per_batch(move |_| Ok(Box::new(PerBatch(Self(Arc::clone(&self.0)))))).shared())
    }
}

impl<L, F> IntoListener for PerShard<L, F>
where
    L: Listener,
    F: Fn(usize) -> L + Send + Sync + 'static,
{
    fn into_factory(self) -> Result<Factory, Error> {
        try_per_shard(move |shard| Ok((self.0)(shard))).into_factory()
    }
}

impl<L, F> IntoListener for PerShard<L, Fallible<F>>
where
    L: Listener,
    F: Fn(usize) -> Result<L, BoxError> + Send + Sync + 'static,
{
    fn into_factory(self) -> Result<Factory, Error> {
        Ok(Factory::per_message(move |shard| Ok(Box::new(PerMessage(self.0.call(shard)?)))))
    }
}

impl<L, F> IntoListener for PerShardBatches<L, F>
where
    L: BatchListener,
    F: Fn(usize) -> L + Send + Sync + 'static,
{
    fn into_factory(self) -> Result<Factory, Error> {
        try_per_shard_batches(move |shard| Ok((self.0)(shard))).into_factory()
    }
}

impl<L, F> IntoListener for PerShardBatches<L, Fallible<F>>
where
    L: BatchListener,
    F: Fn(usize) -> Result<L, BoxError> + Send + Sync + 'static,
{
    fn into_factory(self) -> Result<Factory, Error> {
        Ok(Factory::per_batch(move |shard| Ok(Box::new(PerBatch(self.0.call(shard)?)))))
    }
}

macro_rules! opaque_debug {
    ($($name:ident<$($parameter:ident),*>)*) => {$(
        impl<$($parameter),*> fmt::Debug for $name<$($parameter),*> {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(stringify!($name))
            }
        }
    )*};
}

opaque_debug!(
    Each<F> Batches<F> PerShard<L, F> PerShardBatches<L, F> Orderly<F> PerShardOrderly<L, F>
    Fallible<F>
);
