//! The listener of a run, and the service behind it, which has as much capacity as it needs.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};

use keylane_source::Message;
use parking_lot::Mutex;

use super::scenario::{Incident, MS, NEVER, SECOND, Scenario, What, Who};
use super::world::{Record, SharedWorld, World};
use crate::downstream::driver::Kind;
use crate::downstream::runtime::Runtime;
use crate::listener::{Factory, IntoListener, listen};
use crate::outcome::{BatchOutcome, Handled, Outcome};
use crate::sim::random::Random;
use crate::stepped::Calls;

/// The share of 16 threads that slow tenants may have together.
const SLOW_THREADS_MAX: usize = 10;

/// The longest call: the default of `call_timeout`.
const TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Clone)]
pub(super) struct Receiver {
    scenario: Arc<Scenario>,
    world: SharedWorld,
    state: Arc<Mutex<State>>,
}

struct State {
    random: Random,
    /// The futures that wait, by the end of their call and its number.
    sleepers: BTreeMap<(Duration, u64), Waker>,
    /// The tenant of each slow call on a thread.
    slow_calls: BTreeMap<u64, u32>,
    last_success: Option<Duration>,
    /// The blocking call that has just ended.
    ended: Option<Request>,
}

/// A call. Its results follow from its start, so they need not be stored.
#[derive(Debug, Clone, Copy)]
pub(super) struct Request {
    number: u64,
    start: Duration,
    end: Duration,
    ends_at: Instant,
    /// Chooses the instance that gets it.
    instance: u32,
}

impl Receiver {
    pub(super) fn new(scenario: &Arc<Scenario>, world: &SharedWorld, seed: u64) -> Self {
        let state = State {
            random: Random::new(seed),
            sleepers: BTreeMap::new(),
            slow_calls: BTreeMap::new(),
            last_success: None,
            ended: None,
        };
        Self {
            scenario: Arc::clone(scenario),
            world: world.clone(),
            state: Arc::new(Mutex::new(state)),
        }
    }

    /// The incident that decides what the service does with this message.
    fn incident(&self, record: &Record, start: Duration, instance: u32) -> Option<What> {
        let active =
            self.scenario.incidents.iter().filter(|incident| incident.time.contains(&start));
        let mut covering = active.filter(|incident| match incident.who {
            Who::Calls(instances) => instance.is_multiple_of(instances),
            _ => incident.who.covers(record),
        });
        covering.find_map(|incident| match incident.what {
            what @ (What::Fails
            | What::Hangs(_)
            | What::Slow(_)
            | What::Throttles(_)
            | What::Unavailable(_)
            | What::Rejects) => Some(what),
            _ => None,
        })
    }

    fn begin(&self, messages: &[Message]) -> Request {
        let world = &mut *self.world.0.lock();
        let state = &mut *self.state.lock();
        let instance = u32::try_from(state.random.below(1 << 30)).expect("it is below");
        let usual = self.scenario.latency.mul_f64(state.random.between(50, 150) as f64 / 100.0);
        let usual = if usual.is_zero() { usual } else { usual.max(MS) };
        if world.lease.is_some_and(|until| world.now >= until) {
            world.wrong("G2: a call starts after the lease has expired".to_owned());
        }
        world.calls += 1;
        let mut duration = Duration::ZERO;
        let mut slow_tenant = None;
        for message in messages {
            let record = &world.records[world.number(message.queue(), message.offset()) as usize];
            let own = match self.incident(record, world.now, instance) {
                _ if record.is_undecodable => MS,
                Some(What::Hangs(_)) if self.scenario.is_async() => NEVER,
                Some(What::Hangs(time) | What::Slow(time)) => time,
                Some(_) => MS,
                None => usual,
            };
            if own > usual.max(MS) && own >= 8 * self.scenario.latency {
                slow_tenant = Some(record.tenant);
            }
            duration = duration.max(own);
            if record.is_fatal {
                world.is_aborting = true;
            }
        }
        if let Some(tenant) = slow_tenant.filter(|_| !self.scenario.is_async()) {
            state.slow_calls.insert(world.calls, tenant);
            self.check_threads(tenant, state, world);
        }
        let end = world.now + duration;
        if let Some(tenant) = slow_tenant.filter(|_| self.scenario.has_mixed_batches()) {
            self.check_slow_batch(tenant, messages, end.min(world.now + TIMEOUT), world);
        }
        for message in messages {
            let number = world.number(message.queue(), message.offset());
            world.records[number as usize].calls.push(world.now..end.min(world.now + TIMEOUT));
        }
        Request { number: world.calls, start: world.now, end, ends_at: world.start + end, instance }
    }

    /// *Served*, with mixed batches: a tenant that stays slow delays others only until its first slow
    /// call has ended.
    fn check_slow_batch(
        &self,
        tenant: u32,
        messages: &[Message],
        end: Duration,
        world: &mut World,
    ) {
        let numbers: Vec<_> =
            messages.iter().map(|it| world.number(it.queue(), it.offset()) as usize).collect();
        let is_mixed = numbers.iter().any(|number| world.records[*number].tenant != tenant);
        for number in numbers {
            world.records[number].was_in_slow_batch |= is_mixed;
        }
        // Between two incidents, the tenant may recover.
        let [Incident { who: Who::Tenants(_), .. }] = self.scenario.incidents[..] else { return };
        let known_from = *world.slow_call_ends.entry(tenant).or_insert(end);
        if is_mixed && world.now > known_from + SECOND {
            world.wrong(format!("Served: tenant {tenant} is known to be slow, and shares a batch"));
        }
    }

