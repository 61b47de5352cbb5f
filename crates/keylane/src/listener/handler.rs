//! Listeners from plain functions, which return any [`Reply`].

use keylane_source::Message;

#[cfg(feature = "tokio")]
use super::listen::Async;
use super::listen::{Blocking, batches, each};
use crate::outcome::{BatchOutcome, Outcome};
use crate::reply::Reply;

/// Calls a blocking function for each message, on all threads in parallel. Calls for one key run
/// sequentially. An error is a failed attempt.
///
/// ```
/// use anyhow::bail;
/// use keylane::{Message, listen};
///
/// fn print(message: &Message) -> anyhow::Result<()> {
///     let Some(payload) = message.payload() else { bail!("a tombstone") };
///     println!("{}: {}", message.topic(), String::from_utf8_lossy(payload));
///     Ok(())
/// }
///
/// let listener = listen::handler(print);
/// # drop(listener);
/// ```
///
/// Any error type works. A closure must declare it, because `?` cannot infer it:
///
/// ```
/// let folder = std::env::temp_dir();
/// let listener = keylane::listen::handler(move |message| -> std::io::Result<()> {
///     let file = folder.join(message.offset().to_string());
///     std::fs::write(file, message.payload().unwrap_or_default())?;
///     Ok(())
/// });
/// # drop(listener);
/// ```
pub fn handler<F, R>(handle: F) -> Blocking
where
    F: Fn(&Message) -> R + Send + Sync + 'static,
    R: Reply<Outcome>,
{
    each(move |message, _| handle(message).into_outcome())
}

/// Awaits a function for each message, on the tokio runtime in which you call this. Each call gets
/// a clone of `state`: a connection pool, a client, an `Arc`, or `()`.
///
/// Calls for one key run sequentially, and up to [`open_max`](Async::open_max) keys run at
/// a time. An error is a failed attempt. [`async_each`](super::listen::async_each) describes when a
/// future is dropped.
///
/// ```
/// use keylane::{Message, listen};
/// # #[derive(Clone)]
/// # struct Pool;
/// # impl Pool {
/// #     async fn insert(&self, _: &str) -> std::io::Result<()> { Ok(()) }
/// # }
///
/// async fn store(message: Message, pool: Pool) -> anyhow::Result<()> {
///     pool.insert(message.payload_text().map_err(keylane::Permanent::new)?).await?;
///     Ok(())
/// }
///
/// # #[tokio::main]
/// # async fn main() -> anyhow::Result<()> {
/// # let (pool, source) = (Pool, keylane_testkit::script::Script::new().source());
/// let consumer = keylane::Consumer::builder(source).start(listen::async_handler(pool, store))?;
/// # Ok(())
/// # }
/// ```
#[cfg(feature = "tokio")]
pub fn async_handler<S, F, Fut>(state: S, handle: F) -> Async
where
    S: Clone + Send + Sync + 'static,
    F: Fn(Message, S) -> Fut + Send + Sync + 'static,
    Fut: Future<Output: Reply<Outcome>> + Send + 'static,
{
    super::listen::async_each(move |message, _| {
        let reply = handle(message, state.clone());
        async move { reply.await.into_outcome() }
    })
}

/// Calls a blocking function for up to [`batch_max`](crate::ConsumerBuilder::batch_max) messages,
/// on all threads in parallel. A batch has messages of several keys, in order within each key.
///
/// After an error, the batch is split and redelivered until the bad message fails alone.
///
/// ```
/// use keylane::{Message, Permanent, listen};
/// # struct Pool;
/// # impl Pool {
/// #     fn insert(&self, _: &[&str]) -> std::io::Result<()> { Ok(()) }
/// # }
///
/// fn store(batch: &[Message], pool: &Pool) -> anyhow::Result<()> {
///     let mut rows = Vec::new();
///     for message in batch {
///         rows.push(message.payload_text().map_err(Permanent::new)?);
///     }
///     Ok(pool.insert(&rows)?)
/// }
///
/// # let pool = Pool;
/// let listener = listen::batch_handler(move |batch| store(batch, &pool));
/// # drop(listener);
/// ```
pub fn batch_handler<F, R>(handle: F) -> Blocking
where
    F: Fn(&[Message]) -> R + Send + Sync + 'static,
    R: Reply<BatchOutcome>,
{
    batches(move |batch| handle(batch).into_outcome())
}

/// Awaits a function for each batch, with a clone of `state`. See [`batch_handler`] and
/// [`async_handler`].
///
/// ```
/// use keylane::{Message, listen};
/// # #[derive(Clone)]
/// # struct Pool;
/// # impl Pool {
/// #     async fn insert(&self, _: &[Option<&[u8]>]) -> std::io::Result<()> { Ok(()) }
/// # }
///
/// async fn store(batch: Vec<Message>, pool: Pool) -> anyhow::Result<()> {
///     let rows: Vec<_> = batch.iter().map(Message::payload).collect();
///     Ok(pool.insert(&rows).await?)
/// }
///
/// # #[tokio::main]
/// # async fn main() {
/// # let pool = Pool;
/// let listener = listen::async_batch_handler(pool, store).open_max(4);
/// # drop(listener);
/// # }
/// ```
#[cfg(feature = "tokio")]
pub fn async_batch_handler<S, F, Fut>(state: S, handle: F) -> Async
where
    S: Clone + Send + Sync + 'static,
    F: Fn(Vec<Message>, S) -> Fut + Send + Sync + 'static,
    Fut: Future<Output: Reply<BatchOutcome>> + Send + 'static,
{
    super::listen::async_batches(move |batch| {
        let reply = handle(batch.messages, state.clone());
        async move { reply.await.into_outcome() }
    })
}
