//! The listener traits and their contexts, and the engine's internal interface to them.
//!
//! [`listen`](crate::listen) wraps the user's closures and instances. The engine calls blocking
//! listeners through [`Work`], which handles a call's messages and records a verdict for each.

use std::fmt;
use std::ops::{Deref, Range};
use std::sync::Arc;

use keylane_source::{Message, QueueId, SourceWaker};

use crate::config::{Ceiling, Config};
use crate::error::Error;
use crate::outcome::{BatchHandled, BoxError, Deferred, Handled, Outcome};
use crate::pipeline::{
    AsyncTask, Call, CancelReason, CancelSignal, Flow, Permit, Reply, Resolution, RunCursor,
    ShardCell, Shared, Verdict, Verdicts,
};
#[cfg(feature = "opentelemetry")]
use crate::telemetry::{Traced, Traces};
use crate::text::error_chain;
use crate::ticket::Ticket;
use crate::time::Clock;

mod future;
mod handler;
mod kinds;
pub mod listen;
mod message_trace;
mod orderly;
mod per_key;
mod per_shard;
mod stateful;
mod test_call;

pub use future::{AsyncBatch, AsyncContext, Executor};
pub(crate) use message_trace::Tracer;
use message_trace::{Deferrable, Tracing};
pub(crate) use orderly::PerOrderly;
#[cfg(test)]
pub(crate) use orderly::settle as settle_orderly;
pub use orderly::{OrderlyContext, OrderlyListener, OrderlyStatus};
#[doc(hidden)]
pub use per_key::for_all;
pub(crate) use per_shard::is_default_hook;
pub use test_call::TestCall;

/// A listener that handles one message at a time. [`listen::per_shard`] creates one instance per
/// shard, so it can keep state without a lock.
///
/// An instance is called only on its shard's thread, one call at a time. It sees all messages of
/// its keys, and no other shard sees any of them.
///
/// **After a panic** in one of its methods, the instance is dropped and a new one is created,
/// because its state may be inconsistent. No hook runs then, so store a message's effects before
/// its call returns, and use the hooks only to evict or release.
#[doc(alias("handler"))]
pub trait Listener: Send + 'static {
    /// Handles one message. `Ok` carries its outcome; an `Err` or a panic is a failed attempt.
    ///
    /// # Errors
    ///
    /// Any error; its text appears in events and logs.
    fn on_message(&mut self, message: &Message, context: &mut Context<'_>) -> Handled;

    /// Called on the shard's thread when a queue's epoch has ended, because the queue was revoked,
    /// lost or reset. No message of the queue is delivered until its next epoch, and this hook runs
    /// before any such message.
    ///
    /// Implement it to evict that queue's data and keep the instance. Without it, an instance that
    /// has handled a message of the queue gets [`on_stop`](Self::on_stop) and is dropped, and the
    /// shard's next message creates a new one.
    ///
    /// If this instance has handled a message of the queue, a revocation waits for the hook before
    /// it releases the queue, within [`revoke_timeout`](crate::ConsumerBuilder::revoke_timeout). A
    /// queue that was lost may already have another owner.
    fn on_revoked(&mut self, queue: QueueId) {
        let _ = queue;
        per_shard::default_hook();
    }

    /// Called as the last call to this instance: when the consumer stops, or before a
    /// [revocation](Self::on_revoked) replaces it. It is not called if the shard is abandoned at the
    /// deadline because a call does not return. Does nothing by default.
    fn on_stop(&mut self) {}
}

/// A listener that handles several messages at a time. [`listen::per_shard`] creates one
/// instance per shard. See [`Listener`] about threads, state and panics.
pub trait BatchListener: Send + 'static {
    /// Handles up to `batch_max` messages. A key may have several of them, which are in order.
    ///
    /// # Errors
    ///
    /// Any error. A batch that fails as a whole, or panics, does not count as an attempt. The batch
    /// is split until each message has succeeded or has failed alone, and only that failure counts.
    fn on_batch(&mut self, batch: &Batch<'_>) -> BatchHandled;

    /// Called when a queue's epoch has ended. See [`Listener::on_revoked`].
    fn on_revoked(&mut self, queue: QueueId) {
        let _ = queue;
        per_shard::default_hook();
    }

    /// Called when the consumer stops. See [`Listener::on_stop`].
    fn on_stop(&mut self) {}
}