    /// *Served*, on threads: tenants that are known to be slow leave a third of them to the others.
    fn check_threads(&self, tenant: u32, state: &State, world: &mut World) {
        let is_general =
            self.scenario.has(|it| it.who == Who::All && matches!(it.what, What::Hangs(_)));
        let others_are_active = state.last_success.is_some_and(|at| world.now < at + 5_000 * MS);
        if is_general || !others_are_active || !world.known_slow.contains(&tenant) {
            return;
        }
        let slow =
            state.slow_calls.values().filter(|tenant| world.known_slow.contains(tenant)).count();
        if slow > SLOW_THREADS_MAX {
            world.wrong(format!("Served: slow tenants have {slow} of 16 threads"));
        }
    }

    fn respond(&self, message: &Message, request: Request) -> Handled {
        let world = &mut *self.world.0.lock();
        let number = world.number(message.queue(), message.offset());
        let record = &mut world.records[number as usize];
        let incident = self.incident(record, request.start, request.instance);
        if !matches!(incident, Some(What::Hangs(_) | What::Slow(_))) {
            world.known_slow.remove(&record.tenant);
        }
        let handled = match incident {
            _ if record.is_undecodable => Ok(Outcome::Malformed("not JSON".to_owned())),
            Some(What::Fails | What::Hangs(_)) => Err("HTTP 500".into()),
            Some(What::Throttles(delay)) => Ok(Outcome::HoldTenant(delay)),
            Some(What::Unavailable(delay)) => Ok(Outcome::unavailable("HTTP 503", delay)),
            Some(What::Rejects) => Ok(Outcome::Reject("HTTP 400".to_owned())),
            _ => Ok(Outcome::Done),
        };
        if !matches!(handled, Ok(Outcome::Done)) {
            record.failures += 1;
            return handled;
        }
        world.record_success(number);
        if incident.is_none() {
            self.state.lock().last_success = Some(world.now);
        }
        handled
    }

    /// Like a handler, it does not continue with a key after one of its messages has failed.
    fn respond_to_batch(&self, messages: &[Message], request: Request) -> BatchOutcome {
        let mut failed = Vec::new();
        let respond = |message: &Message| {
            let key = message.key_bytes().cloned();
            if failed.contains(&key) {
                return Ok(Outcome::TryLater(MS));
            }
            let handled = self.respond(message, request);
            if !matches!(handled, Ok(Outcome::Done)) {
                failed.push(key);
            }
            handled
        };
        BatchOutcome::Each(messages.iter().map(respond).collect())
    }

    async fn call(&self, messages: &[Message]) -> Request {
        let request = self.begin(messages);
        poll_fn(|context| {
            if self.world.0.lock().now >= request.end {
                return Poll::Ready(request);
            }
            self.state
                .lock()
                .sleepers
                .insert((request.end, request.number), context.waker().clone());
            Poll::Pending
        })
        .await
    }

    pub(super) fn next_due(&self) -> Option<Duration> {
        self.state.lock().sleepers.first_key_value().map(|((end, _), _)| *end)
    }

    pub(super) fn wake(&self, now: Duration) {
        let sleepers = &mut self.state.lock().sleepers;
        while let Some(first) = sleepers.first_entry().filter(|first| first.key().0 <= now) {
            first.remove().wake();
        }
    }

    /// The tasks of an ended process keep its memory alive through their wakers.
    pub(super) fn forget_sleepers(&self) {
        let sleepers = std::mem::take(&mut self.state.lock().sleepers);
        drop(sleepers);
    }

    fn ended(&self) -> Request {
        self.state.lock().ended.expect("the listener runs when its call ends")
    }

    pub(super) fn listener(&self, runtime: Runtime, open_max: Option<usize>) -> Factory {
        let receiver = self.clone();
        let factory = match self.scenario.kind {
            Kind::Each => {
                listen::each(move |message, _| receiver.respond(message, receiver.ended()))
                    .into_factory()
            }
            Kind::Batches => {
                listen::batches(move |batch| Ok(receiver.respond_to_batch(batch, receiver.ended())))
                    .into_factory()
            }
            Kind::AsyncEach => {
                let listener = listen::async_each_on(runtime, move |message, _| {
                    let receiver = receiver.clone();
                    async move {
                        let request = receiver.call(std::slice::from_ref(&message)).await;
                        receiver.respond(&message, request)
                    }
                });
                open_max.into_iter().fold(listener, |it, most| it.open_max(most)).into_factory()
            }
            Kind::AsyncBatches => {
                let listener = listen::async_batches_on(runtime, move |batch| {
                    let receiver = receiver.clone();
                    async move {
                        let response = receiver.call(&batch).await;
                        Ok(receiver.respond_to_batch(&batch, response))
                    }
                });
                open_max.into_iter().fold(listener, |it, most| it.open_max(most)).into_factory()
            }
        };
        factory.expect("it has an executor")
    }
}

impl Calls for Receiver {
    type Call = Request;

    fn start(&mut self, messages: &[Message], _: Instant) -> Request {
        self.begin(messages)
    }

    fn has_ended(&mut self, request: Request, now: Instant) -> bool {
        if now < request.ends_at {
            return false;
        }
        let world = &mut *self.world.0.lock();
        let mut state = self.state.lock();
        world.known_slow.extend(state.slow_calls.remove(&request.number));
        state.ended = Some(request);
        true
    }

    fn end(request: Request) -> Option<Instant> {
        Some(request.ends_at)
    }
}
