//! Contexts for unit tests of listeners.

use std::fmt;
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, unbounded};
use keylane_source::Message;

use super::orderly::SUSPEND_DEFAULT;
use super::{AsyncBatch, AsyncContext, Batch, Context, Env, OrderlyContext};
use crate::outcome::Handled;
use crate::pipeline::{CancelSignal, Standalone};

/// Creates the arguments of any kind of listener, without a consumer, a thread or a runtime.
///
/// A message's attempt number is one more than its [redeliveries](Message::with_broker_redeliveries).
///
/// ```
/// use keylane::{Context, Handled, Message, Offset, Outcome, QueueId, TestCall};
///
/// fn handle(_message: &Message, context: &mut Context<'_>) -> Handled {
///     Ok(if context.attempt() < 3 { Outcome::Retry } else { Outcome::Done })
/// }
///
/// let message = Message::new(QueueId::new("orders", 0), Offset::ZERO).with_broker_redeliveries(2);
/// let call = TestCall::new([message.clone()]);
/// assert_eq!(handle(&message, &mut call.context()).unwrap(), Outcome::Done);
/// ```
#[doc(alias = "mock")]
pub struct TestCall {
    parts: Standalone,
    settled: (Sender<Handled>, Receiver<Handled>),
}

impl TestCall {
    /// Creates a call with these messages.
    ///
    /// # Panics
    ///
    /// If there is no message.
    pub fn new(messages: impl IntoIterator<Item = Message>) -> Self {
        let parts = Standalone::new(messages);
        assert!(!parts.call.is_empty(), "a call needs at least one message");
        Self { parts, settled: unbounded() }
    }

    /// Returns the context of the first message, for a blocking listener.
    pub fn context(&self) -> Context<'_> {
        Context {
            call: &self.parts.call,
            index: 0,
            env: self.env(),
            settled: Some(&self.settled.0),
            trace: None,
        }
    }

    /// Returns the messages for a batch listener.
    pub fn batch(&self) -> Batch<'_> {
        Batch { call: &self.parts.call, env: self.env() }
    }

    /// Returns the context for an orderly listener.
    pub fn orderly_context(&self) -> OrderlyContext {
        OrderlyContext::new(&self.parts.call, self.env(), SUSPEND_DEFAULT)
    }

    /// Returns the context of the first message, for an async listener.
    pub fn async_context(&self) -> AsyncContext {
        self.async_batch().context(0).clone()
    }

    /// Returns the messages for an async batch listener.
    pub fn async_batch(&self) -> AsyncBatch {
        let Standalone { call, shared, .. } = &self.parts;
        let context = |index| {
            AsyncContext::standalone(
                CancelSignal::new(shared, &call.run(index).epoch),
                call.messages[index].offset(),
                call.attempt(index),
            )
        };
        AsyncBatch {
            messages: call.messages.to_vec(),
            contexts: (0..call.len()).map(context).collect(),
        }
    }

    /// Cancels the call, as a stop does.
    pub fn cancel(&self) {
        self.parts.cancel();
    }

    /// Returns whether the listener has called `request_stop`.
    pub fn is_stop_requested(&self) -> bool {
        self.parts.shared.ending.requested().is_some()
    }

    /// Waits up to `timeout` for the result of the next [ticket](Context::defer) that is settled.
    pub fn ticket_result(&self, timeout: Duration) -> Option<Handled> {
        self.settled.1.recv_timeout(timeout).ok()
    }

    fn env(&self) -> Env<'_> {
        let Standalone { cell, shared, flow, .. } = &self.parts;
        Env { cell, shared, permit: None, flow }
    }
}

impl fmt::Debug for TestCall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("TestCall").field(&self.batch()).finish()
    }
}
