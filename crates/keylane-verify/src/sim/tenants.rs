//! Chooses random tenants and rules, changes the rules at run time, and checks the guarantees of
//! both.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use bytes::Bytes;
use keylane_source::{Message, Offset, QueueId};
use keylane_testkit::guarantee::{CallId, Lane, MemberId};

use super::broker::position;
use super::faults::Faults;
use super::plan::{MS, Plan, SECOND};
use super::process::Process;
use super::random::Random;
use super::world::{Item, World};
use crate::config::Setting;
use crate::config::{
    CircuitBreaker, Config, Effect, Limits, Mode, Rate, Rule, StartFrom, Subject, Tenants, Until,
};
use crate::pipeline::Call;
use crate::pipeline::shared::chunk::LaneName;
use crate::time::Clock;

/// A run's settings for tenants and rules.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Tenancy {
    /// The number of tenants, or 0 if the run has none.
    tenants: u64,
    /// Whether some messages have a different tenant from the rest of their key.
    mixes: bool,
    /// Whether the tenant function fails for some messages, in every other process.
    fails: bool,
    /// Whether consecutive processes have different tenant functions, or none.
    pub(super) changes: bool,
    /// Whether the processes alternate between two tenant functions, so that a new owner often
    /// finds metadata that was written with the other function.
    alternates: bool,
    /// Whether every second process gives a few keys to another tenant, and
    /// declares the same version.
    pub(super) splits: bool,
    /// Most keys of one tenant fail until the faults end, and only restarts cause redeliveries.
    is_down: bool,
    limits: Limits,
    holds: bool,
    mixes_batches: bool,
    pub(super) rules: f64,
}

/// The tenant and rule observations of one process.
#[derive(Default)]
pub(super) struct TenantNotes {
    calls: HashMap<CallId, BTreeSet<u64>>,
    rules: Vec<Rule>,
    /// For each queue: the highest end offset of any skip rule that the process has had.
    ends: HashMap<QueueId, u64>,
}

/// For each key of a queue: the offset delivered last, and the highest offset delivered.
pub(super) type Deliveries = HashMap<(QueueId, Lane), (Offset, Offset)>;

impl Tenancy {
    /// Returns whether the run has rules, which can give a key a rate limit of its own.
    pub(super) fn has_rules(self) -> bool {
        self.rules > 0.0
    }

    /// Returns the version of a process's tenant function, if it has one.
    pub(super) fn version(self, member: MemberId) -> Option<u32> {
        let variants = if self.alternates { 2 } else { 3 };
        let version = if self.changes { member.0 % variants } else { 0 };
        (self.tenants > 0 && version < 2).then_some(version)
    }

    /// Returns the message's tenant name in this process, ignoring simulated failures.
    pub(super) fn name_of(self, member: MemberId, message: &Message) -> Option<Bytes> {
        Self { fails: false, ..self }.of(member, message).map(name)
    }

    /// Returns the message's tenant in this process, or `None` if the process has no tenant
    /// function or that function fails.
    pub(super) fn of(self, member: MemberId, message: &Message) -> Option<u64> {
        let offset = message.offset().get();
        if self.fails && member.0 % 2 == 1 && offset % 29 == 9 {
            return None;
        }
        let is_split = self.splits && member.0 % 2 == 1 && number(message) % 11 == 6;
        let guest = u64::from(is_split || (self.mixes && offset % 41 == 3));
        Some((number(message) + guest + u64::from(self.version(member)?)) % self.tenants)
    }
}

fn number(message: &Message) -> u64 {
    message.key().unwrap_or_default().iter().map(|byte| u64::from(*byte)).sum()
}

fn name(tenant: u64) -> Bytes {
    format!("tenant-{tenant}").into()
}

fn stream(seed: u64) -> Option<Random> {
    let mut random = Random::new(seed.rotate_left(11) ^ 0x7E4A);
    random.chance(0.25).then_some(random)
}

/// Returns whether the run of this seed has tenants or rules.
pub fn has_tenants(seed: u64) -> bool {
    stream(seed).is_some()
        && Plan::draw(seed, &mut Random::new(seed)).options.mode == Mode::KeySharded
}

