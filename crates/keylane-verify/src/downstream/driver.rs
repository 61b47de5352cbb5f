//! Steps the threads and tasks of consumers that share a [`Service`], from one event to the next.

use std::future::poll_fn;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Waker;
use std::time::{Duration, Instant};

use keylane_source::Message;
use keylane_testkit::memory::{MemorySource, MemoryTopic};
use parking_lot::Mutex;

use super::runtime::Runtime;
use super::service::{Model, Service, Tally};
use super::{MS, SECOND};
use crate::config::Config;
use crate::listener::{Factory, IntoListener, listen};
use crate::metrics::Metrics;
use crate::outcome::{BatchOutcome, BoxError, Outcome};
use crate::pipeline::Flow;
use crate::pipeline::shared::gate::GateState;
use crate::sim::random::Random;
use crate::stepped::{Calls, Costs, Stepped};
use crate::time::Clock;

/// A listener kind. Queue-locked mode needs an async one here.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Each,
    Batches,
    AsyncEach,
    AsyncBatches,
}

/// One run.
#[derive(Clone)]
pub(super) struct Setup {
    pub(super) model: Model,
    pub(super) config: Config,
    pub(super) kind: Kind,
    /// Their clocks differ by up to ±10 ms.
    pub(super) consumers: u32,
    /// The time between their starts.
    pub(super) stagger: Duration,
    pub(super) queues: u32,
    /// Per queue.
    pub(super) messages: u64,
    /// From an offset to a key, which no other queue has.
    pub(super) key: fn(u64) -> u64,
    pub(super) seconds: u32,
    /// What an operator does halfway through.
    pub(super) change: Option<fn(&Flow, Instant)>,
}

/// The result of a run, with the metrics of its first consumer.
pub(super) struct Ran {
    pub(super) tally: Tally,
    pub(super) metrics: Metrics,
}

impl Ran {
    /// Successful messages per second.
    pub(super) fn goodput(&self, seconds: Range<usize>) -> f64 {
        let all = self.tally.messages.iter().flat_map(|each| &each[seconds.clone()]);
        all.sum::<u64>() as f64 / seconds.len() as f64
    }

    /// The time from `from` to the end of the first second with 90 % of this goodput.
    pub(super) fn seconds_to_reach(&self, goodput: f64, from: usize) -> f64 {
        let mut seconds = from..self.tally.messages[0].len();
        let reached = seconds.position(|second| self.goodput(second..second + 1) >= 0.9 * goodput);
        reached.map_or(f64::INFINITY, |seconds| seconds as f64 + 1.0)
    }
}

impl Setup {
    /// An async listener with an endless backlog of 5,000 keys, for 300 s.
    pub(super) fn new(model: Model) -> Self {
        Self {
            model,
            config: Config { shards: 2, span_max: 1 << 32, ..Config::default() },
            kind: Kind::AsyncEach,
            consumers: 1,
            stagger: 5 * SECOND,
            queues: 1,
            messages: 1 << 40,
            key: |offset| offset % 5_000,
            seconds: 300,
            change: None,
        }
    }

    pub(super) fn run(&self, seed: u64) -> Ran {
        let (start, random) = (Clock.now(), &mut Random::new(!seed));
        let (consumers, seconds) = (self.consumers as usize, self.seconds as usize);
        let service = Service::new(self.model.clone(), consumers, seconds, seed);
        let (service, runtime) = (Arc::new(Mutex::new(service)), Runtime::default());
        let unix = Duration::from_millis(1_700_000_000_000 + random.below(1 << 32));
        let mut starts = (0..self.consumers).map(|index| start + self.stagger * index).peekable();
        let (mut members, mut change, mut now) = (Vec::<Member>::new(), self.change, start);
        while now < start + SECOND * self.seconds {
            Clock.set_virtual(Some(now));
            service.lock().advance(now - start);
            if starts.next_if(|at| *at <= now).is_some() {
                let clock = (start, unix + Duration::from_micros(random.below(20_000)));
                let (service, index) = (Arc::clone(&service), members.len());
                let client = Client { service, index, response: Arc::default() };
                members.push(Member::start(self, client, &runtime, clock, random.number()));
            }
            if let Some(change) = change.take_if(|_| now >= start + SECOND * self.seconds / 2) {
                change(
                    members[0].consumer.parts.source_loop.flow().expect("flow control is on"),
                    now,
                );
            }
            while runtime.step() || members.iter_mut().any(|member| member.step(now)) {}
            let due = members.iter().map(|it| it.consumer.next_due()).chain(starts.peek().copied());
            let due = due.chain(service.lock().next_due().map(|due| start + due));
            now = due.min().expect("there is a consumer");
        }
        let metrics = members[0].consumer.parts.source_loop.metrics(now);
        members.iter().for_each(Member::abort);
        while runtime.step() {}
        Clock.set_virtual(None);
        Ran { tally: std::mem::take(&mut service.lock().tally), metrics }
    }
}

