//! Checks batches of 500 that fail as a whole: order must hold, and a failure must cost few extra
//! calls.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use keylane_harness::memory::MemoryTopic;
use keylane_source::Message;

use super::{Check, Figure, MS, SECOND};
use crate::config::{CircuitBreaker, Config, FailurePolicy, Tenants};
use crate::outcome::{BatchHandled, BatchOutcome, Handled};
use crate::rig::{
    Abandoned, Application, Capacity, Cost, Endpoint, Group, Kind, MemberSetup, Reply,
};
use crate::sim::random::Random;
use crate::time::Clock;

const MESSAGES: u64 = 40_000;
const BATCH: usize = 500;
const CALL: Duration = Duration::from_millis(200);
const ATTEMPTS: u32 = 5;
/// The offset of the message that fails.
const BAD: u64 = 7_777;

type Scenario = fn(&Case, u64) -> Vec<Figure>;

pub(super) fn checks() -> Vec<Check> {
    let scenarios: [(&str, Scenario); 8] = [
        ("a transient error", transient),
        ("a bad message", bad_message),
        ("a message that hangs", hanging),
        ("1 % are bad", many_bad),
        ("an outage with slow errors", |case, seed| outage(case, CALL, true, seed)),
        ("an outage with fast errors", |case, seed| outage(case, MS, true, seed)),
        ("an outage without a breaker", |case, seed| outage(case, CALL, false, seed)),
        ("a short outage with fast errors, without a breaker", short_outage),
    ];
    let mut checks = Vec::new();
    for (name, scenario) in scenarios {
        for kind in [Kind::Batches, Kind::AsyncBatches] {
            for layout in
                [Layout::EvenKeys, Layout::SkewedKeys, Layout::Tenants, Layout::MixedTenants]
            {
                let name = format!("failed batches, {name}, {kind:?}, {layout:?}");
                let case = Case { kind, layout, keys: 20_000, tenants: 50 };
                let check = Check::new(name, move |seed| scenario(&case, seed));
                checks.push(if layout == Layout::SkewedKeys { check } else { check.slow() });
            }
        }
    }
    checks
}

fn transient(case: &Case, seed: u64) -> Vec<Figure> {
    let ran = case.run(Fault::Once, true, seed);
    ran.with(0, [Figure::at_most("repeated calls", ran.repeated as f64, 4.0)])
}

fn bad_message(case: &Case, seed: u64) -> Vec<Figure> {
    let ran = case.run(Fault::Bad { every: MESSAGES, takes: CALL }, true, seed);
    let retries = u64::from(ATTEMPTS - 1);
    ran.with(
        1,
        [
            Figure::at_most("calls to find it", (ran.repeated - retries) as f64, 50.0),
            Figure::exactly("calls of its retries", ran.retries, retries),
            Figure::exactly("openings of the breaker", ran.openings, 0),
        ],
    )
}

fn hanging(case: &Case, seed: u64) -> Vec<Figure> {
    let ran = case.run(Fault::Bad { every: MESSAGES, takes: 3 * SECOND }, true, seed);
    ran.with(1, [Figure::at_most("batches that time out", ran.failed_batches as f64, 2.0)])
}

fn many_bad(case: &Case, seed: u64) -> Vec<Figure> {
    let ran = case.run(Fault::Bad { every: 100, takes: CALL }, false, seed);
    let bad = MESSAGES / 100;
    ran.with(bad, [Figure::at_most("calls for each", ran.repeated as f64 / bad as f64, 50.0)])
}

fn outage(case: &Case, takes: Duration, has_breaker: bool, seed: u64) -> Vec<Figure> {
    let ran = case.run(Fault::Outage { time: CALL..CALL + SECOND, takes }, has_breaker, seed);
    // Without a breaker, nothing slows async calls down. The outage lasts as long as five calls, so
    // the batch can be split five times.
    let most = if case.kind == Kind::AsyncBatches && !has_breaker { 5.0 * 50.0 } else { 60.0 };
    ran.with(0, [Figure::at_most("repeated calls per shard", ran.repeated as f64 / 4.0, most)])
}

