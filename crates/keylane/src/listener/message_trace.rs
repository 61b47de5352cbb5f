//! Reports calls to the source's [`MessageTracer`].
//!
//! A blocking listener is wrapped when it is created, so there is no cost without a tracer.

use std::sync::{Arc, OnceLock};

use keylane_source::{Message, MessageTrace, MessageTracer, QueueId};

use super::{
    Batch, BatchListener, Context, Listener, OrderlyContext, OrderlyListener, OrderlyStatus,
};
use crate::outcome::{BatchHandled, BatchOutcome, Handled, Outcome};
use crate::pipeline::Call;

pub(crate) type Tracer = Arc<dyn MessageTracer>;

pub(super) fn succeeded(handled: &Handled) -> bool {
    matches!(handled, Ok(Outcome::Done | Outcome::DoneWith(_)))
}

/// A listener whose calls are traced. `L` is a trait object, so that wrapping a listener does not
/// instantiate generic types endlessly.
pub(super) struct Tracing<L: ?Sized> {
    listener: Box<L>,
    tracer: Tracer,
}

impl<L: ?Sized> Tracing<L> {
    pub(super) fn new(listener: Box<L>, tracer: Tracer) -> Self {
        Self { listener, tracer }
    }
}

/// The trace of a call that may be deferred. It finishes when the call and its ticket have both
/// ended.
pub(super) struct Deferrable {
    trace: Option<MessageTrace>,
    /// Whether the call succeeded, or `None` if the listener deferred the message. Unset after a
    /// panic.
    returned: OnceLock<Option<bool>>,
    settled: OnceLock<bool>,
}

impl Deferrable {
    pub(super) fn settle(&self, handled: &Handled) {
        self.settled.get_or_init(|| succeeded(handled));
    }
}

impl Drop for Deferrable {
    fn drop(&mut self) {
        let result = self.returned.get().and_then(|result| result.or(self.settled.get().copied()));
        if let Some(trace) = self.trace.take() {
            trace.finish(result == Some(true));
        }
    }
}

/// The traces of a batch's messages, in order.
pub(super) struct BatchTrace(Vec<Option<MessageTrace>>);

impl BatchTrace {
    pub(super) fn start(tracer: &Tracer, call: &Call) -> Self {
        let messages = call.messages.iter().enumerate();
        Self(messages.map(|(index, message)| tracer.start(message, call.attempt(index))).collect())
    }

    /// Finishes each message's trace. As in the engine, an outcome with an invalid index or length
    /// fails the whole batch.
    pub(super) fn finish(self, handled: &BatchHandled) {
        let len = self.0.len();
        self.finish_each(|index| match handled {
            Ok(BatchOutcome::Done) => true,
            Ok(BatchOutcome::DoneFirst(count)) => index < *count && *count <= len,
            Ok(BatchOutcome::FailedAt { index: failed, .. }) => index < *failed && *failed < len,
            Ok(BatchOutcome::Each(each)) => each.len() == len && succeeded(&each[index]),
            Ok(BatchOutcome::TryLater(_)) | Err(_) => false,
        });
    }

    fn finish_each(self, has_succeeded: impl Fn(usize) -> bool) {
        for (index, trace) in self.0.into_iter().enumerate() {
            trace.into_iter().for_each(|trace| trace.finish(has_succeeded(index)));
        }
    }
}

impl Listener for Tracing<dyn Listener> {
    fn on_message(&mut self, message: &Message, context: &mut Context<'_>) -> Handled {
        let trace = self.tracer.start(message, context.attempt());
        let (returned, settled) = Default::default();
        let trace = Arc::new(Deferrable { trace, returned, settled });
        let mut context = Context { trace: Some(&trace), ..*context };
        let handled = self.listener.on_message(message, &mut context);
        let is_deferred = matches!(handled, Ok(Outcome::Deferred(_)));
        trace.returned.get_or_init(|| (!is_deferred).then(|| succeeded(&handled)));
        handled
    }

    fn on_revoked(&mut self, queue: QueueId) {
        self.listener.on_revoked(queue);
    }

    fn on_stop(&mut self) {
        self.listener.on_stop();
    }
}

impl BatchListener for Tracing<dyn BatchListener> {
    fn on_batch(&mut self, batch: &Batch<'_>) -> BatchHandled {
        let trace = BatchTrace::start(&self.tracer, batch.call);
        let handled = self.listener.on_batch(batch);
        trace.finish(&handled);
        handled
    }

    fn on_revoked(&mut self, queue: QueueId) {
        self.listener.on_revoked(queue);
    }

    fn on_stop(&mut self) {
        self.listener.on_stop();
    }
}

impl OrderlyListener for Tracing<dyn OrderlyListener> {
    fn consume(&mut self, messages: &[Message], context: &mut OrderlyContext) -> OrderlyStatus {
        // The context has only the first message's attempt number. The other messages have not
        // failed in this consumer, so use the attempt counts that the source reports for them.
        let start = |(index, message): (usize, &Message)| {
            let attempt = if index == 0 {
                context.attempt()
            } else {
                message.broker_redeliveries().saturating_add(1)
            };
            self.tracer.start(message, attempt)
        };
        let trace = BatchTrace(messages.iter().enumerate().map(start).collect());
        let status = self.listener.consume(messages, context);
        trace.finish_each(|_| matches!(status, OrderlyStatus::Success | OrderlyStatus::Commit));
        status
    }

    fn on_revoked(&mut self, queue: QueueId) {
        self.listener.on_revoked(queue);
    }

    fn on_stop(&mut self) {
        self.listener.on_stop();
    }
}
