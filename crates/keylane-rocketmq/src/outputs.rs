//! Stores a listener's outputs, at least once and in order per key.
//!
//! | module | job |
//! | --- | --- |
//! | [`dispatcher`] | splits the engine's batches by destination, and collects their results |
//! | [`topic`] | a destination topic's route, and what its servers accept |
//! | [`lane`] | the outputs for one destination queue, and its request in flight |
//! | [`encode`] | an output as a message |
//! | [`rejections`] | the outputs that cannot be stored, for the engine's check |
//!
//! The first batch starts a thread with a client of its own, so that large requests never delay
//! the renewal of a lock.

use std::sync::Arc;
use std::time::Instant;

use crossbeam_channel::{Receiver, SendError, Sender, unbounded};
use keylane_source::{
    OutputBatch, OutputCheck, OutputSink, QueueId, SourceEvent, SourceWaker, Unsent,
};

use self::dispatcher::{Action, Dispatcher};
use self::rejections::Rejections;
use crate::channel::receive;
use crate::key::KeyRules;
use crate::wire::reply;
use crate::{Client, Durability, Error, Route};

mod dispatcher;
mod encode;
mod lane;
mod rejections;
mod topic;

/// A broker's default `maxMessageSize`, less room for the encoding of the properties.
const OUTPUT_MAX: usize = (4 << 20) - (32 << 10);

/// The source thread's handle to the thread that sends outputs.
pub(crate) struct Outputs {
    client: Client,
    keys: KeyRules,
    rejections: Arc<Rejections>,
    /// The thread's inbox, once it runs.
    inbox: Option<Sender<Input>>,
    reporter: Reporter,
    results: Receiver<SourceEvent>,
}

enum Input {
    Batch(OutputBatch),
    Route(String, Result<Option<Route>, Error>),
    Response(QueueId, Result<Durability, Error>),
    Close,
}

/// Passes results to the source thread.
#[derive(Clone)]
struct Reporter {
    results: Sender<SourceEvent>,
    waker: SourceWaker,
}

impl Reporter {
    fn report(&self, queue: QueueId, result: Result<(), Unsent>) {
        // Fails only if the source has been dropped.
        drop(self.results.send(SourceEvent::outputs_sent(queue, result)));
        self.waker.wake();
    }
}

impl Outputs {
    /// `client` must not be the member's own.
    pub(crate) fn new(client: Client, keys: KeyRules, waker: SourceWaker) -> Self {
        let (sender, results) = unbounded();
        let reporter = Reporter { results: sender, waker };
        Self { client, keys, rejections: Arc::default(), inbox: None, reporter, results }
    }

    pub(crate) fn take_results(&self, events: &mut Vec<SourceEvent>) {
        if self.inbox.is_some() {
            events.extend(self.results.try_iter());
        }
    }

    /// Stops sending, and waits until the thread and its connections have ended.
    pub(crate) fn close(&mut self, deadline: Instant) -> Result<(), Error> {
        if let Some(inbox) = &self.inbox {
            drop(inbox.send(Input::Close));
        }
        self.client.close(deadline)
    }

    fn start(&mut self) -> Result<&Sender<Input>, Error> {
        if let Some(inbox) = self.inbox.take() {
            return Ok(self.inbox.insert(inbox));
        }
        let (inbox, inputs) = unbounded();
        let worker = Worker {
            dispatcher: Dispatcher::new(Arc::clone(&self.rejections), self.keys.clone()),
            inbox: inbox.clone(),
            reporter: self.reporter.clone(),
        };
        self.client.spawn_blocking("keylane-outputs", move |client| worker.run(client, &inputs))?;
        Ok(self.inbox.insert(inbox))
    }
}

impl OutputSink for Outputs {
    fn output_max(&self) -> usize {
        OUTPUT_MAX
    }

    fn output_check(&mut self) -> Option<Arc<dyn OutputCheck>> {
        Some(Arc::clone(&self.rejections) as _)
    }

    fn send(&mut self, batch: OutputBatch) {
        let (batch, error) = match self.start() {
            Ok(inbox) => match inbox.send(Input::Batch(batch)) {
                Err(SendError(Input::Batch(batch))) => (batch, Error::closed()),
                _ => return,
            },
            Err(error) => (batch, error),
        };
        self.reporter.report(batch.queue, Err(Unsent::all(batch, error.into())));
    }
}

impl Drop for Outputs {
    fn drop(&mut self) {
        if let Some(inbox) = &self.inbox {
            drop(inbox.send(Input::Close));
        }
    }
}

/// Drives the dispatcher, and performs its requests.
struct Worker {
    dispatcher: Dispatcher,
    inbox: Sender<Input>,
    reporter: Reporter,
}

impl Worker {
    fn run(mut self, client: &Client, inputs: &Receiver<Input>) {
        loop {
            let first = receive(inputs, self.dispatcher.next_due()).ok();
            // Take all inputs first, so that the batches of one flush share their requests.
            for input in first.into_iter().chain(inputs.try_iter()) {
                let now = Instant::now();
                match input {
                    Input::Batch(batch) => self.dispatcher.accept(batch, now),
                    Input::Route(topic, route) => self.dispatcher.handle_route(&topic, route, now),
                    Input::Response(to, result) => self.dispatcher.handle_response(to, result, now),
                    Input::Close => return,
                }
            }
            for action in self.dispatcher.poll(Instant::now()) {
                self.perform(client, action);
            }
        }
    }

    fn perform(&self, client: &Client, action: Action) {
        let inbox = self.inbox.clone();
        match action {
            Action::LookUp(topic) => {
                let name = topic.clone();
                client.ask_route(&topic, move |route| drop(inbox.send(Input::Route(name, route))));
            }
            Action::Send { to, address, request, deadline } => {
                // A connection does not write a request whose timeout has passed.
                let left = deadline.map(|at| at.saturating_duration_since(Instant::now()));
                let timeout = left.map_or(client.timeout(), |left| left.min(client.timeout()));
                let report = move |result| drop(inbox.send(Input::Response(to, result)));
                client.ask_within(timeout, &address, request, reply::stored, report);
            }
            Action::Report(queue, result) => self.reporter.report(queue, result),
        }
    }
}
