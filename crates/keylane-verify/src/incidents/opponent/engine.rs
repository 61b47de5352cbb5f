//! Runs a case on the engine, with the product's defaults and the forwarder's status mapping.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};

use keylane_source::Message;
use parking_lot::Mutex;

use self::actions::Action;
use super::case::Case;
use super::endpoint::{CallId, Endpoint, Response};
use crate::downstream::driver::Kind;
use crate::downstream::runtime::Runtime;
use crate::incidents::broker::Connection;
use crate::incidents::options::Options;
use crate::incidents::sample::Sample;
use crate::incidents::scenario::MS;
use crate::incidents::world::{EPOCH, SharedWorld, World};
use crate::listener::{Factory, IntoListener, listen};
use crate::outcome::{BatchOutcome, Handled, Outcome};
use crate::pipeline::pull::crashes::Isolation;
use crate::sim::random::Random;
use crate::stepped::{Calls, Costs, Stepped};
use crate::time::Clock;

#[expect(dead_code, reason = "only a setting selects some actions")]
#[path = "../../../../keylane-cli/src/bin/keylane/forward/statuses/actions.rs"]
mod actions;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Clone)]
struct Client {
    world: SharedWorld,
    link: Arc<Mutex<Link>>,
}

struct Link {
    endpoint: Endpoint,
    wakers: BTreeMap<CallId, Waker>,
    responses: BTreeMap<CallId, Response>,
}

/// Cancels its call when the engine drops the future.
struct Request<'a>(&'a Mutex<Link>, CallId);

/// The listener is async, so no thread runs a call.
struct NoBlockingCalls;

/// Delivers the world's records, and returns it and the endpoint with its histories.
pub(super) fn run(
    case: &Case,
    world: World,
    endpoint: Endpoint,
    seed: u64,
) -> (SharedWorld, Endpoint) {
    let start = world.start;
    Clock.set_unix(start, EPOCH);
    Clock.set_virtual(Some(start));
    let world = SharedWorld(Arc::new(Mutex::new(world)));
    let link = Link { endpoint, wakers: BTreeMap::new(), responses: BTreeMap::new() };
    let client = Client { world: world.clone(), link: Arc::new(Mutex::new(link)) };
    let runtime = Runtime::default();
    let mut consumer = start_consumer(case, &client, &runtime, seed);
    let (mut now, mut sample_at) = (Duration::ZERO, SAMPLE_INTERVAL);
    let (mut stall, random) = (now..now, &mut Random::new(seed));
    while now < case.end() {
        Clock.set_virtual(Some(start + now));
        world.0.lock().now = now;
        client.link.lock().advance(now);
        if let Some(longest) = case.stalls.filter(|_| now >= stall.end) {
            let from = now + random.time(20 * MS, 300 * MS);
            stall = from..from + random.time(20 * MS, longest);
        }
        if stall.contains(&now) {
            now = client.link.lock().endpoint.next_due().map_or(stall.end, |it| it.min(stall.end));
            continue;
        }
        while runtime.step() || consumer.step(start + now) {}
        if now >= sample_at {
            sample_at += SAMPLE_INTERVAL;
            let sample = Sample::take(&consumer.parts.source_loop, start, now);
            let world = &mut *world.0.lock();
            world.samples.push(sample);
            if world.records.iter().rev().all(|record| record.finished_at().is_some()) {
                break;
            }
        }
        let arrival = consumer.source.next_due(&world.0.lock());
        arrival.into_iter().for_each(|due| consumer.wake_source(start + due));
        let due = consumer.next_due().saturating_duration_since(start).min(sample_at);
        now = client.link.lock().endpoint.next_due().map_or(due, |end| end.min(due)).max(now);
    }
    consumer.abort();
    while runtime.step() {}
    Clock.set_virtual(None);
    let endpoint = client.link.lock().endpoint.clone();
    (world, endpoint)
}

fn start_consumer(
    case: &Case,
    client: &Client,
    runtime: &Runtime,
    seed: u64,
) -> Stepped<Connection, NoBlockingCalls> {
    let Options { mut config, .. } = Options::of(&case.workload, seed);
    config.observer = Some(Arc::new(client.world.clone()));
    config.isolation = Some(Isolation { store: None, floor: Arc::default() });
    config.failure.give_up_after.take_if(|_| !case.has_sink);
    let ceiling = case.loop_settings(seed).ceiling;
    let factory = client.clone().listener(case.workload.kind, runtime.clone(), ceiling);
    let source = Connection::new(&Arc::new(case.workload.clone()), &client.world, &Arc::default());
    let costs = Costs { timer: MS / 20, ..Costs::default() };
    Stepped::with_sink(case.has_sink, config, &factory, source, NoBlockingCalls, costs)
}

impl Link {
    fn advance(&mut self, now: Duration) {
        while let Some((id, response)) = self.endpoint.respond(now) {
            self.responses.insert(id, response);
            self.wakers.remove(&id).into_iter().for_each(Waker::wake);
        }
    }
}

impl Client {
    fn listener(self, kind: Kind, runtime: Runtime, ceiling: usize) -> Factory {
        let factory = if kind == Kind::AsyncBatches {
            let listener = listen::async_batches_on(runtime, move |batch| {
                let client = self.clone();
                async move {
                    let response = client.post(&batch).await;
                    Ok(BatchOutcome::Each(batch.iter().map(|_| outcome(response)).collect()))
                }
            });
            listener.open_max(ceiling).into_factory()
        } else {
            let listener = listen::async_each_on(runtime, move |message, _| {
                let client = self.clone();
                async move { outcome(client.post(&[message]).await) }
            });
            listener.open_max(ceiling).into_factory()
        };
        factory.expect("it has an executor")
    }

    async fn post(&self, messages: &[Message]) -> Response {
        let number = |it: &Message| self.world.0.lock().number(it.queue(), it.offset());
        let numbers = messages.iter().map(|it| number(it) as usize).collect();
        let request = Request(&self.link, self.link.lock().endpoint.call(numbers));
        let response = poll_fn(|context| request.poll(context.waker())).await;
        for number in messages.iter().map(number).filter(|_| response.status == 200) {
            self.world.0.lock().record_success(number);
        }
        response
    }
}

fn outcome(Response { status, retry_after }: Response) -> Handled {
    let action = Action::default_for(status, retry_after.is_some());
    action.outcome(status, retry_after, || format!("HTTP {status}"))
}

impl Request<'_> {
    fn poll(&self, waker: &Waker) -> Poll<Response> {
        let mut link = self.0.lock();
        if let Some(response) = link.responses.remove(&self.1) {
            return Poll::Ready(response);
        }
        link.wakers.insert(self.1, waker.clone());
        Poll::Pending
    }
}

impl Drop for Request<'_> {
    fn drop(&mut self) {
        let mut link = self.0.lock();
        link.endpoint.cancel(self.1);
        link.wakers.remove(&self.1);
    }
}

impl Calls for NoBlockingCalls {
    type Call = Infallible;

    fn start(&mut self, _: &[Message], _: Instant) -> Infallible {
        unreachable!("the listener is async")
    }

    fn has_ended(&mut self, call: Infallible, _: Instant) -> bool {
        match call {}
    }

    fn end(call: Infallible) -> Option<Instant> {
        match call {}
    }
}
