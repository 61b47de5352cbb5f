//! The listener of a service with routes, which calls the handler of each message's topic.

use std::collections::BTreeMap;
use std::sync::Arc;

use keylane::{
    AsyncBatch, AsyncContext, BatchHandled, BatchOutcome, Handled, Message, Outcome, listen,
};

use super::handler::Boxed;
use super::threads::Threads;
use super::{Bind, Bound};
use crate::intake::{Decode, Intake};
use crate::launch::{Builder, Started, Wiring};

/// What a route's handler gets from its service.
pub(crate) struct Binding<S> {
    topic: String,
    state: Arc<S>,
    wiring: Wiring,
    threads: Arc<Threads>,
}

impl<S> Binding<S> {
    pub(super) fn threads(&self) -> &Arc<Threads> {
        &self.threads
    }

    pub(super) fn intake<T>(self, decode: Decode<T>, parses_json: bool) -> Intake<T, S> {
        self.wiring.intake(&self.topic, self.state, decode, parses_json)
    }
}

struct Handlers(BTreeMap<String, Bound>);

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
            Some(Bound::Each(handler)) => handler(message, context),
            Some(Bound::Batches(_)) => {
                unreachable!("a batch route makes the listener take batches")
            }
            None => Box::pin(std::future::ready(Ok(unrouted(&message)))),
        }
    }

    /// Handles a batch. The engine fills it from one topic, and with only one message if the route
    /// takes no batches.
    fn batch(&self, batch: AsyncBatch) -> Boxed<BatchHandled> {
        match self.0.get(batch[0].topic()) {
            Some(Bound::Batches(handler)) => handler(batch),
            Some(Bound::Each(handler)) => {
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

/// Starts the consumer with the handlers of these topics.
pub(crate) fn start<S>(
    builder: Builder,
    wiring: &Wiring,
    state: S,
    routes: Vec<(String, Bind<S>)>,
) -> Started {
    let state = Arc::new(state);
    let threads = Threads::new(wiring.stack_size);
    let mut handlers = Handlers(BTreeMap::new());
    for (topic, bind) in routes {
        let binding = Binding {
            topic: topic.clone(),
            state: Arc::clone(&state),
            wiring: wiring.clone(),
            threads: Arc::clone(&threads),
        };
        handlers.0.insert(topic, bind(binding));
    }
    if handlers.0.values().any(|handler| matches!(handler, Bound::Batches(_))) {
        let listener = listen::async_batches(move |batch| handlers.batch(batch));
        return crate::launch::start!(builder, wiring, listener);
    }
    let listener = listen::async_each(move |message, context| handlers.message(message, context));
    crate::launch::start!(builder, wiring, listener)
}
