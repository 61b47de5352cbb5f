//! Flow control in the simulator: chooses random options, changes the limits at run time, takes the
//! downstream service down, and checks rates, timeouts and the breaker.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use keylane_source::Message;
use keylane_testkit::guarantee::{CallId, MemberId};

use super::plan::{MS, Plan, SECOND};
use super::random::Random;
use super::world::{SharedWorld, World};
use crate::config::{Adaptive, CircuitBreaker, DeadLetterBudget, FlowConfig, Mode, Rate};
use crate::impasse::Waits;
use crate::pipeline::Flow;
use crate::time::Clock;

/// How far a thread's reading of the clock may lag.
const SKEW: Duration = Duration::from_millis(20);

/// The flow-control observations of one process.
#[derive(Default)]
pub(super) struct FlowNotes {
    /// When each key's token bucket is full again. The key `None` is the consumer-wide bucket.
    full_at: HashMap<Option<Bytes>, Instant>,
    started: HashMap<u64, Instant>,
    /// Messages that were skipped because their retries were exhausted.
    pub(super) exhausted: u64,
    /// The count of successes at the process's last step, and the time of that step.
    successes: (u64, Duration),
    waits: Option<Waits>,
    /// Whether the breaker was open at the start of the process's last step.
    pub(super) is_breaker_open: bool,
}

/// Returns whether the run of this seed has flow-control options.
pub fn has_flow_control(seed: u64) -> bool {
    seed % 8 == 3
}

impl Plan {
    /// Enables flow control in every eighth run, without changing the seed's other random choices.
    pub(super) fn with_flow_control(mut self, seed: u64) -> Self {
        if !has_flow_control(seed) {
            return self;
        }
        let random = &mut Random::new(seed.rotate_left(51));
        let rate = |random: &mut Random| {
            let rate = Rate::per_second(random.pick(&[10, 100, 5_000]));
            random.chance(0.4).then(|| rate.burst(random.pick(&[1, 3, 40])))
        };
        let breaker = CircuitBreaker {
            failures: random.pick(&[2, 5, 20]),
            probe_interval: random.time(MS, SECOND),
            open_time_max: random.chance(0.3).then(|| random.time(MS, 10 * SECOND)),
        };
        let gives_up = self.options.failure.attempts_max.is_some();
        self.options.flow = FlowConfig {
            // Choose a timeout above the normal call duration, so that no call times out once the
            // faults have ended.
            call_timeout: random.chance(0.5).then(|| 2 * self.call.1 + 50 * MS),
            concurrency_limit: random.chance(0.4).then(|| 1 + random.index(self.ceiling())),
            rate_limit: rate(random),
            key_rate_limit: rate(random),
            circuit_breaker: random.chance(0.6).then_some(breaker),
            dead_key_after: (gives_up && random.chance(0.3)).then(|| random.pick(&[1, 3])),
            adaptive: random.chance(0.3).then(|| Adaptive { initial: random.pick(&[1, 16]) }),
            dead_letter_budget: None,
            expire_tickets: false,
        };
        self.options.flow.expire_tickets =
            self.options.flow.call_timeout.is_some() && seed.is_multiple_of(3);
        self.has_limits = true;
        self.service_period = random.chance(0.7).then(|| self.chaos / random.pick(&[1, 3, 20]));
        self.options.flow.dead_letter_budget = random.chance(0.4).then(|| {
            DeadLetterBudget::default()
                .share(random.pick(&[0.0, 0.1]))
                .burst(random.pick(&[1, 20]))
                .interval(random.time(MS, 100 * MS))
        });
        self
    }

    /// Of the runs without flow-control options, gives an eighth a small concurrency limit. Another
    /// eighth starts with idle flow control, and gets limits and holds only while it runs.
    pub(super) fn with_limits(mut self, seed: u64) -> Self {
        let limit = 1 + Random::new(seed.rotate_left(43)).index(24);
        if self.has_limits || limit > 6 {
            return self;
        }
        self.has_limits = true;
        if limit <= 3 && self.open_max.is_none() {
            self.options.flow.concurrency_limit = Some(limit.min(self.ceiling()));
        }
        self
    }

    fn ceiling(&self) -> usize {
        self.open_max.unwrap_or(self.options.shards)
    }

    /// Returns the maximum number of open calls and tickets.
    pub(super) fn concurrency_limit(&self) -> Option<usize> {
        let flow = &self.options.flow;
        let limit = flow.concurrency_limit.or(flow.adaptive.map(|_| self.ceiling()));
        limit.or(self.open_max)
    }
}