/// The context of a call: attempt, cancellation and deferred completion.
pub struct Context<'a> {
    call: &'a Call,
    index: usize,
    env: Env<'a>,
    /// In a [`TestCall`], the channel that receives the results of tickets. Otherwise `None`.
    settled: Option<&'a crossbeam_channel::Sender<Handled>>,
    trace: Option<&'a Arc<Deferrable>>,
}

impl Context<'_> {
    /// Returns the number of this attempt, starting at 1. Attempts in earlier processes are
    /// included if the source reports them.
    pub fn attempt(&self) -> u32 {
        self.call.attempt(self.index)
    }

    /// Returns the zero-based index of the shard of the message's key. It does not identify a
    /// thread: several calls of one shard may run at the same time, unless
    /// [`pin_shards`](crate::ConsumerBuilder::pin_shards) is set or the listener has an instance
    /// per shard.
    pub fn shard(&self) -> usize {
        self.env.cell.index
    }

    /// Returns the message's epoch, which increases each time a queue is assigned or reset.
    pub fn epoch(&self) -> u64 {
        self.call.run(self.index).epoch.number
    }

    /// Returns whether the call should end early: on shutdown (not a drain), when its queue is
    /// revoked or lost, or on a timeout. Return an error then, because a success can still be
    /// committed. The error does not count as an attempt, except after a timeout.
    pub fn is_cancelled(&self) -> bool {
        let Shared { gate, clock, .. } = &**self.env.shared;
        CancelReason::of(gate, &self.call.run(self.index).epoch).is_some()
            || CancelReason::of_deadline(self.call.deadline(), *clock).is_some()
    }

    /// Returns why the call [is cancelled](Self::is_cancelled), if it is.
    pub fn cancel_reason(&self) -> Option<CancelReason> {
        self.call
            .report_cancel_reason(self.index, &self.env.shared.gate)
            .or_else(|| CancelReason::of_deadline(self.call.deadline(), self.env.shared.clock))
    }

    /// Defers the message, so that it can be finished later from any thread. Keep the ticket, and
    /// return the outcome from the listener.
    ///
    /// ```
    /// # use keylane::{listen, Outcome};
    /// # let (sender, receiver) = std::sync::mpsc::channel();
    /// let listener = listen::each(move |message, context| {
    ///     let (ticket, deferred) = context.defer();
    ///     sender.send((message.detach(), ticket))?;
    ///     Ok(deferred)
    /// });
    /// # drop((listener, receiver));
    /// ```
    pub fn defer(&mut self) -> (Ticket, Outcome) {
        let cell = Arc::clone(self.env.cell);
        let signal = CancelSignal::new(self.env.shared, &self.call.run(self.index).epoch);
        let id = cell.new_ticket(self.call.number);
        let has_permit = self.env.permit.is_some();
        if let Some(permit) = self.env.permit {
            cell.shard.lock().ticket_permits.keep(id, Arc::clone(permit));
        }
        let settled = self.settled.cloned();
        let trace = self.trace.cloned();
        let offset = self.call.messages[self.index].offset();
        let settle = move |signal: &CancelSignal, handled| {
            // Settle the trace first, so that a stop that waits for this ticket also flushes its
            // trace.
            trace.into_iter().for_each(|trace| trace.settle(&handled));
            let permit = has_permit.then(|| cell.shard.lock().ticket_permits.take(id));
            match settled {
                None => cell.settle_ticket(signal, id, offset, handled),
                Some(settled) => drop(settled.send(handled)),
            }
            drop(permit);
        };
        let ticket = Ticket::new(signal, offset, self.call.deadline(), settle);
        (ticket, Outcome::Deferred(Deferred(id)))
    }

    /// Requests a stop within `stop_timeout`. Does not block.
    pub fn request_stop(&self) {
        self.env.shared.request_stop("requested by a listener");
    }
}

impl fmt::Debug for Context<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Context")
            .field("shard", &self.shard())
            .field("attempt", &self.attempt())
            .finish_non_exhaustive()
    }
}

