//! Listeners whose calls each take the waiting messages of one key.

use std::sync::Arc;

use super::future::{Async, AsyncBatch, Executor};
use super::listen::{Blocking, Closure};
use super::{Batch, Factory, PerBatch};
use crate::outcome::{BatchHandled, BatchOutcome, Handled, Outcome};

/// Calls a closure with all waiting messages of one key, on all threads in parallel.
///
/// A call gets the key's messages from one queue, in order, up to
/// [`batch_max`](crate::ConsumerBuilder::batch_max). It never waits for further ones, but with
/// [`restart_on_newer`](crate::ConsumerBuilder::restart_on_newer) they can interrupt it.
///
/// The result covers all of the call's messages, and may have outputs. After a failure, the messages
/// are redelivered in smaller calls until the bad one fails alone.
///
/// ```
/// use keylane::{Outcome, listen};
///
/// let listener = listen::per_key(|messages| {
///     println!("{:?} has {} new messages", messages[0].key(), messages.len());
///     Ok(Outcome::Done)
/// });
/// # drop(listener);
/// ```
///
/// `start` rejects this listener outside key-sharded mode, and with exactly-once outputs.
pub fn per_key<F>(handle: F) -> Blocking
where
    F: Fn(&Batch<'_>) -> Handled + Send + Sync + 'static,
{
    let handle = Arc::new(move |batch: &Batch<'_>| for_all(handle(batch), batch.len()));
    let factory = Factory::per_batch(move |_| Ok(Box::new(PerBatch(Closure(Arc::clone(&handle))))));
    Blocking::new(factory.shared().per_key())
}

/// Like [`per_key`], but awaits a future on the tokio runtime in which you call this function. An
/// interruption drops the future.
#[cfg(feature = "tokio")]
pub fn async_per_key<F, Fut>(handle: F) -> Async
where
    F: Fn(AsyncBatch) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = Handled> + Send + 'static,
{
    Async::batches(super::future::current_runtime(), move |batch| run(&handle, batch)).per_key()
}

/// Like [`per_key`], but awaits a future on a runtime of your own: see [`Executor`].
pub fn async_per_key_on<E, F, Fut>(executor: E, handle: F) -> Async
where
    E: Executor,
    F: Fn(AsyncBatch) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = Handled> + Send + 'static,
{
    Async::batches(Ok(executor), move |batch| run(&handle, batch)).per_key()
}

fn run<F, Fut>(handle: &F, batch: AsyncBatch) -> impl Future<Output = BatchHandled> + use<F, Fut>
where
    F: Fn(AsyncBatch) -> Fut,
    Fut: Future<Output = Handled>,
{
    let messages = batch.len();
    let future = handle(batch);
    async move { for_all(future.await, messages) }
}

/// Applies the result of a call to its `messages`, which have one key. For `keylane-service`; not a
/// stable API.
///
/// # Errors
///
/// The call has failed, and any of its messages may be the cause.
#[doc(hidden)]
pub fn for_all(handled: Handled, messages: usize) -> BatchHandled {
    let mut each = Vec::new();
    match handled? {
        Outcome::Done => return Ok(BatchOutcome::Done),
        Outcome::Skip(reason) => each.resize_with(messages, || Ok(Outcome::Skip(reason.clone()))),
        failure @ (Outcome::Retry
        | Outcome::DeadLetter(_)
        | Outcome::Reject(_)
        | Outcome::Malformed(_))
            if messages > 1 =>
        {
            return Err(failure.to_string().into());
        }
        // The first message carries the outputs, so that no commit precedes them. If it stays
        // unfinished, the results of the key's later messages are ignored.
        first => {
            each.push(Ok(first));
            each.resize_with(messages, || Ok(Outcome::Done));
        }
    }
    Ok(BatchOutcome::Each(each))
}
