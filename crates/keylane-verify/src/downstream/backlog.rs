//! Checks backpressure during a backlog: batch sizes, redeliveries when a queue changes its owner,
//! and the wait of *live* messages, which arrive after the start.

use std::time::Duration;

use keylane_harness::workload::{Keys, mix};

use self::case::{Case, Faults};
use self::topic::Record;
use super::{Check, Figure, MS};
use crate::config::{Config, Rate, Tenants};
use crate::rig::Kind;

mod case;
pub(super) mod per_key;
mod topic;
pub(super) mod waiting;

/// The lowest key of live messages, which arrive after the start. Messages of the backlog have
/// lower keys.
const LIVE: u64 = 1 << 32;

pub(super) fn checks() -> Vec<Check> {
    vec![
        Check::new("backlog, large batches", large_batches),
        Check::new("backlog, orderly, cost per call", orderly_per_call),
        Check::new("backlog, orderly, cost per message", orderly_per_message),
        Check::new("backlog, rate limit", rate_limit),
        Check::new("backlog, low rate limit", low_rate_limit),
        Check::new("backlog, hot key", hot_key).slow(),
        Check::new("backlog, even tenants", even_tenants),
        Check::new("backlog, Zipf tenants", zipf_tenants).slow(),
        Check::new("backlog, quiet tenant", quiet_tenant).slow(),
    ]
}

/// Creates a 30 s case with default options, four queues, and Kafka's limit on commit metadata.
fn backlog(kind: Kind, keys: &Keys, messages: u64, per_call: Duration) -> Case {
    let record = |nth| Record::new(keys.pick(mix(&[nth])), Duration::ZERO);
    Case {
        config: Config::default(),
        kind,
        queues: 4,
        records: (0..messages).map(record).collect(),
        metadata_max: 4_096,
        per_call,
        per_message: Duration::ZERO,
        percents: &[95, 100, 105],
        faults: Faults::default(),
        seconds: 30,
        hands_over: false,
    }
}

/// Moves the backlog to one of eight queues, and gives the others ten messages per second.
fn beside_live_queues(mut case: Case) -> Case {
    case.records.iter_mut().for_each(|record| *record = Record::new(record.key * 8, record.at));
    let live = |nth: u32| Record::new(LIVE + u64::from(8 * nth + 1 + nth % 7), 100 * nth * MS);
    case.records.extend((1..300).map(live));
    Case { queues: 8, ..case }
}

fn large_batches(seed: u64) -> Vec<Figure> {
    let mut case = backlog(Kind::Batches, &Keys::uniform(100_000), 300_000, 100 * MS);
    (case.config.shards, case.config.batch_max, case.seconds) = (4, 5_000, 1);
    let ran = case.run(seed);
    vec![Figure::at_least("mean batch", f64::from(ran.messages / ran.calls), 4_000.0)]
}

/// The target is the throughput of queue-locked mode, which would run one full batch per queue at a
/// time: 4 × 32 messages in 100 ms.
fn orderly_per_call(seed: u64) -> Vec<Figure> {
    let ran = backlog(Kind::Orderly, &Keys::uniform(100), 40_000, 100 * MS).run(seed);
    vec![Figure::at_least("msg/s", ran.per_second(), 1_280.0)]
}

/// The listener's time is proportional to the batch size here, so larger batches gain nothing.
/// Batching must not delay live messages, or cause redeliveries after a rebalance.
fn orderly_per_message(seed: u64) -> Vec<Figure> {
    let figures = |keys| {
        let case = backlog(Kind::Orderly, &Keys::uniform(keys), 20_000, Duration::ZERO);
        let case = Case { per_message: 100 * MS, metadata_max: 0, hands_over: true, ..case };
        let ran = beside_live_queues(case).run(seed);
        [
            Figure::at_least("msg/s", ran.per_second(), 152.0),
            Figure::at_most("live wait", ran.live_wait(100).as_secs_f64(), 3.0),
            Figure::exactly("repeats", ran.repeats.into(), 0),
        ]
    };
    [100, 2_000].into_iter().flat_map(figures).collect()
}