/// Fast errors split batches down to single messages. Each key's backlog must be batched again once
/// its failed message has succeeded.
fn short_outage(case: &Case, seed: u64) -> Vec<Figure> {
    let case = Case { keys: 200, tenants: 200, ..*case };
    let ran = case.run(Fault::Outage { time: CALL..CALL + 100 * MS, takes: MS }, false, seed);
    let control = case.run(Fault::Once, false, seed);
    let ratio = ran.stored_calls as f64 / control.stored_calls as f64;
    ran.with(0, [Figure::at_most("successful calls, relative to one error", ratio, 10.0)])
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Layout {
    EvenKeys,
    SkewedKeys,
    Tenants,
    MixedTenants,
}

#[derive(Clone, Copy)]
struct Case {
    kind: Kind,
    layout: Layout,
    /// The number of keys, unless they are skewed.
    keys: u64,
    /// The number of tenants if batches mix them.
    tenants: usize,
}

/// Selects the calls that fail. `takes` is the duration of a failing call.
enum Fault {
    Once,
    Bad { every: u64, takes: Duration },
    Outage { time: Range<Duration>, takes: Duration },
}

impl Case {
    fn config(&self, has_breaker: bool, seed: u64) -> Config {
        let mut config = Config { shards: 4, batch_max: BATCH, seed, ..Config::default() };
        config.hasher = Some(Arc::new(move |key| Random::new(seed ^ number(key)).number()));
        config.failure = FailurePolicy::default().attempts_max(ATTEMPTS);
        config.flow.circuit_breaker = has_breaker.then(CircuitBreaker::default);
        config.flow.call_timeout = has_breaker.then_some(2 * SECOND);
        let tenants =
            |count| Tenants::by(move |it| Ok(Some((key(it) % count as u64).to_string().into())));
        config.tenants = match self.layout {
            Layout::EvenKeys | Layout::SkewedKeys => None,
            Layout::Tenants => Some(tenants(2_usize)),
            Layout::MixedTenants => Some(tenants(self.tenants).mix_batches(true)),
        };
        config
    }

    fn run(&self, fault: Fault, has_breaker: bool, seed: u64) -> Tally {
        let is_skewed = self.layout == Layout::SkewedKeys;
        let even_keys = self.keys;
        let topic = MemoryTopic::generate("t", 1, MESSAGES, move |queue, offset| {
            let mut random = Random::new(seed << 32 | offset.get());
            let keys = if is_skewed { 4 << random.below(13) } else { even_keys };
            Message::new(queue, offset).with_key(random.below(keys).to_le_bytes().to_vec())
        });
        let (start, mut now) = (Clock.now(), Duration::ZERO);
        let (seen, applied, tally) = Default::default();
        let endpoint = Endpoint::new(Capacity::Unlimited, Abandoned::FinishedIfStarted);
        let mut group = Group::new(start, endpoint, Database { fault, seen, applied, tally });
        group.advance(now);
        let (config, kind) = (self.config(has_breaker, seed), self.kind);
        let setup = MemberSetup { config, kind, open_max: None, has_sink: true, unix: SECOND };
        group.join(setup, topic.source());
        while now < 2_000 * SECOND && !topic.is_committed() {
            group.advance(now);
            group.run(|| false, |_| None);
            now = group.next_due();
        }
        let metrics = group.member(0).parts.source_loop.metrics(start + now);
        let tally = group.finish(|database| database.tally);
        Clock.set_virtual(None);
        Tally {
            dead_letters: metrics.dead_lettered,
            openings: metrics.flow.breaker_openings,
            ..tally
        }
    }
}

fn number(key: &[u8]) -> u64 {
    u64::from_le_bytes(key.try_into().expect("8 bytes"))
}

fn key(message: &Message) -> u64 {
    number(message.key().expect("each message has a key"))
}

#[derive(Default, Clone, Copy)]
struct Tally {
    applied: u64,
    out_of_order: u64,
    /// The number of calls that repeat a message of an earlier call, except those during an outage.
    repeated: u64,
    /// The number of calls with a message that has previously failed in a call of its own.
    retries: u64,
    failed_batches: u64,
    stored_calls: u64,
    dead_letters: u64,
    openings: u64,
}

impl Tally {
    /// Appends the figures that every scenario must meet to the scenario's specific figures
    /// (`own`). `bad` is the number of messages that always fail.
    fn with(self, bad: u64, own: impl IntoIterator<Item = Figure>) -> Vec<Figure> {
        let common = [
            Figure::exactly("applied", self.applied, MESSAGES - bad),
            Figure::exactly("dead letters", self.dead_letters, bad),
            Figure::exactly("out of order", self.out_of_order, 0),
        ];
        own.into_iter().chain(common).collect()
    }
}

/// A simulated database that applies each batch atomically.
struct Database {
    fault: Fault,
    /// The offsets of the messages in failed calls, and whether each has failed alone.
    seen: BTreeMap<u64, bool>,
    /// The last offset of each key.
    applied: BTreeMap<u64, u64>,
    tally: Tally,
}

impl Application for Database {
    /// Whether the call succeeds.
    type Request = bool;
    type Response = bool;

    fn begin(&mut self, _: usize, call: &[Message], now: Duration) -> (bool, Cost) {
        let offsets = || call.iter().map(|message| message.offset().get());
        let fails_after = match &self.fault {
            Fault::Once => (self.seen.is_empty() && offsets().any(|it| it == BAD)).then_some(CALL),
            Fault::Bad { every, takes } => {
                offsets().any(|it| it % every == BAD % every).then_some(*takes)
            }
            Fault::Outage { time, takes } => time.contains(&now).then_some(*takes),
        };
        let is_down = matches!(self.fault, Fault::Outage { .. }) && fails_after.is_some();
        let before = offsets().filter_map(|it| self.seen.get(&it).copied()).max();
        self.tally.repeated += u64::from(before.is_some() && !is_down);
        self.tally.retries += u64::from(before == Some(true));
        if let Some(takes) = fails_after {
            self.tally.failed_batches += u64::from(call.len() > 1);
            offsets().for_each(|it| *self.seen.entry(it).or_default() |= call.len() == 1);
            return (false, Cost::Delay(takes));
        }
        for (message, offset) in call.iter().zip(offsets()) {
            let last = self.applied.insert(key(message), offset);
            self.tally.out_of_order += u64::from(last >= Some(offset));
            self.tally.applied += 1;
        }
        self.tally.stored_calls += 1;
        (true, Cost::Work(CALL))
    }

    fn end(&mut self, succeeds: bool, _: Reply, _: Duration) -> bool {
        succeeds
    }

    fn outcome(&mut self, _: &Message, _: bool) -> Handled {
        unreachable!("the listener takes batches")
    }

    fn batch_outcome(&mut self, _: &[Message], succeeds: bool) -> BatchHandled {
        if succeeds { Ok(BatchOutcome::Done) } else { Err("the transaction failed".into()) }
    }
}
