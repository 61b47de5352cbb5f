//! The steps between the engine's listener and a handler: decoding and spans.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use keylane::{
    AsyncBatch, AsyncContext, BatchHandled, BatchOutcome, BoxError, Bytes, Handled, Message,
    Outcome, Reply,
};
use serde::de::DeserializeOwned;
use tracing::{Instrument, Level, Span};

use crate::call::{BatchCall, Call, Shared};
use crate::reply::{self, NOT_CALLED};
use crate::schema::Schemas;

/// Decodes a message, or says why it is malformed.
pub(crate) type Decode<T> = Box<dyn Fn(&Message) -> Result<T, BoxError> + Send + Sync>;

/// Decodes a message, and drops the value.
pub(crate) type Verify = Arc<dyn Fn(&Message) -> Result<(), BoxError> + Send + Sync>;

pub(crate) fn payload(message: &Message) -> Result<&Bytes, BoxError> {
    let tombstone = "it has no payload, and the service does not accept tombstones";
    message.payload_bytes().ok_or_else(|| tombstone.into())
}

pub(crate) fn json<T: DeserializeOwned>(schemas: &mut Schemas) -> Decode<T> {
    let decoder = schemas.decoder();
    Box::new(move |message| decoder.parse(message, payload(message)?))
}

/// Extends a decoder, so that a message without a payload becomes `None`.
pub(crate) fn or_tombstone<T: 'static>(decode: Decode<T>) -> Decode<Option<T>> {
    Box::new(move |message| message.payload().map(|_| decode(message)).transpose())
}

/// The arguments of a batch handler.
type Arguments<T, S> = (Vec<T>, BatchCall<S>);

pub(crate) struct Intake<T, S> {
    pub(crate) decode: Decode<T>,
    /// Whether the decoder rejects invalid JSON, which makes a separate check of the routing fields
    /// unnecessary.
    pub(crate) parses_json: bool,
    /// Whether each call runs in an OpenTelemetry span.
    pub(crate) is_traced: bool,
    pub(crate) shared: Arc<Shared<S>>,
}

/// For each message of a batch, its outcome if it is withheld from the handler, or else `None`.
struct Withheld(Vec<Option<Outcome>>);

/// A call of each kind of handler. `convert` applies a reply to a number of messages.
impl<T, S> Intake<T, S> {
    pub(crate) fn run<H, F>(
        &self,
        handler: &H,
        message: Message,
        context: AsyncContext,
    ) -> impl Future<Output = Handled> + Send + use<T, S, H, F>
    where
        H: Fn(T, Call<S>) -> F,
        F: Future<Output: Reply<Outcome>> + Send,
    {
        let span = self.span(&message, &context, 1);
        let arguments = span.in_scope(|| self.message(message, context));
        let future = span.in_scope(|| arguments.map(|(value, call)| handler(value, call)));
        let handle = async move {
            match future {
                Ok(future) => reply::of_message(future.await),
                Err(outcome) => Ok(outcome),
            }
        };
        handle.instrument(span)
    }

    pub(crate) fn run_blocking<R: Reply<Outcome>>(
        &self,
        handler: &impl Fn(T, Call<S>) -> R,
        message: Message,
        context: AsyncContext,
    ) -> Handled {
        let _span = self.span(&message, &context, 1).entered();
        match self.message(message, context) {
            Ok((value, call)) => reply::of_message(handler(value, call)),
            Err(outcome) => Ok(outcome),
        }
    }

    pub(crate) fn run_batch<H, F>(
        &self,
        handler: &H,
        convert: fn(F::Output, usize) -> BatchHandled,
        batch: &AsyncBatch,
    ) -> impl Future<Output = BatchHandled> + Send + use<T, S, H, F>
    where
        H: Fn(Vec<T>, BatchCall<S>) -> F,
        F: Future + Send,
    {
        let span = self.span(&batch[0], batch.context(0), batch.len());
        let (arguments, withheld) = span.in_scope(|| self.batch(batch));
        let size = arguments.as_ref().map_or(0, |(values, _)| values.len());
        let future = span.in_scope(|| arguments.map(|(values, call)| handler(values, call)));
        let handle = async move {
            let handled = match future {
                Some(future) => Some(convert(future.await, size)),
                None => None,
            };
            withheld.finish_batch(handled)
        };
        handle.instrument(span)
    }

    pub(crate) fn run_blocking_batch<R>(
        &self,
        handler: &impl Fn(Vec<T>, BatchCall<S>) -> R,
        convert: fn(R, usize) -> BatchHandled,
        batch: &AsyncBatch,
    ) -> BatchHandled {
        let _span = self.span(&batch[0], batch.context(0), batch.len()).entered();
        let (arguments, withheld) = self.batch(batch);
        let handled = arguments.map(|(values, call)| {
            let size = values.len();
            convert(handler(values, call), size)
        });
        withheld.finish_batch(handled)
    }
}

