//! Async listeners: closures that return a future for each message or each batch.

use std::fmt;
use std::future::{Future, poll_fn};
use std::ops::Deref;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;

use keylane_source::Message;

use super::{Factory, IntoListener};
use crate::error::Error;
use crate::outcome::{BatchHandled, Handled};
use crate::pipeline::{
    CancelReason, Epoch, OpenCall, Permits, Shared, Verdict, Verdicts, in_listener, panic_text,
};

/// How many futures are open at a time, where the listener does not say.
const OPEN_MAX: usize = 1_000;

/// An async runtime, as far as Keylane needs one: it runs futures.
///
/// With the feature `tokio`, `tokio::runtime::Handle` is one. For another runtime, pass a type of
/// your own to [`listen::async_each_on`](crate::listen::async_each_on):
///
/// ```
/// use keylane::{Executor, Outcome, listen};
///
/// /// A thread for each future: enough for an example.
/// struct Threads;
///
/// impl Executor for Threads {
///     fn spawn(&self, future: impl Future<Output = ()> + Send + 'static) {
///         std::thread::spawn(|| pollster::block_on(future));
///     }
/// }
///
/// let listener = listen::async_each_on(Threads, |message, _context| async move {
///     println!("{}", message.offset());
///     Ok(Outcome::Done)
/// });
/// # drop(listener);
/// ```
pub trait Executor: Send + Sync + 'static {
    /// Runs the future to its end, and returns at once. An executor that shuts down drops the
    /// futures that it has: the consumer then stops with an error.
    fn spawn(&self, future: impl Future<Output = ()> + Send + 'static);
}

/// The tokio runtime that the caller is in.
#[cfg(feature = "tokio")]
pub(super) fn current_runtime() -> Result<tokio::runtime::Handle, Error> {
    tokio::runtime::Handle::try_current().map_err(|_| {
        let value = "async, and was made outside of a tokio runtime";
        let allowed =
            "one made inside a runtime, or by listen::async_each_on with a runtime's handle";
        Error::config("listener", value, allowed)
    })
}

#[cfg(feature = "tokio")]
impl Executor for tokio::runtime::Handle {
    fn spawn(&self, future: impl Future<Output = ()> + Send + 'static) {
        drop(Self::spawn(self, future));
    }
}

/// The surroundings of an async call: what [`Context`](crate::Context) is to a blocking one.
///
/// It may outlive its call.
#[derive(Clone)]
pub struct AsyncContext {
    shared: Arc<Shared>,
    epoch: Arc<Epoch>,
    shard: usize,
    attempt: u32,
}

impl AsyncContext {
    fn new(open: &OpenCall, index: usize) -> Self {
        let call = open.call();
        Self {
            shared: Arc::clone(open.shared()),
            epoch: Arc::clone(&call.run(index).epoch),
            shard: open.shard(),
            attempt: call.attempt(index),
        }
    }

    /// The number of this attempt, counted from one; attempts in earlier processes included where
    /// the source reports them.
    pub fn attempt(&self) -> u32 {
        self.attempt
    }

    /// The shard of the message's key, counted from zero.
    pub fn shard(&self) -> usize {
        self.shard
    }

    /// The epoch that the message belongs to: larger each time a queue is assigned or reset.
    pub fn epoch(&self) -> u64 {
        self.epoch.number
    }

    /// Returns whether the consumer is stopping, or the message's queue was revoked or lost. An error
    /// then uses up no attempt. The future is dropped after `revoke_timeout`, or at the stop's deadline.
    pub fn is_cancelled(&self) -> bool {
        self.cancel_reason().is_some()
    }

    /// Returns why the call [is cancelled](Self::is_cancelled), if it is.
    pub fn cancel_reason(&self) -> Option<CancelReason> {
        CancelReason::of(&self.shared.gate, &self.epoch)
    }

    /// Asks the consumer to stop, with the option `stop_timeout` as its deadline. Returns at once.
    pub fn request_stop(&self) {
        self.shared.request_stop("a listener asked for it");
    }
}

impl fmt::Debug for AsyncContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AsyncContext")
            .field("shard", &self.shard)
            .field("attempt", &self.attempt)
            .finish_non_exhaustive()
    }
}