impl Plan {
    /// Randomly chooses the settings for tenants and rules. Uses a separate generator, so that the
    /// seed's other random choices do not change.
    pub(super) fn with_tenants(mut self, seed: u64) -> Self {
        let Some(random) = &mut stream(seed).filter(|_| has_tenants(seed)) else { return self };
        let breaker = CircuitBreaker::default().failures(random.pick(&[2, 20]));
        let rate = Rate::per_second(random.pick(&[100, 5_000])).burst(random.pick(&[1, 40]));
        let limits = Limits::default()
            .concurrency(random.pick(&[None, None, Some(1), Some(2)]))
            .rate(random.chance(0.2).then_some(rate))
            .circuit_breaker(random.chance(0.6).then_some(breaker));
        self.tenancy = Tenancy {
            tenants: random.pick(&[0, 1, 2, 2, 3, 40]),
            mixes: random.chance(0.5),
            fails: random.chance(0.3),
            // Not with transactions: a change of routing would store outputs twice.
            changes: random.chance(0.2) && !self.has_transactions,
            alternates: false,
            splits: false,
            is_down: random.chance(0.4),
            limits,
            holds: random.chance(0.3),
            rules: random.pick(&[0.0, 0.002, 0.02]),
            mixes_batches: Random::new(seed ^ 0x313D).chance(0.5),
        };
        self.has_limits = true;
        self.tenancy.is_down &= !self.routes && self.orderly.is_none() && self.tenancy.tenants > 1;
        if seed % 4 == 1 && self.orderly.is_none() {
            self.make_calls_cheap();
            if seed % 8 == 5 {
                // Allow many concurrent futures, because only then does the engine serve slow
                // futures in order of arrival.
                (self.open_max, self.ready_futures) = (Some(256), 0.1);
                self.call.1 = 3 * MS;
            }
        } else if self.tenancy.is_down {
            self.take_tenant_down(random);
            if Random::new(seed ^ 0xA17E).chance(0.4) && !self.has_transactions {
                (self.tenancy.changes, self.tenancy.alternates) = (true, true);
                // Keep the routing unchanged, or the commit metadata would be ignored regardless of
                // the tenant function. Use few, large tenants, because for a small tenant the
                // metadata lists individual keys instead of the tenant.
                self.service.changes_routing = false;
                (self.tenancy.tenants, self.queues) = (self.tenancy.tenants.min(3), 1);
            } else if Random::new(seed ^ 0x5B17).chance(0.4) && !self.has_transactions {
                self.tenancy.splits = true;
                self.service.changes_routing = false;
                self.tenancy.tenants = self.tenancy.tenants.min(3);
            }
        }
        self
    }

    /// Makes calls so short that shards serve them in order of arrival, and only occasionally
    /// switch to fair queuing.
    fn make_calls_cheap(&mut self) {
        self.per_message = true;
        self.call = (Duration::from_micros(1), Duration::from_micros(5));
        self.ready_futures = 0.99;
        self.tenancy.is_down = false;
        self.tenancy.limits = self.tenancy.limits.concurrency(None).rate(None);
        self.tenancy.rules /= 10.0;
        let options = &mut self.options;
        options.batch_max = options.batch_max.max(5);
        options.fetch_max = options.fetch_max.max(20);
        options.in_flight_max = options.in_flight_max.with(options.in_flight_max.get().max(30));
        let Faults { slow, hang, fail, panic, retry_after, ticket, slow_start, starves, .. } =
            &mut self.faults;
        for fault in [slow, hang, fail, panic, retry_after, ticket, slow_start, starves] {
            *fault /= 20.0;
        }
    }

