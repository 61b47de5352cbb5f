//! Async listeners: closures that return a future for each message or each batch.

use std::fmt;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Instant;

use keylane_source::{Message, Offset};

use super::message_trace::{BatchTrace, succeeded};
use super::{Batch, Context, Env, Factory, Futures, IntoListener};
use crate::error::Error;
use crate::outcome::{BatchHandled, Handled};
use crate::pipeline::{AsyncTask, Call, CancelReason, CancelSignal, Ended, Run};
use crate::telemetry::Spans;
#[cfg(feature = "opentelemetry")]
use crate::telemetry::Traces;

/// The default limit on concurrent futures.
const OPEN_MAX: usize = 1_000;

/// An async runtime that can spawn futures.
///
/// With the feature `tokio`, `tokio::runtime::Handle` implements this trait. For another runtime,
/// pass a type of your own to [`listen::async_each_on`](crate::listen::async_each_on):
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
    /// Spawns the future to run to completion, and returns immediately. If the executor shuts down
    /// and drops its futures, the consumer stops with an error.
    fn spawn(&self, future: impl Future<Output = ()> + Send + 'static);
}

/// Returns the caller's tokio runtime, or a configuration error outside of a runtime.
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

/// The [`Context`](crate::Context) of an async call.
///
/// It may outlive its call.
#[derive(Clone)]
pub struct AsyncContext {
    signal: Arc<CancelSignal>,
    offset: Offset,
    shard: usize,
    attempt: u32,
    deadline: Option<Instant>,
}

impl AsyncContext {
    pub(super) fn standalone(signal: CancelSignal, offset: Offset, attempt: u32) -> Self {
        Self { signal: Arc::new(signal), offset, shard: 0, attempt, deadline: None }
    }

    fn of_call(call: &Call, index: usize, env: Env<'_>) -> Self {
        Self {
            signal: Arc::new(call.cancel_signal(env.shared, index)),
            offset: call.messages[index].offset(),
            shard: env.cell.index,
            attempt: call.attempt(index),
            deadline: call.deadline(),
        }
    }

    /// Creates the context of the message at `index`. Reuses the task's `cached` signal, to avoid
    /// updating reference counts that all threads share.
    #[inline(always)]
    fn new(
        task: &AsyncTask,
        index: usize,
        run: &Run,
        cached: &mut Option<Arc<CancelSignal>>,
    ) -> Self {
        let epoch = &run.epoch;
        let signal =
            cached.get_or_insert_with(|| Arc::new(CancelSignal::new(task.shared(), epoch)));
        if !Arc::ptr_eq(&signal.epoch, epoch) {
            Arc::make_mut(signal).epoch = Arc::clone(epoch);
        }
        Self {
            signal: Arc::clone(signal),
            offset: task.call().messages[index].offset(),
            shard: task.shard(),
            attempt: task.call().attempt(index),
            deadline: task.call().deadline(),
        }
    }

    /// Returns the number of this attempt, starting at 1. Attempts in earlier processes are
    /// included if the source reports them.
    pub fn attempt(&self) -> u32 {
        self.attempt
    }

    /// Returns the zero-based index of the shard of the message's key.
    pub fn shard(&self) -> usize {
        self.shard
    }

    /// Returns the message's epoch, which increases each time a queue is assigned or reset.
    pub fn epoch(&self) -> u64 {
        self.signal.epoch.number
    }

    /// Returns whether the call [is cancelled](crate::Context::is_cancelled). The future is dropped
    /// after `revoke_timeout`, at the stop's deadline, at `call_timeout`, or when a newer message
    /// interrupts it.
    pub fn is_cancelled(&self) -> bool {
        self.signal.is_cancelled(self.deadline)
    }

    /// Returns why the call [is cancelled](Self::is_cancelled), if it is.
    pub fn cancel_reason(&self) -> Option<CancelReason> {
        self.signal.report(self.offset, self.deadline)
    }

    /// Requests a stop within `stop_timeout`. Does not block.
    pub fn request_stop(&self) {
        self.signal.shared.request_stop("requested by a listener");
    }
}

