//! The simulated application in which the incidents occur. Its endpoint has unlimited capacity.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use keylane_source::Message;

use super::scenario::{Incident, MS, NEVER, SECOND, Scenario, What, Who};
use super::world::{Record, SharedWorld, World};
use crate::outcome::{BatchHandled, BatchOutcome, Handled, Outcome};
use crate::rig::{Application, Cost, Reply};
use crate::sim::random::Random;

/// How many of the 16 threads slow tenants may occupy together.
const SLOW_THREADS_MAX: usize = 10;

/// The longest call: the default of `call_timeout`.
const TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct Receiver {
    scenario: Arc<Scenario>,
    world: SharedWorld,
    random: Random,
    /// The tenant of each slow call on a thread.
    slow_calls: BTreeMap<u64, u32>,
    last_success: Option<Duration>,
}

/// A call. Its results can be derived from its start time, so they are not stored.
#[derive(Debug, Clone, Copy)]
pub(super) struct Request {
    number: u64,
    start: Duration,
    /// A random number that selects the server instance for this call.
    instance: u32,
}

impl Receiver {
    pub(super) fn new(scenario: &Arc<Scenario>, world: &SharedWorld, seed: u64) -> Self {
        Self {
            scenario: Arc::clone(scenario),
            world: world.clone(),
            random: Random::new(seed),
            slow_calls: BTreeMap::new(),
            last_success: None,
        }
    }

    /// Returns the incident that decides the service's response to this message, if any.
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
            | What::LacksColumn
            | What::Rejects) => Some(what),
            _ => None,
        })
    }

    /// Checks batches that mix tenants. A tenant that stays slow may delay other tenants only until
    /// its first slow call has ended.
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
        // Check only scenarios with a single incident, because a tenant may recover between two
        // incidents.
        let [Incident { who: Who::Tenants(_), .. }] = self.scenario.incidents[..] else { return };
        let known_from = *world.slow_call_ends.entry(tenant).or_insert(end);
        if is_mixed && world.now > known_from + SECOND {
            world.wrong(format!("Served: tenant {tenant} is known to be slow, and shares a batch"));
        }
    }

    /// Checks that, with a blocking listener, tenants that are known to be slow leave a third of
    /// the threads to the other tenants.
    fn check_threads(&self, tenant: u32, world: &mut World) {
        let is_general =
            self.scenario.has(|it| it.who == Who::All && matches!(it.what, What::Hangs(_)));
        let others_are_active = self.last_success.is_some_and(|at| world.now < at + 5_000 * MS);
        if is_general || !others_are_active || !world.known_slow.contains(&tenant) {
            return;
        }
        let slow =
            self.slow_calls.values().filter(|tenant| world.known_slow.contains(tenant)).count();
        if slow > SLOW_THREADS_MAX {
            world.wrong(format!("Served: slow tenants have {slow} of 16 threads"));
        }
    }
}

impl Application for Receiver {
    type Request = Request;
    type Response = Request;

    fn begin(&mut self, _: usize, messages: &[Message], _: Duration) -> (Request, Cost) {
        let world = &mut *self.world.0.lock();
        let instance = u32::try_from(self.random.below(1 << 30)).expect("it is below");
        let usual = self.scenario.latency.mul_f64(self.random.between(50, 150) as f64 / 100.0);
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
                _ if record.is_invalid() => MS,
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
            self.slow_calls.insert(world.calls, tenant);
            self.check_threads(tenant, world);
        }
        let end = world.now + duration;
        if let Some(tenant) = slow_tenant.filter(|_| self.scenario.has_mixed_batches()) {
            self.check_slow_batch(tenant, messages, end.min(world.now + TIMEOUT), world);
        }
        for message in messages {
            let number = world.number(message.queue(), message.offset());
            world.records[number as usize].calls.push(world.now..end.min(world.now + TIMEOUT));
        }
        (Request { number: world.calls, start: world.now, instance }, Cost::Delay(duration))
    }

    fn end(&mut self, request: Request, _: Reply, _: Duration) -> Request {
        request
    }

    fn outcome(&mut self, message: &Message, request: Request) -> Handled {
        let world = &mut *self.world.0.lock();
        world.known_slow.extend(self.slow_calls.remove(&request.number));
        let number = world.number(message.queue(), message.offset());
        let record = &mut world.records[number as usize];
        let incident = self.incident(record, request.start, request.instance);
        if !matches!(incident, Some(What::Hangs(_) | What::Slow(_))) {
            world.known_slow.remove(&record.tenant);
        }
        let handled = match record.invalid.or(incident) {
            _ if record.is_undecodable => Ok(Outcome::Malformed("not JSON".to_owned())),
            Some(What::Fails | What::Hangs(_)) => Err("HTTP 500".into()),
            Some(What::Throttles(delay)) => Ok(Outcome::HoldTenant(delay)),
            Some(What::Unavailable(delay)) => Ok(Outcome::unavailable("HTTP 503", delay)),
            Some(What::LacksColumn | What::Invalid { is_rejected: false }) => {
                Ok(Outcome::Malformed("no such column".to_owned()))
            }
            Some(What::Rejects | What::Invalid { is_rejected: true }) => {
                Ok(Outcome::Reject("HTTP 400".to_owned()))
            }
            _ => Ok(Outcome::Done),
        };
        if matches!(handled, Ok(Outcome::Unavailable(_))) {
            record.unavailable_at = Some(world.now);
        }
        if !record.is_undecodable {
            record.needs_token = matches!(handled, Ok(Outcome::Malformed(_) | Outcome::Reject(_)));
        }
        if !matches!(handled, Ok(Outcome::Done)) {
            record.failures += 1;
            return handled;
        }
        world.record_success(number);
        if incident.is_none() {
            self.last_success = Some(world.now);
        }
        handled
    }

    /// Handles a batch as a real handler would: after a failure, it postpones the remaining
    /// messages of that key.
    fn batch_outcome(&mut self, messages: &[Message], request: Request) -> BatchHandled {
        let mut failed = Vec::new();
        let respond = |message: &Message| {
            let key = message.key_bytes().cloned();
            if failed.contains(&key) {
                return Ok(Outcome::TryLater(MS));
            }
            let handled = self.outcome(message, request);
            if !matches!(handled, Ok(Outcome::Done)) {
                failed.push(key);
            }
            handled
        };
        Ok(BatchOutcome::Each(messages.iter().map(respond).collect()))
    }
}