fn rate_limit(seed: u64) -> Vec<Figure> {
    let figures = |(kind, call)| {
        let mut case = backlog(kind, &Keys::uniform(10_000), 20_000, call);
        if kind == Kind::Batches {
            case.config.batch_max = 500;
        }
        (case.config.shards, case.config.flow.rate_limit) = (4, Some(Rate::per_second(100)));
        let ran = beside_live_queues(case).run(seed);
        [
            Figure::at_least("msg/s", ran.per_second(), 98.0),
            Figure::at_most(
                "live wait",
                (ran.live_wait(100).saturating_sub(call)).as_secs_f64(),
                3.0,
            ),
        ]
    };
    [(Kind::AsyncEach, 20 * MS), (Kind::AsyncEach, 5_000 * MS), (Kind::Batches, 20 * MS)]
        .into_iter()
        .flat_map(figures)
        .collect()
}

/// Under this low rate limit, the in-flight window holds only four messages. Messages that arrive
/// on other queues, one every five seconds, must not wait long.
fn low_rate_limit(seed: u64) -> Vec<Figure> {
    let mut case = backlog(Kind::AsyncEach, &Keys::uniform(10_000), 1_000, 20 * MS);
    (case.config.shards, case.config.flow.rate_limit) = (1, Some(Rate::per_second(2)));
    let mut case = beside_live_queues(case);
    case.records.retain(|record| record.at.as_millis().is_multiple_of(5_000));
    let ran = case.run(seed);
    vec![
        Figure::at_least("msg/s", ran.per_second(), 1.96),
        Figure::at_most("live wait", ran.live_wait(100).as_secs_f64(), 3.0),
    ]
}

/// One key has 5 % of the messages. A single thread of the 16 can keep up with that key, so
/// throughput should stay close to the ideal.
fn hot_key(seed: u64) -> Vec<Figure> {
    let share = |queues| {
        let case = backlog(Kind::Each, &Keys::hot(10_000, 0.05), 50_000, 20 * MS);
        Case { queues, seconds: 300, ..case }.run(seed).per_second() / (16.0 * 50.0)
    };
    vec![
        Figure::at_least("share of the ideal on 1 queue", share(1), 0.95),
        Figure::at_least("on 50", share(50), 0.9),
    ]
}

/// Divides the backlog among `count` tenants, on 64 threads. Messages that arrive after the start
/// belong to an additional tenant.
fn with_tenants(keys: &Keys, count: u64, messages: u64) -> Case {
    let mut case = backlog(Kind::Each, keys, messages, 200 * MS);
    let tenants = Tenants::by(move |message| {
        let key = Record::of(message).key;
        Ok(Some(if key < LIVE { mix(&[key]) % count } else { count }.to_string().into()))
    });
    (case.config.shards, case.config.tenants) = (64, Some(tenants.version(1)));
    case
}

fn even_tenants(seed: u64) -> Vec<Figure> {
    let case = Case { hands_over: true, ..with_tenants(&Keys::uniform(10_000), 100, 80_000) };
    vec![Figure::exactly("repeats", case.run(seed).repeats.into(), 0)]
}

/// Fair queuing serves small tenants far ahead of large tenants, so a rebalance still redelivers
/// some finished messages.
fn zipf_tenants(seed: u64) -> Vec<Figure> {
    let case = Case { hands_over: true, ..with_tenants(&Keys::zipf(10_000, 1.0), 100, 80_000) };
    vec![Figure::at_most("repeats", case.run(seed).repeats.into(), 1_000.0)]
}

fn quiet_tenant(seed: u64) -> Vec<Figure> {
    let wait = |floods| {
        let mut case = with_tenants(&Keys::uniform(10_000), floods, 20_000);
        let live = |nth: u32| Record::new(LIVE + u64::from(nth), 1_010 * nth * MS);
        case.records.extend((1..30).map(live));
        case.run(seed).live_wait(100).as_secs_f64()
    };
    vec![
        Figure::at_most("wait behind 1 flood", wait(1), 0.1),
        Figure::at_most("behind 100", wait(100), 0.5),
    ]
}