/// A consumer's connection to the service.
#[derive(Clone)]
struct Client {
    service: Arc<Mutex<Service>>,
    index: usize,
    /// The response to the blocking call that has just ended.
    response: Arc<AtomicBool>,
}

/// Cancels a call whose future is dropped.
struct OpenCall<'a>(&'a Mutex<Service>, Option<usize>);

impl Drop for OpenCall<'_> {
    fn drop(&mut self) {
        self.1.into_iter().for_each(|id| self.0.lock().cancel(id));
    }
}

impl Client {
    async fn call(self, messages: &[Message]) -> bool {
        let id = self.service.lock().call(self.index, messages);
        let mut open = OpenCall(&self.service, Some(id));
        let is_ok = poll_fn(|context| self.service.lock().poll(id, context.waker())).await;
        open.1.take();
        is_ok
    }

    fn listener(self, kind: Kind, runtime: Runtime) -> Factory {
        fn result<T>(is_ok: bool, done: T) -> Result<T, BoxError> {
            if is_ok { Ok(done) } else { Err("the service failed".into()) }
        }
        let response = Arc::clone(&self.response);
        let is_ok = move || response.load(Ordering::Relaxed);
        let factory = match kind {
            Kind::Each => listen::each(move |_, _| result(is_ok(), Outcome::Done)).into_factory(),
            Kind::Batches => {
                listen::batches(move |_| result(is_ok(), BatchOutcome::Done)).into_factory()
            }
            Kind::AsyncEach => listen::async_each_on(runtime, move |message, _| {
                let client = self.clone();
                async move { result(client.call(&[message]).await, Outcome::Done) }
            })
            .into_factory(),
            Kind::AsyncBatches => listen::async_batches_on(runtime, move |batch| {
                let client = self.clone();
                async move { result(client.call(&batch).await, BatchOutcome::Done) }
            })
            .into_factory(),
        };
        factory.expect("it has an executor")
    }
}

impl Calls for Client {
    type Call = usize;

    fn start(&mut self, messages: &[Message], _: Instant) -> usize {
        self.service.lock().call(self.index, messages)
    }

    fn has_ended(&mut self, id: usize, _: Instant) -> bool {
        let response = self.service.lock().poll(id, Waker::noop());
        response.map(|is_ok| self.response.store(is_ok, Ordering::Relaxed)).is_ready()
    }

    fn end(_: usize) -> Option<Instant> {
        None
    }
}

/// One consumer, with its own wall clock.
struct Member {
    consumer: Stepped<MemorySource, Client>,
    clock: (Instant, Duration),
}

impl Member {
    fn start(
        setup: &Setup,
        client: Client,
        runtime: &Runtime,
        clock: (Instant, Duration),
        seed: u64,
    ) -> Self {
        let key = setup.key;
        let topic =
            MemoryTopic::generate("t", setup.queues, setup.messages, move |queue, offset| {
                let key = key(offset.get()) << 8 | u64::from(queue.index());
                Message::new(queue, offset).with_key(key.to_le_bytes().to_vec())
            });
        let hasher = move |key: &[u8]| {
            Random::new(seed ^ u64::from_le_bytes(key.try_into().expect("8 bytes"))).number()
        };
        let config = Config { hasher: Some(Arc::new(hasher)), seed, ..setup.config.clone() };
        let factory = client.clone().listener(setup.kind, runtime.clone());
        let costs = Costs { timer: MS / 20, ..Costs::default() };
        Clock.set_unix(clock.0, clock.1);
        Self { consumer: Stepped::new(config, &factory, topic.source(), client, costs), clock }
    }

    fn step(&mut self, now: Instant) -> bool {
        Clock.set_unix(self.clock.0, self.clock.1);
        self.consumer.step(now)
    }

    /// Ends the tasks, which would otherwise keep the consumer's memory alive.
    fn abort(&self) {
        let parts = &self.consumer.parts;
        parts.shared.gate.move_to(GateState::Closed);
        parts.shared.timers.close();
        parts.source_loop.shards().iter().for_each(|cell| cell.abort_futures(|_| true));
    }
}
