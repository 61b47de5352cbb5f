//! The listeners of simulated consumers, which forward their calls to the endpoint.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::slice;
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};

use keylane_source::Message;
use parking_lot::Mutex;

use super::endpoint::{CallId, Cost, Endpoint, Reply};
use super::runtime::Runtime;
use crate::OrderlyStatus;
use crate::listener::{Factory, IntoListener, listen};
use crate::outcome::{BatchHandled, BatchOutcome, Handled, Outcome};
use crate::stepped::Calls;

/// A listener kind. Queue-locked mode needs an async one here.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Each,
    Batches,
    AsyncEach,
    AsyncBatches,
    Orderly,
    PerKey,
    AsyncPerKey,
}

/// The simulated application behind the endpoint. It decides each call's cost and result, and keeps
/// the records that the checks need.
pub(crate) trait Application: Send + 'static {
    type Request: Send;
    type Response: Copy + Send;

    fn begin(&mut self, member: usize, call: &[Message], now: Duration) -> (Self::Request, Cost);

    fn end(&mut self, request: Self::Request, reply: Reply, now: Duration) -> Self::Response;

    /// Called when the engine drops a call before it has ended.
    fn abandon(&mut self, _request: Self::Request, _now: Duration) {}

    /// Converts a response into the listener's result.
    fn outcome(&mut self, message: &Message, response: Self::Response) -> Handled;

    fn batch_outcome(&mut self, batch: &[Message], response: Self::Response) -> BatchHandled;
}

/// The endpoint with its application, and the calls of all members.
pub(super) struct Server<A: Application> {
    pub(super) endpoint: Endpoint,
    pub(super) application: A,
    requests: BTreeMap<CallId, (A::Request, Waker)>,
    responses: BTreeMap<CallId, A::Response>,
    /// The response of the blocking call that has just ended.
    ended: Option<A::Response>,
}

impl<A: Application> Server<A> {
    pub(super) fn new(endpoint: Endpoint, application: A) -> Self {
        let (requests, responses, ended) = Default::default();
        Self { endpoint, application, requests, responses, ended }
    }

    pub(super) fn advance(&mut self, now: Duration) {
        while let Some((id, reply)) = self.endpoint.respond(now) {
            let (request, waker) = self.requests.remove(&id).expect("a call ends once");
            self.responses.insert(id, self.application.end(request, reply, now));
            waker.wake();
        }
    }

    fn call(&mut self, member: usize, messages: &[Message]) -> CallId {
        let (request, cost) = self.application.begin(member, messages, self.endpoint.now());
        let id = self.endpoint.call(cost);
        self.requests.insert(id, (request, Waker::noop().clone()));
        // A call without a duration is ready at its first poll.
        self.advance(self.endpoint.now());
        id
    }

    fn poll(&mut self, id: CallId, waker: &Waker) -> Poll<A::Response> {
        if let Some((_, stored)) = self.requests.get_mut(&id) {
            stored.clone_from(waker);
        }
        self.responses.remove(&id).map_or(Poll::Pending, Poll::Ready)
    }
}

/// One member's connection to the endpoint.
pub(crate) struct Client<A: Application> {
    server: Arc<Mutex<Server<A>>>,
    member: usize,
}

/// A guard that abandons its call when the engine drops the future.
struct OpenCall<'a, A: Application>(&'a Mutex<Server<A>>, CallId);

impl<A: Application> Drop for OpenCall<'_, A> {
    fn drop(&mut self) {
        let Server { endpoint, application, requests, .. } = &mut *self.0.lock();
        if let Some((request, _)) = requests.remove(&self.1) {
            endpoint.abandon(self.1);
            application.abandon(request, endpoint.now());
        }
    }
}

impl<A: Application> Clone for Client<A> {
    fn clone(&self) -> Self {
        Self::new(&self.server, self.member)
    }
}

impl<A: Application> Client<A> {
    pub(super) fn new(server: &Arc<Mutex<Server<A>>>, member: usize) -> Self {
        Self { server: Arc::clone(server), member }
    }

    async fn call(&self, messages: &[Message]) -> A::Response {
        let open = OpenCall(&self.server, self.server.lock().call(self.member, messages));
        poll_fn(|context| self.server.lock().poll(open.1, context.waker())).await
    }

    fn ended(&self) -> A::Response {
        self.server.lock().ended.expect("a blocking listener runs when its call ends")
    }

    fn outcome(&self, message: &Message, response: A::Response) -> Handled {
        self.server.lock().application.outcome(message, response)
    }

    fn batch_outcome(&self, batch: &[Message], response: A::Response) -> BatchHandled {
        self.server.lock().application.batch_outcome(batch, response)
    }

    pub(super) fn listener(self, kind: Kind, runtime: Runtime, open_max: Option<usize>) -> Factory {
        let factory = match kind {
            Kind::Each => listen::each(move |it, _| self.outcome(it, self.ended())).into_factory(),
            Kind::Batches => {
                listen::batches(move |it| self.batch_outcome(it, self.ended())).into_factory()
            }
            Kind::Orderly => {
                listen::orderly(move |batch, _| match self.batch_outcome(batch, self.ended()) {
                    Ok(BatchOutcome::Done) => OrderlyStatus::Success,
                    _ => OrderlyStatus::SuspendCurrentQueueAMoment,
                })
                .into_factory()
            }
            Kind::PerKey => listen::per_key(move |batch| {
                self.batch_outcome(batch, self.ended()).map(|_| Outcome::Done)
            })
            .into_factory(),
            Kind::AsyncPerKey => listen::async_per_key_on(runtime, move |batch| {
                let client = self.clone();
                async move {
                    client.batch_outcome(&batch, client.call(&batch).await).map(|_| Outcome::Done)
                }
            })
            .into_factory(),
            Kind::AsyncEach => {
                let listener = listen::async_each_on(runtime, move |it, _| {
                    let client = self.clone();
                    async move { client.outcome(&it, client.call(slice::from_ref(&it)).await) }
                });
                open_max.into_iter().fold(listener, |it, most| it.open_max(most)).into_factory()
            }
            Kind::AsyncBatches => {
                let listener = listen::async_batches_on(runtime, move |batch| {
                    let client = self.clone();
                    async move { client.batch_outcome(&batch, client.call(&batch).await) }
                });
                open_max.into_iter().fold(listener, |it, most| it.open_max(most)).into_factory()
            }
        };
        factory.expect("it has an executor")
    }
}

impl<A: Application> Calls for Client<A> {
    type Call = CallId;

    fn start(&mut self, messages: &[Message], _: Instant) -> CallId {
        self.server.lock().call(self.member, messages)
    }

    fn has_ended(&mut self, id: CallId, _: Instant) -> bool {
        let server = &mut *self.server.lock();
        server.ended = server.responses.remove(&id);
        server.ended.is_some()
    }

    fn end(_: CallId) -> Option<Instant> {
        None
    }
}