/// Creates an owned copy of a blocking call's context, which still observes its cancellation.
impl From<&Context<'_>> for AsyncContext {
    fn from(context: &Context<'_>) -> Self {
        Self::of_call(context.call, context.index, context.env)
    }
}

/// Creates an owned copy of a blocking call's messages and contexts.
impl From<&Batch<'_>> for AsyncBatch {
    fn from(batch: &Batch<'_>) -> Self {
        let context = |index| AsyncContext::of_call(batch.call, index, batch.env);
        Self { messages: batch.to_vec(), contexts: (0..batch.len()).map(context).collect() }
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

/// The messages of one async call, each with its [context](Self::context). Dereferences to a slice.
#[derive(Debug)]
pub struct AsyncBatch {
    pub(super) messages: Vec<Message>,
    pub(super) contexts: Vec<AsyncContext>,
}

impl AsyncBatch {
    /// Returns the context of the message at `index`.
    ///
    /// # Panics
    ///
    /// When `index` is not in the batch.
    pub fn context(&self, index: usize) -> &AsyncContext {
        &self.contexts[index]
    }

    /// Returns whether the call [is cancelled](crate::Context::is_cancelled) for any of its
    /// messages, which applies to the whole batch.
    pub fn is_cancelled(&self) -> bool {
        self.contexts.iter().any(AsyncContext::is_cancelled)
    }

    /// Returns why the call [is cancelled](Self::is_cancelled), if it is.
    pub fn cancel_reason(&self) -> Option<CancelReason> {
        self.contexts.iter().find_map(AsyncContext::cancel_reason)
    }
}

impl Deref for AsyncBatch {
    type Target = [Message];

    fn deref(&self) -> &[Message] {
        &self.messages
    }
}

impl<'a> IntoIterator for &'a AsyncBatch {
    type Item = &'a Message;
    type IntoIter = std::slice::Iter<'a, Message>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

/// Binds a listener's closure to its executor, once it is known whether its calls get spans.
type Bind = Box<dyn FnOnce(Spans) -> Result<Arc<dyn Futures>, Error> + Send + Sync>;

/// A listener that returns a future for each message or batch.
pub struct Async {
    bind: Bind,
    per_message: bool,
    is_per_key: bool,
    open_max: usize,
    spans: Spans,
}

impl Async {
    /// `start` returns the error if there is no executor.
    pub(super) fn each<Fut: Future<Output = Handled> + Send + 'static>(
        executor: Result<impl Executor, Error>,
        handle: impl Fn(Message, AsyncContext) -> Fut + Send + Sync + 'static,
    ) -> Self {
        let bind: Bind = Box::new(|_spans| {
            #[cfg(feature = "opentelemetry")]
            if let Some(traces) = _spans.into_traces() {
                return Ok(message_futures(executor?, traces.around_messages(handle)));
            }
            Ok(message_futures(executor?, handle))
        });
        Self::new(bind, true)
    }

    pub(super) fn batches<Fut: Future<Output = BatchHandled> + Send + 'static>(
        executor: Result<impl Executor, Error>,
        handle: impl Fn(AsyncBatch) -> Fut + Send + Sync + 'static,
    ) -> Self {
        let bind: Bind = Box::new(|_spans| {
            #[cfg(feature = "opentelemetry")]
            if let Some(traces) = _spans.into_traces() {
                return Ok(batch_futures(executor?, traces.around_batches(handle)));
            }
            Ok(batch_futures(executor?, handle))
        });
        Self::new(bind, false)
    }

    fn new(bind: Bind, per_message: bool) -> Self {
        Self { bind, per_message, is_per_key: false, open_max: OPEN_MAX, spans: Spans::default() }
    }

    pub(super) fn per_key(self) -> Self {
        Self { is_per_key: true, ..self }
    }

    /// Sets the maximum number of concurrent futures. Default: 1,000; at least 1. Set it to the
    /// size of your connection pool, or new messages queue behind the futures that wait for a
    /// connection.
    #[must_use]
    #[doc(alias("concurrency"))]
    pub fn open_max(mut self, futures: usize) -> Self {
        self.open_max = futures;
        self
    }

    /// Gives each message a span, or each batch a span with a link for each message. It is the
    /// current span whenever the future is polled.
    #[cfg(feature = "opentelemetry")]
    #[must_use]
    pub fn traced(self, traces: Traces) -> Self {
        Self { spans: traces.into(), ..self }
    }
}