/// The messages of one async call: a slice of them, with the [context](Self::context) of each.
#[derive(Debug)]
pub struct AsyncBatch {
    messages: Vec<Message>,
    contexts: Vec<AsyncContext>,
}

impl AsyncBatch {
    /// The surroundings of the message at `index`.
    ///
    /// # Panics
    ///
    /// When `index` is not in the batch.
    pub fn context(&self, index: usize) -> &AsyncContext {
        &self.contexts[index]
    }
}

impl Deref for AsyncBatch {
    type Target = [Message];

    fn deref(&self) -> &[Message] {
        &self.messages
    }
}

/// Made by [`listen::async_each_on`](crate::listen::async_each_on) and its like.
pub struct AsyncListener<E, F, K> {
    /// An error where there is none: `start` returns it.
    executor: Result<E, Error>,
    handle: F,
    open_max: usize,
    _kind: K,
}

/// One future a message.
#[derive(Debug, Clone, Copy)]
pub struct EachMessage;

/// One future a batch.
#[derive(Debug, Clone, Copy)]
pub struct EachBatch;

impl<E, F, K> AsyncListener<E, F, K> {
    pub(super) fn new(executor: Result<E, Error>, handle: F, kind: K) -> Self {
        Self { executor, handle, open_max: OPEN_MAX, _kind: kind }
    }

    /// How many futures may be open at a time. Default 1,000; at least 1. Choose it by what they
    /// wait for: a pool of eight database connections has little use for more than a few dozen.
    #[must_use]
    pub fn open_max(mut self, futures: usize) -> Self {
        self.open_max = futures;
        self
    }

    /// Puts something around what makes the futures.
    #[cfg(feature = "opentelemetry")]
    pub(crate) fn map<G>(self, around: impl FnOnce(F) -> G) -> AsyncListener<E, G, K> {
        let Self { executor, handle, open_max, _kind } = self;
        AsyncListener { executor, handle: around(handle), open_max, _kind }
    }

    fn permits(&self) -> Result<Arc<Permits>, Error> {
        if self.open_max == 0 {
            return Err(Error::config("open_max", 0, "at least 1"));
        }
        Ok(Permits::new(self.open_max))
    }
}

impl<E, F, K> fmt::Debug for AsyncListener<E, F, K> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AsyncListener").field("open_max", &self.open_max).finish_non_exhaustive()
    }
}

impl<E, F, Fut> IntoListener for AsyncListener<E, F, EachMessage>
where
    E: Executor,
    F: Fn(Message, AsyncContext) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = Handled> + Send + 'static,
{
    fn into_factory(self) -> Result<Factory, Error> {
        let permits = self.permits()?;
        let (executor, handle) = (self.executor?, Arc::new(self.handle));
        Ok(Factory::futures(true, permits, move |open| {
            let handle = Arc::clone(&handle);
            executor.spawn(each(open, move |message, context| (handle)(message, context)));
        }))
    }
}

impl<E, F, Fut> IntoListener for AsyncListener<E, F, EachBatch>
where
    E: Executor,
    F: Fn(AsyncBatch) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = BatchHandled> + Send + 'static,
{
    fn into_factory(self) -> Result<Factory, Error> {
        let permits = self.permits()?;
        let (executor, handle) = (self.executor?, Arc::new(self.handle));
        Ok(Factory::futures(false, permits, move |open| {
            let handle = Arc::clone(&handle);
            executor.spawn(async move {
                let messages = open.call().messages.iter().map(Message::detach).collect();
                let contexts = (0..open.call().len()).map(|index| AsyncContext::new(&open, index));
                let batch = AsyncBatch { messages, contexts: contexts.collect() };
                let mut open = open;
                let ended = run(&mut open, || (handle)(batch), |_| ()).await;
                let mut verdicts = Verdicts::default();
                match ended {
                    Ended::Returned(Ok(outcome)) => verdicts.batch(open.call(), outcome),
                    Ended::Returned(Err(error)) => {
                        verdicts.failed_whole(open.call(), &error.to_string(), false);
                    }
                    Ended::Panicked(error) => verdicts.failed_whole(open.call(), &error, true),
                    // Its queue is gone: the next owner gets the messages again.
                    Ended::Cancelled => verdicts.return_from(open.call(), 0),
                }
                verdicts.excuse_cancelled(open.call(), &open.shared().gate, false);
                open.settle(verdicts);
            });
        }))
    }
}