impl<T, S> Intake<T, S> {
    /// Creates the `tracing` span of a call.
    fn span(&self, first: &Message, context: &AsyncContext, messages: usize) -> Span {
        // Return early, or tracing's `log` feature would log every span in a program without a
        // subscriber.
        if !tracing::span_enabled!(Level::INFO) {
            return Span::none();
        }
        let (queue, offset, attempt) = (first.queue(), first.offset().get(), context.attempt());
        if self.is_traced {
            // tracing-opentelemetry nests this under the current OpenTelemetry span.
            tracing::info_span!("call", %queue, offset, attempt, messages)
        } else {
            tracing::info_span!(parent: None, "call", %queue, offset, attempt, messages)
        }
    }

    /// Returns a handler's arguments, or the outcome of a malformed message.
    fn message(&self, message: Message, context: AsyncContext) -> Result<(T, Call<S>), Outcome> {
        let call = Call::of(Arc::clone(&self.shared), message, context);
        Ok((self.value(call.message())?, call))
    }

    fn value(&self, message: &Message) -> Result<T, Outcome> {
        let routing = &self.shared.routing;
        if (!self.parses_json || routing.decodes_keys())
            && let Err(reason) = routing.check(message)
        {
            return Err(Outcome::Malformed(format!("malformed message: {reason}")));
        }
        (self.decode)(message)
            .map_err(|error| Outcome::Malformed(format!("malformed message: {error:#}")))
    }

    /// Returns a batch handler's arguments, unless every message is withheld. Once a message is
    /// withheld, so are the later messages of its key, to preserve their order.
    ///
    /// Handlers group a batch by the visible key. So if an entity's messages have different visible
    /// keys, the batch includes only those that have the same key as the entity's first message.
    fn batch(&self, batch: &AsyncBatch) -> (Option<Arguments<T, S>>, Withheld) {
        let (mut values, mut calls, mut withheld) = (Vec::new(), Vec::new(), Vec::new());
        let mut blocked = HashSet::new();
        let has_merged = batch.iter().any(|message| self.shared.routing.may_be_merged(message));
        let mut shown_keys = HashMap::new();
        for (index, message) in batch.iter().enumerate() {
            let context = batch.context(index).clone();
            let call = Call::of(Arc::clone(&self.shared), message.clone(), context);
            let key = || call.ordering_key().map(Vec::from).unwrap_or_default();
            let shown = || call.key().map(Vec::from);
            let is_blocked = (!blocked.is_empty() && blocked.contains(&key()))
                || (has_merged
                    && shown_keys.entry(key()).or_insert_with(shown).as_deref() != call.key());
            match if is_blocked { Err(NOT_CALLED) } else { self.value(call.message()) } {
                Ok(value) => {
                    values.push(value);
                    calls.push(call);
                    withheld.push(None);
                }
                Err(outcome) => {
                    blocked.insert(key());
                    withheld.push(Some(outcome));
                }
            }
        }
        ((!calls.is_empty()).then(|| (values, BatchCall::new(calls))), Withheld(withheld))
    }
}

impl Withheld {
    /// Merges the handler's result, if it was called, with the outcomes of the withheld messages.
    fn finish_batch(self, handled: Option<BatchHandled>) -> BatchHandled {
        let Self(withheld) = self;
        let called = withheld.iter().filter(|outcome| outcome.is_none()).count();
        let outcome = handled.unwrap_or(Ok(BatchOutcome::Done))?;
        if called == withheld.len() {
            return Ok(outcome);
        }
        let mut results = per_message(outcome, called)?.into_iter();
        let result = |own: Option<Outcome>| own.map(Ok).or_else(|| results.next());
        let all = withheld.into_iter().map(result).map(|it| it.unwrap_or(Ok(NOT_CALLED)));
        Ok(BatchOutcome::Each(all.collect()))
    }
}

/// Expands a batch outcome into a result per message. The list omits trailing messages that the
/// handler did not reach.
fn per_message(outcome: BatchOutcome, messages: usize) -> Result<Vec<Handled>, BoxError> {
    let done = |count| (0..count).map(|_| Ok(Outcome::Done));
    Ok(match outcome {
        BatchOutcome::Done => done(messages).collect(),
        BatchOutcome::DoneFirst(count) if (1..=messages).contains(&count) => done(count).collect(),
        BatchOutcome::FailedAt { index, error } if index < messages => {
            done(index).chain([Err(error)]).collect()
        }
        BatchOutcome::Each(each) if each.len() == messages => each,
        BatchOutcome::TryLater(delay) => {
            (0..messages).map(|_| Ok(Outcome::TryLater(delay))).collect()
        }
        _ => return Err(format!("the handler's result does not fit {messages} messages").into()),
    })
}