impl World {
    /// Returns whether the downstream service is down, as it is in the first third of each period.
    pub(super) fn is_service_down(&self) -> bool {
        let period = self.plan.service_period.filter(|_| !self.calm).map(|it| it.as_micros());
        period.is_some_and(|period| (self.now - self.start).as_micros() % period < period / 3)
    }

    /// Records a process's count of successful messages before a step.
    pub(super) fn note_successes(&mut self, member: MemberId, successes: u64) {
        let now = self.now - self.start;
        let period = self.plan.options.stall_after;
        let notes = &mut self.desk(member).flow;
        let (before, counted_at) = std::mem::replace(&mut notes.successes, (successes, now));
        if notes.waits.is_none() || successes != before {
            let waits = notes.waits.insert(Waits::new(period));
            waits.record_failure(counted_at);
        }
    }

    /// Returns whether nothing has succeeded for so long that a message may be given up now, although
    /// its failures are excused. If it `has_attempts` left or the breaker is open, nothing else
    /// allows that, so the next wait begins.
    pub(super) fn is_overdue(&mut self, member: MemberId, has_attempts: bool) -> bool {
        let now = self.now - self.start;
        let applies =
            self.plan.options.flow.breaker().is_some_and(|breaker| breaker.open_time_max.is_none());
        let notes = &mut self.desk(member).flow;
        let Some(waits) = &mut notes.waits else { return false };
        let is_overdue = applies && waits.allows(Duration::ZERO, now + SKEW);
        if is_overdue && (has_attempts || notes.is_breaker_open) {
            waits.record_given_up(now);
        }
        is_overdue
    }

    /// Checks a delivery against the rate limits.
    pub(super) fn check_rates(&mut self, member: MemberId, call: CallId, message: &Message) {
        let (plan, now) = (std::sync::Arc::clone(&self.plan), self.now);
        let options = &plan.options.flow;
        if options.call_timeout.is_some() {
            self.desk(member).flow.started.insert(call.0, now);
        }
        // Allow a burst of all concurrent calls, because calls that were admitted at different
        // times may reach the listener at the same moment.
        let batch = if plan.per_message { 1 } else { plan.options.batch_max };
        let all = batch * plan.concurrency_limit().unwrap_or(plan.ceiling());
        if let Some(rate) = options.rate_limit {
            self.take_token(member, None, rate, all);
        }
        let key = message.key_bytes().filter(|_| !plan.routes && !plan.tenancy.has_rules());
        if let Some((rate, key)) = options.key_rate_limit.zip(key) {
            let late = if plan.options.mode == Mode::KeySharded { batch } else { all };
            self.take_token(member, Some(key.clone()), rate, late);
        }
    }

    fn take_token(&mut self, member: MemberId, key: Option<Bytes>, rate: Rate, late: usize) {
        let (now, interval) = (self.now, SECOND.div_f64(rate.per_second));
        let full_at = self.desk(member).flow.full_at.entry(key.clone()).or_insert(now);
        *full_at = now.max(*full_at) + interval;
        let burst = rate.capacity() + u32::try_from(late).expect("few calls");
        if *full_at > now + interval * burst + SKEW {
            self.wrong(format!("{member:?} exceeds {rate:?}, key {key:?}"));
        }
    }

    /// Checks that no future has outlived its timeout. Called when all actors are idle.
    pub(super) fn check_timeouts(&mut self, member: MemberId) {
        let timeout = self.plan.options.flow.call_timeout.filter(|_| self.plan.open_max.is_some());
        let Some(timeout) = timeout else { return };
        let (now, desk) = (self.now, self.desk(member));
        let oldest = desk.calls.values().map(|call| desk.flow.started[&call.id.0]).min();
        if oldest.is_some_and(|at| now > at + timeout + timeout / 32 + SKEW) {
            self.wrong(format!("{member:?} runs a future beyond its timeout of {timeout:?}"));
        }
    }
}

/// Occasionally changes the limits, but never raises them above their configured values.
pub(super) fn change_limits(flow: &Flow, world: &SharedWorld) {
    let mut world = world.lock();
    if !world.fault(0.002) {
        return;
    }
    let (options, random) = (world.plan.options.flow, &mut world.random);
    let limit = options.concurrency_limit.map(|limit| 1 + random.index(limit));
    let share = random.pick(&[0.3, 1.0]);
    let lower = |rate: Rate| Rate::per_second(rate.per_second * share).burst(rate.capacity());
    let added = random.chance(0.3).then(|| Rate::per_second(500));
    drop(world);
    flow.set_concurrency_limit(limit, Clock.now());
    flow.set_rate_limit(options.rate_limit.map(lower).or(added), Clock.now());
    flow.set_key_rate_limit(options.key_rate_limit.map(lower).or(added), Clock.now());
}