/// The messages of one call and their context. Dereferences to a slice.
pub struct Batch<'a> {
    call: &'a Call,
    env: Env<'a>,
}

impl Batch<'_> {
    /// Returns the number of this attempt for the message at `index`, starting at 1.
    ///
    /// # Panics
    ///
    /// When `index` is not in the batch.
    pub fn attempt(&self, index: usize) -> u32 {
        self.call.attempt(index)
    }

    /// Returns the epoch of the message at `index`, which increases each time a queue is assigned
    /// or reset.
    ///
    /// # Panics
    ///
    /// When `index` is not in the batch.
    pub fn epoch(&self, index: usize) -> u64 {
        self.call.run(index).epoch.number
    }

    /// Returns the zero-based index of the shard of the messages' keys; see [`Context::shard`].
    pub fn shard(&self) -> usize {
        self.env.cell.index
    }

    /// Returns whether the call [is cancelled](Context::is_cancelled) for any of its messages,
    /// which applies to the whole batch.
    pub fn is_cancelled(&self) -> bool {
        let Shared { gate, clock, .. } = &**self.env.shared;
        self.call.cancel_reason(gate).is_some()
            || CancelReason::of_deadline(self.call.deadline(), *clock).is_some()
    }

    /// Returns why the call [is cancelled](Self::is_cancelled), if it is.
    pub fn cancel_reason(&self) -> Option<CancelReason> {
        let gate = &self.env.shared.gate;
        let reported = || (0..self.len()).find_map(|at| self.call.report_cancel_reason(at, gate));
        self.call
            .cancel_reason(gate)
            .map(|reason| reported().unwrap_or(reason))
            .or_else(|| CancelReason::of_deadline(self.call.deadline(), self.env.shared.clock))
    }

    /// Requests a stop within `stop_timeout`. Does not block.
    pub fn request_stop(&self) {
        self.env.shared.request_stop("requested by a listener");
    }
}

impl Deref for Batch<'_> {
    type Target = [Message];

    fn deref(&self) -> &[Message] {
        &self.call.messages
    }
}

impl<'a> IntoIterator for &'a Batch<'_> {
    type Item = &'a Message;
    type IntoIter = std::slice::Iter<'a, Message>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

impl fmt::Debug for Batch<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter()).finish()
    }
}

/// A listener that [`start`](crate::ConsumerBuilder::start) accepts, as created by
/// [`listen`](crate::listen).
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a listener",
    note = "wrap a blocking function in `listen::handler(function)`, an async one in \
            `listen::async_handler(state, function)`, or a `Listener` in `listen::per_shard(|_| …)`"
)]
pub trait IntoListener {
    #[doc(hidden)]
    fn into_factory(self) -> Result<Factory, Error>;
}

/// Creates a shard's listener instance, at startup and after a panic.
#[derive(Clone)]
pub struct Factory {
    pub(crate) make: Arc<dyn Fn(usize) -> Made + Send + Sync>,
    /// Whether the listener handles one message at a time.
    pub(crate) per_message: bool,
    /// Whether each call must have messages of only one lane.
    pub(crate) one_lane: bool,
    /// Whether each call takes all waiting messages of one key. It implies `one_lane`.
    pub(crate) is_per_key: bool,
    /// Whether all threads call the same closure, so that any thread may handle any message.
    pub(crate) is_shared: bool,
    /// Whether an instance can be used only on the thread that created it.
    pub(crate) is_thread_bound: bool,
    /// Whether the end of any epoch drops the instance, in place of its `on_revoked` hook.
    pub(crate) drops_on_revoke: bool,
    /// The async listener, or `None` for a blocking one. If set, `make` is never called.
    pub(crate) futures: Option<Arc<dyn Futures>>,
    /// The maximum number of concurrent futures, or `None` for a blocking listener.
    pub(crate) open_max: Option<usize>,
    /// The source's tracer, for async listeners. For blocking listeners, `make` applies it.
    pub(crate) tracer: Option<Tracer>,
}

/// A listener's instance, or the text of its factory's error.
pub(crate) type Made = Result<Box<dyn Work>, String>;