impl fmt::Debug for Async {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Async").field("open_max", &self.open_max).finish_non_exhaustive()
    }
}

impl IntoListener for Async {
    fn into_factory(self) -> Result<Factory, Error> {
        if self.open_max == 0 {
            return Err(Error::config("open_max", 0, "at least 1"));
        }
        let factory = Factory::futures(self.per_message, self.open_max, (self.bind)(self.spans)?);
        Ok(if self.is_per_key { factory.per_key() } else { factory })
    }
}

fn message_futures<Fut: Future<Output = Handled> + Send + 'static>(
    executor: impl Executor,
    handle: impl Fn(Message, AsyncContext) -> Fut + Send + Sync + 'static,
) -> Arc<dyn Futures> {
    let handle = Arc::new(handle);
    Arc::new(Spawner { executor, run: move |task| run_messages(task, Arc::clone(&handle)) })
}

fn batch_futures<Fut: Future<Output = BatchHandled> + Send + 'static>(
    executor: impl Executor,
    handle: impl Fn(AsyncBatch) -> Fut + Send + Sync + 'static,
) -> Arc<dyn Futures> {
    let handle = Arc::new(handle);
    Arc::new(Spawner { executor, run: move |task| run_batches(task, Arc::clone(&handle)) })
}

/// Spawns `run` for each task.
struct Spawner<E, R> {
    executor: E,
    run: R,
}

impl<E, R, Fut> Futures for Spawner<E, R>
where
    E: Executor,
    R: Fn(AsyncTask) -> Fut + Send + Sync,
    Fut: Future<Output = ()> + Send + 'static,
{
    fn spawn(&self, task: AsyncTask) {
        self.executor.spawn((self.run)(task));
    }

    #[cfg(feature = "tokio")]
    fn responds_within(&self, timeout: std::time::Duration) -> bool {
        let (sender, receiver) = crossbeam_channel::bounded::<()>(0);
        self.executor.spawn(async move { drop(sender) });
        receiver.recv_timeout(timeout).is_err_and(|error| error.is_disconnected())
    }
}

async fn run_messages<Fut>(mut task: AsyncTask, handle: Arc<impl Fn(Message, AsyncContext) -> Fut>)
where
    Fut: Future<Output = Handled>,
{
    let mut signal = None;
    while task.next_call().await {
        while let Some(index) = task.start_message() {
            let context = AsyncContext::new(&task, index, task.current_run(), &mut signal);
            let trace = task
                .tracer()
                .and_then(|tracer| tracer.start(&task.call().messages[index], context.attempt));
            let ended = task.run(|task| handle(task.call().messages[index].clone(), context)).await;
            if let Some(trace) = trace {
                trace.finish(matches!(&ended, Ended::Returned(handled) if succeeded(handled)));
            }
            task.end_message(ended);
        }
    }
}

async fn run_batches<Fut>(mut task: AsyncTask, handle: Arc<impl Fn(AsyncBatch) -> Fut>)
where
    Fut: Future<Output = BatchHandled>,
{
    let mut signal = None;
    while task.next_call().await {
        if task.start_batch() {
            let messages: Vec<_> = task.call().messages.iter().map(Message::detach).collect();
            let mut own_signal = task
                .call()
                .interruption
                .as_ref()
                .map(|_| Arc::new(task.call().cancel_signal(task.shared(), 0)));
            let signal = if own_signal.is_some() { &mut own_signal } else { &mut signal };
            let contexts = (0..messages.len())
                .map(|index| AsyncContext::new(&task, index, task.call().run(index), signal))
                .collect();
            let trace = task.tracer().map(|tracer| BatchTrace::start(tracer, task.call()));
            let ended = task.run(|_| handle(AsyncBatch { messages, contexts })).await;
            if let (Some(trace), Ended::Returned(handled)) = (trace, &ended) {
                trace.finish(handled);
            }
            task.end_batch(ended);
        }
    }
}