    /// Makes one tenant fail with more keys than the commit metadata can list, while queues often
    /// change their owner.
    fn take_tenant_down(&mut self, random: &mut Random) {
        let (options, faults) = (&mut self.options, &mut self.faults);
        (self.metadata_max, self.hot_key, self.no_key, self.empty_key) = (160, 0.0, 0.0, 0.0);
        self.keys = (0..60).map(|n| format!("key-{n}").into()).collect();
        (self.messages, self.queues) = (self.messages.clamp(500, 1_000), self.queues.min(2));
        (self.chaos, self.processes) = (self.chaos.max(5 * SECOND), self.processes.max(2));
        options.in_flight_max = Setting::Default(options.in_flight_max.get().max(7));
        options.queue_in_flight_max = None;
        (options.span_max, options.fetch_max) =
            (options.span_max.max(65), options.fetch_max.max(20));
        (options.fetch_bytes_max, options.start_from) = (1 << 20, Some(StartFrom::Earliest));
        options.in_flight_bytes_max = random.pick(&[200_000, 1 << 20]);
        options.spill = random.chance(0.5).then(|| ("".into(), 1 << 30));
        options.commit_interval = options.commit_interval.min(20 * MS);
        (options.failure.attempts_max, options.flow.dead_key_after) = (None, None);
        (self.isolation.compacts, self.isolation.operates, self.tenancy.rules) = (0.0, 0.0, 0.0);
        (faults.truncates, faults.offset_moved, faults.recreated) = (0.0, 0.0, 0.0);
        (faults.loses, faults.expels, faults.lock_lost) = (0.0, 0.0, 0.0);
        faults.moves = faults.moves.max(0.3);
    }

    /// Gives a process its tenant function.
    pub(super) fn give_tenants(&self, member: MemberId, config: &mut Config) {
        let tenancy = self.tenancy;
        if tenancy.tenants > 0 && config.failure.gives_up() {
            // Tenants need a time limit. No run reaches this one.
            config.failure.give_up_after.get_or_insert(1_000_000 * SECOND);
        }
        let function = move |message: &Message| match tenancy.of(member, message) {
            Some(tenant) => Ok(Some(name(tenant))),
            None => Err("no tenant".into()),
        };
        config.tenants = tenancy.version(member).map(|version| {
            let tenants = Tenants::by(function).version(version).limits(tenancy.limits);
            tenants.hold_on_try_later(tenancy.holds).mix_batches(tenancy.mixes_batches)
        });
    }
}

impl World {
    /// Checks that a batch has one tenant unless mixing is on, and that each tenant stays within
    /// its concurrency limit.
    pub(super) fn check_tenant(&mut self, member: MemberId, call: CallId, message: &Message) {
        let tenancy = self.plan.tenancy;
        let is_down = tenancy.is_down && number(message).is_multiple_of(tenancy.tenants);
        // Most keys of the failing tenant are stuck. The rest succeed, but are redelivered after a
        // restart together with the stuck keys.
        self.is_stuck |= !self.calm && is_down && !number(message).is_multiple_of(5);
        if tenancy.version(member).is_none() {
            return;
        }
        let tenant = tenancy.of(member, message).unwrap_or(u64::MAX);
        let desk = &mut self.desks[member.0 as usize];
        let of_call = desk.tenants.calls.entry(call).or_default();
        of_call.insert(tenant);
        // A listener of single messages cannot tell which of them share a call.
        let may_mix =
            self.plan.orderly.is_none() && (self.plan.per_message || tenancy.mixes_batches);
        let is_mixed = of_call.len() > 1 && !may_mix;
        let tickets = self.tickets.iter().filter(|it| it.member == member).map(|it| it.call);
        let mut open: Vec<_> =
            desk.calls.values().map(|it| it.id).chain(tickets).chain([call]).collect();
        open.retain(|it| desk.tenants.calls.get(it).is_some_and(|all| all.contains(&tenant)));
        open.sort_unstable_by_key(|it| it.0);
        open.dedup();
        if is_mixed || tenancy.limits.concurrency.flatten().is_some_and(|most| open.len() > most) {
            self.wrong(format!("{member:?}: tenant {tenant} has {open:?}; mixed: {is_mixed}"));
        }
    }

    /// Records a delivery by the queue's owner, and checks that no metadata of another tenant
    /// function is still stored.
    pub(super) fn note_delivery(&mut self, member: MemberId, item: &Item) {
        let (tenancy, known) = (self.plan.tenancy, self.broker.queue(item.queue));
        let writer = known.writer.filter(|_| known.metadata.starts_with("keylane3:"));
        if writer.is_some_and(|writer| tenancy.version(writer) != tenancy.version(member)) {
            self.wrong(format!("{member:?} calls {} under the tenants of {writer:?}", item.queue));
        }
        if tenancy.is_down {
            let entry = self.deliveries.entry((item.queue, item.lane.clone()));
            let (last, newest) = entry.or_insert((item.offset, item.offset));
            (*last, *newest) = (item.offset, item.offset.max(*newest));
        }
    }