fn creation_error(error: BoxError) -> String {
    format!("failed: {}", error_chain(&*error))
}

/// An async listener and its executor.
pub(crate) trait Futures: Send + Sync {
    fn spawn(&self, task: AsyncTask);

    /// Returns whether the executor runs a new task while the calling thread blocks.
    #[cfg(feature = "tokio")]
    fn responds_within(&self, timeout: std::time::Duration) -> bool;
}

impl Factory {
    pub(crate) fn ceiling(&self, config: &Config) -> Ceiling {
        match self.open_max {
            Some(calls) => Ceiling { option: "open_max", calls },
            None => Ceiling { option: "shards", calls: config.shards },
        }
    }

    /// Reports calls to the source's tracer, if it has one.
    pub(crate) fn with_tracer(self, tracer: Option<Tracer>) -> Self {
        let Some(tracer) = tracer else { return self };
        let (make, shared) = (self.make, Arc::clone(&tracer));
        let make = Arc::new(move |shard| Ok(make(shard)?.with_tracer(Arc::clone(&shared))));
        Self { make, tracer: Some(tracer), ..self }
    }

    /// Creates the flow control for this listener's calls.
    pub(crate) fn flow_control(&self, config: &Config, waker: &SourceWaker) -> Arc<Flow> {
        let batch_max = if self.per_message { 1 } else { config.batch_max };
        let time = (Clock.now(), Clock.unix());
        Arc::new(Flow::new(config, self.ceiling(config), batch_max, waker.clone(), time))
    }

    fn per_message(make: impl Fn(usize) -> Made + Send + Sync + 'static) -> Self {
        Self {
            make: Arc::new(make),
            per_message: true,
            one_lane: false,
            is_per_key: false,
            is_shared: false,
            is_thread_bound: false,
            drops_on_revoke: false,
            futures: None,
            open_max: None,
            tracer: None,
        }
    }

    fn per_batch(make: impl Fn(usize) -> Made + Send + Sync + 'static) -> Self {
        Self { per_message: false, ..Self::per_message(make) }
    }

    fn orderly(make: impl Fn(usize) -> Made + Send + Sync + 'static) -> Self {
        Self { one_lane: true, ..Self::per_batch(make) }
    }

    pub(crate) fn per_key(self) -> Self {
        Self { one_lane: true, is_per_key: true, ..self }
    }

    pub(crate) fn is_orderly(&self) -> bool {
        self.one_lane && !self.is_per_key
    }

    fn shared(self) -> Self {
        Self { is_shared: true, ..self }
    }

    fn futures(per_message: bool, open_max: usize, futures: Arc<dyn Futures>) -> Self {
        let make = |_| -> Made { unreachable!("futures handle the calls") };
        Self {
            per_message,
            futures: Some(futures),
            open_max: Some(open_max),
            ..Self::per_message(make)
        }
    }
}

impl fmt::Debug for Factory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Factory")
    }
}

/// The shard, shared state, permit and flow control with which a call runs.
#[derive(Clone, Copy)]
pub(crate) struct Env<'a> {
    pub(crate) cell: &'a Arc<ShardCell>,
    pub(crate) shared: &'a Arc<Shared>,
    pub(crate) permit: Option<&'a Arc<Permit>>,
    pub(crate) flow: &'a Flow,
}