/// Handles the messages of a call one after the other, as long as each future is ready at once. One that
/// is not has the rest of the call to itself: the others are settled, and go on elsewhere.
async fn each<Fut>(mut open: OpenCall, handle: impl Fn(Message, AsyncContext) -> Fut)
where
    Fut: Future<Output = Handled>,
{
    let (mut verdicts, mut index) = (Verdicts::default(), 0);
    verdicts.begun_at = Some(open.shared().clock.now());
    while index < open.call().len() {
        let call = open.call();
        call.move_cursor(index);
        // As for a blocking listener: the queue or the consumer may have come to its end since.
        if !open.shared().gate.admits() {
            verdicts.return_from(call, index);
            break;
        }
        if !verdicts.admits(call, index) {
            index += 1;
            continue;
        }
        if !call.run(index).epoch.is_open() {
            verdicts.decide(call, index, Verdict::Returned { alone: false });
            index += 1;
            continue;
        }
        // A future that waits should not keep its whole fetch in memory. Those of larger calls do not.
        let message = &call.messages[index];
        let message = if call.len() == 1 { message.detach() } else { message.clone() };
        let context = AsyncContext::new(&open, index);
        let ended = run(
            &mut open,
            || handle(message, context),
            |open| {
                open.waits(index, &mut verdicts);
                index = 0; // It has the call to itself.
            },
        );
        let verdict = match ended.await {
            Ended::Returned(handled) => Verdict::of_end(handled),
            Ended::Panicked(error) => Verdict::panicked(&error),
            // Its queue is gone: the next owner gets the message again.
            Ended::Cancelled => Verdict::Returned { alone: false },
        };
        let stops = matches!(verdict, Verdict::Stop(_));
        verdicts.decide(open.call(), index, verdict);
        index += 1;
        if stops {
            verdicts.return_from(open.call(), index);
            break;
        }
    }
    open.settle(verdicts);
}

/// How a future ended.
enum Ended<T> {
    Returned(T),
    Panicked(String),
    /// The call does not count any more, and the future was dropped.
    Cancelled,
}

/// Makes the future and runs it to its end, or until the call is cancelled. `waits` is called if it is
/// not ready at once. It is dropped before this returns, so nothing of it runs once the call is
/// settled. Its panics end here.
async fn run<Fut: Future>(
    open: &mut OpenCall,
    make: impl FnOnce() -> Fut,
    mut waits: impl FnMut(&mut OpenCall),
) -> Ended<Fut::Output> {
    let id = open.shared().id;
    let future = match in_listener(id, make) {
        Ok(future) => future,
        Err(panic) => return Ended::Panicked(panic_text(panic)),
    };
    let mut future = pin!(Some(future));
    let mut has_waited = false;
    let ended = poll_fn(|context| {
        if has_waited && open.call().cancel.is_cancelled_or_wakes(context.waker()) {
            return Poll::Ready(Ended::Cancelled);
        }
        let Some(future) = future.as_mut().as_pin_mut() else {
            unreachable!("it is dropped after its last poll")
        };
        match in_listener(id, || future.poll(context)) {
            Ok(Poll::Ready(output)) => return Poll::Ready(Ended::Returned(output)),
            Err(panic) => return Poll::Ready(Ended::Panicked(panic_text(panic))),
            Ok(Poll::Pending) => {}
        }
        if !std::mem::replace(&mut has_waited, true) {
            waits(open);
            if open.call().cancel.is_cancelled_or_wakes(context.waker()) {
                return Poll::Ready(Ended::Cancelled);
            }
        }
        Poll::Pending
    })
    .await;
    match in_listener(id, || future.set(None)) {
        Ok(()) => ended,
        Err(panic) => Ended::Panicked(panic_text(panic)),
    }
}