    /// Checks that, after all redeliveries, the last delivery of each key was its newest message.
    pub(super) fn check_last_deliveries(&mut self) {
        let stale = self.deliveries.iter().filter(|(_, (last, newest))| last < newest);
        if let Some((queue, (last, newest))) = stale.map(|((queue, _), it)| (*queue, *it)).min() {
            self.wrong(format!("{queue}: a key ends on {last}, though it has had {newest}"));
        }
    }

    /// Checks that no call starts with a message that a rule covers.
    pub(super) fn check_rules(&mut self, member: MemberId, call: &Call) {
        let tenancy = self.plan.tenancy;
        for (index, message) in call.messages.iter().enumerate() {
            let lane = call.tags[index].own_name(message, &call.run(index).epoch);
            let covers = |Rule { subject, effect, .. }: &&Rule| {
                let is_named = match subject {
                    Subject::Key(key) => lane == LaneName::Key(key),
                    Subject::Tenant(it) => {
                        tenancy.of(member, message).map(name).as_ref() == Some(it)
                    }
                };
                is_named
                    && match effect {
                        Effect::Skip(Until::Offsets(ends))
                        | Effect::DeadLetter(Until::Offsets(ends)) => {
                            ends[0].0 == message.queue() && message.offset().get() < ends[0].1.get()
                        }
                        effect => *effect == Effect::Pause,
                    }
            };
            if let Some(rule) = self.desk(member).tenants.rules.iter().find(covers).cloned() {
                self.wrong(format!(
                    "{member:?} calls offset {} despite {rule:?}",
                    message.offset()
                ));
            }
        }
    }

    /// Checks a message that a rule has skipped: its offset must be below the end offset of some
    /// skip rule.
    pub(super) fn check_ruled(&mut self, member: MemberId, queue: QueueId, offset: Offset) {
        if self.desk(member).tenants.ends.get(&queue).is_none_or(|end| offset.get() >= *end) {
            self.wrong(format!("{queue} {offset} is skipped beyond the end of every rule"));
        }
    }

    fn draw_rule(&mut self, member: MemberId) -> Rule {
        let plan = std::sync::Arc::clone(&self.plan);
        let queue = &self.broker.queues[self.random.index(self.broker.queues.len())];
        let (queue, end) = (queue.id, self.random.between(queue.begin, queue.end + 20));
        let names_tenant = plan.tenancy.version(member).is_some() && self.random.chance(0.5);
        let subject = match names_tenant {
            true => Subject::Tenant(name(self.random.below(plan.tenancy.tenants.min(3)))),
            false => Subject::Key(plan.keys[self.random.index(plan.keys.len().min(3))].clone()),
        };
        let until = Until::Offsets(vec![(queue, position(end))]);
        let effect = match self.random.index(5) {
            0 => Effect::Pause,
            1 if names_tenant => Effect::Limit(Limits::default().weight(9).concurrency(1)),
            1 | 2 => Effect::Limit(Limits::default().rate(Rate::per_second(3).burst(1))),
            3 if plan.has_sink => Effect::DeadLetter(until),
            _ => Effect::Skip(until),
        };
        let highest = self.desk(member).tenants.ends.entry(queue).or_default();
        *highest = if matches!(effect, Effect::Skip(_)) { end.max(*highest) } else { *highest };
        Rule::new(subject, effect)
    }
}

impl Process {
    /// Occasionally replaces the rules, and removes them when the faults end.
    pub(super) fn change_rules(&self, world: &super::world::SharedWorld) {
        let flow = self.source_loop.flow();
        let mut world = world.lock();
        let (chance, had_rules) =
            (world.plan.tenancy.rules, !world.desk(self.member).tenants.rules.is_empty());
        if !(world.fault(chance) || (world.calm && had_rules)) {
            return;
        }
        let count = if world.calm { 0 } else { world.random.index(3) };
        let rules: Vec<_> = (0..count).map(|_| world.draw_rule(self.member)).collect();
        world.trace.line(|| format!("{:?} gets {rules:?}", self.member));
        world.desk(self.member).tenants.rules.clone_from(&rules);
        drop(world);
        flow.set_rules(rules, Clock.now());
    }
}