/// The engine's interface to all blocking listeners.
pub(crate) trait Work: Send {
    /// Handles this range of the call's messages, and records their verdicts. A batch listener
    /// always handles the whole call. If this panics, the call's cursor identifies the message.
    fn run(&mut self, call: &Call, messages: Range<usize>, env: Env<'_>, verdicts: &mut Verdicts);

    /// Records the verdicts after [`run`](Self::run) has panicked. Returns the index at which to
    /// call `run` again, or `None` if the call is over.
    fn blame(&mut self, call: &Call, error: &str, verdicts: &mut Verdicts) -> Option<usize>;

    fn on_revoked(&mut self, queue: QueueId);

    fn on_stop(&mut self);

    fn with_tracer(self: Box<Self>, tracer: Tracer) -> Box<dyn Work>;

    #[cfg(feature = "opentelemetry")]
    fn with_spans(self: Box<Self>, traces: Traces) -> Box<dyn Work>;
}

pub(crate) struct PerMessage<L>(pub(crate) L);

impl<L: Listener> Work for PerMessage<L> {
    fn run(&mut self, call: &Call, messages: Range<usize>, env: Env<'_>, verdicts: &mut Verdicts) {
        let mut run = RunCursor::default();
        let (all, runs) = (&call.messages[..], &call.runs[..]);
        for index in messages {
            if !call.advance_to(index) {
                return;
            }
            // End the call early if a message did not succeed, because active flow control must see
            // that result before the next message starts.
            if !env.flow.is_idle()
                && index > 0
                && !(verdicts.all_done() && call.may_continue(env.flow, env.shared.clock))
            {
                return verdicts.return_from(call, index);
            }
            if !verdicts.admits(call, index) {
                continue;
            }
            // A pause, stop or revocation waits for the whole call. So check for these again before
            // each message, and return the remaining messages instead of handling them.
            if !env.shared.gate.admits() {
                return verdicts.return_from(call, index);
            }
            let epoch = &run.at(runs, index).epoch;
            if !epoch.is_open() {
                verdicts.decide(call, index, Verdict::Returned);
                continue;
            }
            call.count_delivered(1);
            let mut context = Context { call, index, env, settled: None, trace: None };
            match self.0.on_message(&all[index], &mut context) {
                Ok(Outcome::Done) if epoch.reported_losses.is_empty() => {}
                handled => match Reply::of(handled) {
                    Err(ticket) => verdicts.decide(call, index, Verdict::Deferred(ticket)),
                    Ok(reply) => {
                        let reply = reply.unless_lost(epoch, all[index].offset());
                        let affects_others = reply.affects_others();
                        verdicts.reply(call, index, reply);
                        if affects_others {
                            return verdicts.return_from(call, index + 1);
                        }
                    }
                },
            }
        }
    }

    fn blame(&mut self, call: &Call, error: &str, verdicts: &mut Verdicts) -> Option<usize> {
        let at = call.cursor();
        verdicts.decide(call, at, Resolution::panicked(error).into());
        Some(at + 1)
    }

    fn on_revoked(&mut self, queue: QueueId) {
        self.0.on_revoked(queue);
    }

    fn on_stop(&mut self) {
        self.0.on_stop();
    }

    fn with_tracer(self: Box<Self>, tracer: Tracer) -> Box<dyn Work> {
        Box::new(PerMessage(Tracing::<dyn Listener>::new(Box::new(self.0), tracer)))
    }

    #[cfg(feature = "opentelemetry")]
    fn with_spans(self: Box<Self>, traces: Traces) -> Box<dyn Work> {
        Box::new(PerMessage(Traced::<dyn Listener>::new(Box::new(self.0), traces)))
    }
}

pub(crate) struct PerBatch<L>(pub(crate) L);

impl<L: BatchListener> Work for PerBatch<L> {
    fn run(&mut self, call: &Call, _all: Range<usize>, env: Env<'_>, verdicts: &mut Verdicts) {
        call.count_delivered(call.len());
        match self.0.on_batch(&Batch { call, env }) {
            Ok(outcome) => verdicts.batch(call, outcome),
            Err(error) => verdicts.batch_error(call, error),
        }
    }

    fn blame(&mut self, call: &Call, error: &str, verdicts: &mut Verdicts) -> Option<usize> {
        verdicts.clear();
        verdicts.failed_whole(call, error, true);
        None
    }

    fn on_revoked(&mut self, queue: QueueId) {
        self.0.on_revoked(queue);
    }

    fn on_stop(&mut self) {
        self.0.on_stop();
    }

    fn with_tracer(self: Box<Self>, tracer: Tracer) -> Box<dyn Work> {
        Box::new(PerBatch(Tracing::<dyn BatchListener>::new(Box::new(self.0), tracer)))
    }

    #[cfg(feature = "opentelemetry")]
    fn with_spans(self: Box<Self>, traces: Traces) -> Box<dyn Work> {
        Box::new(PerBatch(Traced::<dyn BatchListener>::new(Box::new(self.0), traces)))
    }
}
