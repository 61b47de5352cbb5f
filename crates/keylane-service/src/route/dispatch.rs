//! The listener of a service, which calls the handler of each message's topic.

use std::collections::BTreeMap;
use std::sync::Arc;

use keylane::{
    AsyncBatch, AsyncContext, BatchHandled, BatchOutcome, ConsumerBuilder, Handled, Message,
    Outcome, listen,
};

use super::handler::{Boxed, Function};
use super::threads::Threads;
use super::wiring::{Started, Wiring, start};
use super::{Bind, Bound};
use crate::intake::{Decode, Intake};

/// What a route's handler gets from its service.
pub(crate) struct Binding<'a, S> {
    topic: &'a str,
    state: Arc<S>,
    wiring: &'a Wiring,
}

impl<S> Binding<'_, S> {
    pub(super) fn intake<T>(self, decode: Decode<T>, parses_json: bool) -> Intake<T, S> {
        self.wiring.intake(self.topic, self.state, decode, parses_json)
    }
}

type AsyncFunction = Function<Boxed<Handled>, Boxed<BatchHandled>>;

struct Handlers(BTreeMap<String, AsyncFunction>);

pub(crate) fn no_route(message: &Message) -> String {
    format!("the topic {:?} has no route", message.topic())
}

/// Returns the outcome of a message whose topic has no route.
fn unrouted(message: &Message) -> Outcome {
    match message.queue().topic().starts_with("%RETRY%") {
        // RocketMQ's retry topic can hold messages of a topic that the group no longer reads.
        true => Outcome::Malformed(no_route(message)),
        // The program's own source reads the wrong topic, whose messages must stay unfinished.
        false => Outcome::Stop(no_route(message)),
    }
}

impl Handlers {
    fn message(&self, message: Message, context: AsyncContext) -> Boxed<Handled> {
        match self.0.get(message.topic()) {
            Some(Function::Each(handler)) => handler(message, context),
            Some(Function::Batches(_)) => {
                unreachable!("a batch route makes the listener take batches")
            }
            None => Box::pin(std::future::ready(Ok(unrouted(&message)))),
        }
    }

    /// Handles a batch. The engine fills it from one topic, and with only one message if the route
    /// takes no batches.
    fn batch(&self, batch: AsyncBatch) -> Boxed<BatchHandled> {
        match self.0.get(batch[0].topic()) {
            Some(Function::Batches(handler)) => handler(batch),
            Some(Function::Each(handler)) => {
                let handled = handler(batch[0].clone(), batch.context(0).clone());
                Box::pin(async move { Ok(BatchOutcome::Each(vec![handled.await])) })
            }
            None => {
                let outcomes = batch.iter().map(|message| Ok(unrouted(message))).collect();
                Box::pin(std::future::ready(Ok(BatchOutcome::Each(outcomes))))
            }
        }
    }
}

/// Moves a blocking handler's calls to `threads`, where they cannot delay another route.
fn to_async(handler: Bound, threads: &Arc<Threads>) -> AsyncFunction {
    let threads = Arc::clone(threads);
    match handler {
        Bound::Async(handler) => handler,
        Bound::Blocking(Function::Each(call)) => {
            Function::Each(Arc::new(move |message, context| {
                let call = Arc::clone(&call);
                threads.run(move || call(message, context))
            }))
        }
        Bound::Blocking(Function::Batches(call)) => Function::Batches(Arc::new(move |batch| {
            let call = Arc::clone(&call);
            threads.run(move || call(batch))
        })),
    }
}

/// Starts the consumer with the handlers of these topics.
pub(crate) fn start<S>(
    builder: ConsumerBuilder,
    wiring: &Wiring,
    state: S,
    routes: Vec<(String, Bind<S>)>,
) -> Started {
    let state = Arc::new(state);
    let threads = Threads::new(wiring.stack_size);
    let mut handlers = Handlers(BTreeMap::new());
    for (topic, bind) in routes {
        let handler = bind(Binding { topic: &topic, state: Arc::clone(&state), wiring });
        handlers.0.insert(topic, to_async(handler, &threads));
    }
    if handlers.0.values().any(|handler| matches!(handler, Function::Batches(_))) {
        return start!(builder, wiring, listen::async_batches(move |batch| handlers.batch(batch)));
    }
    let listener = listen::async_each(move |message, context| handlers.message(message, context));
    start!(builder, wiring, listener)
}

/// Starts the consumer with one route for all topics. A blocking one has the engine's threads.
pub(crate) fn start_sole<S>(
    builder: ConsumerBuilder,
    wiring: &Wiring,
    state: S,
    bind: Bind<S>,
) -> Started {
    match bind(Binding { topic: "", state: Arc::new(state), wiring }) {
        Bound::Async(Function::Each(call)) => {
            start!(
                builder,
                wiring,
                listen::async_each(move |message, context| call(message, context))
            )
        }
        Bound::Async(Function::Batches(call)) => {
            start!(builder, wiring, listen::async_batches(move |batch| call(batch)))
        }
        Bound::Blocking(Function::Each(call)) => {
            let listener = listen::each(move |message, context| {
                call(message.clone(), AsyncContext::from(&*context))
            });
            start!(builder, wiring, listener)
        }
        Bound::Blocking(Function::Batches(call)) => {
            start!(builder, wiring, listen::batches(move |batch| call(AsyncBatch::from(batch))))
        }
    }
}
