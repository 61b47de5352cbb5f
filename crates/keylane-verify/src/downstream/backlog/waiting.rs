//! Checks that a healthy message does not wait for work that has nothing to do with it.

use std::time::Duration;

use keylane_harness::workload::{Keys, mix};

use super::case::{Case, Faults, Ran};
use super::topic::Record;
use super::{LIVE, backlog};
use crate::config::{CircuitBreaker, DeadLetterBudget, Rate};
use crate::downstream::{Check, Figure, MS, SECOND};
use crate::outcome::Outcome;
use crate::rig::Kind;

const WORKERS: u32 = 64;
/// The first half of the queues has the backlog, and the second half the live messages.
const QUEUES: u32 = 8;
/// What a wait may take beyond its calls.
const MARGIN: Duration = Duration::from_millis(20);

pub(in crate::downstream) fn checks() -> Vec<Check> {
    let mut checks = Vec::new();
    let blocking = [Kind::Each, Kind::Batches, Kind::Orderly, Kind::PerKey];
    for kind in blocking.into_iter().chain([Kind::AsyncEach, Kind::AsyncBatches, Kind::AsyncPerKey])
    {
        let name = format!("waiting, live beside a backlog, {kind:?}");
        checks.push(Check::new(name, move |seed| live_beside_backlog(kind, seed)));
    }
    checks.extend([
        Check::new("waiting, live beside other backlogs", live_beside_other_backlogs),
        Check::new("waiting, the backlog's share", backlogs_share),
        Check::new("waiting, one key in two queues", key_in_two_queues),
        Check::new("waiting, shards under a limit", shards_under_limit),
        Check::new("waiting, after an outage", after_outage),
        Check::new("waiting, invalid messages", invalid_messages),
    ]);
    checks
}

/// Creates a backlog that outlasts the run, with a call for each of the workers at a time.
fn saturated(kind: Kind, keys: &Keys, call: Duration) -> Case {
    let mut case = backlog(kind, keys, 0, call);
    case.queues = QUEUES;
    case.seconds = (100 * call).as_secs();
    case.config.batch_max = 4;
    match kind {
        Kind::AsyncEach | Kind::AsyncBatches | Kind::AsyncPerKey => {
            case.config.flow.concurrency_limit = Some(WORKERS as usize);
        }
        _ => case.config.shards = WORKERS as usize,
    }
    let record = |nth| {
        let key = keys.pick(mix(&[nth]));
        Record { key, at: Duration::ZERO, queue: key % u64::from(QUEUES / 2) }
    };
    case.records = (0..u64::from(WORKERS) * 600).map(record).collect();
    case
}

/// Adds live messages with keys of their own, at this percentage of the workers' calls.
fn with_live(mut case: Case, percent: u32) -> Case {
    let interval = case.per_call * 100 / (WORKERS * percent);
    let end = Duration::from_secs(case.seconds);
    let live = |nth: u32| Record {
        key: LIVE + u64::from(nth),
        at: Duration::from_micros((interval * nth).as_micros().try_into().expect("a short run")),
        queue: u64::from(QUEUES / 2 + nth % (QUEUES / 2)),
    };
    case.records.extend((1..).map(live).take_while(|record| record.at < end));
    case
}

/// Returns the live messages' median and p99 wait, in calls.
fn waits_in_calls(ran: &Ran, call: Duration) -> [Figure; 2] {
    let calls =
        |percentile| ran.live_wait(percentile).saturating_sub(MARGIN).div_duration_f64(call);
    [Figure::at_most("median calls", calls(50), 1.0), Figure::at_most("p99", calls(99), 3.0)]
}

fn live_beside_backlog(kind: Kind, seed: u64) -> Vec<Figure> {
    let figures = |call| {
        let ran = with_live(saturated(kind, &Keys::uniform(10_000), call), 10).run(seed);
        let busy = f64::from(ran.calls) * call.div_duration_f64(ran.took) / f64::from(WORKERS);
        let [median, p99] = waits_in_calls(&ran, call);
        [median, p99, Figure::at_least("share of the workers", busy, 0.95)]
    };
    [10 * MS, 200 * MS].into_iter().flat_map(figures).collect()
}

/// The backlog has few keys or a hot one, so that its messages wait in lanes; or a rate limit applies.
fn live_beside_other_backlogs(seed: u64) -> Vec<Figure> {
    let call = 200 * MS;
    let mut cases = Vec::new();
    for kind in [Kind::Each, Kind::AsyncEach] {
        cases.push(saturated(kind, &Keys::uniform(100), call));
        cases.push(saturated(kind, &Keys::zipf(10_000, 1.0), call));
        let mut limited = saturated(kind, &Keys::uniform(10_000), call);
        limited.config.flow.rate_limit = Some(Rate::per_second(100));
        cases.push(limited);
    }
    cases
        .into_iter()
        .flat_map(|case| waits_in_calls(&with_live(case, 10).run(seed), call))
        .collect()
}

/// Live messages alone could occupy nearly all workers.
fn backlogs_share(seed: u64) -> Vec<Figure> {
    let share = |kind| {
        let case = with_live(saturated(kind, &Keys::uniform(10_000), 200 * MS), 95);
        let ran = case.run(seed);
        let live = ran.waits.iter().filter(|wait| wait.end < ran.took).count();
        Figure::at_least("share of the calls", 1.0 - live as f64 / f64::from(ran.calls), 0.25)
    };
    [Kind::Each, Kind::AsyncEach].map(share).into()
}

/// A key has 1,000 messages in one queue, and then gets `later` messages in another. The figure is
/// the wait of the last one, in calls per message.
fn key_in_two_queues(seed: u64) -> Vec<Figure> {
    let call = 10 * MS;
    let wait = |(kind, later): (Kind, u32)| {
        let mut case = backlog(kind, &Keys::uniform(1), 1_000, call);
        case.config.batch_max = 1;
        let key = case.records[0].key;
        let live = |nth| Record { key, at: SECOND + nth * MS / 1_000, queue: key + 1 };
        case.records.extend((0..later).map(live));
        let calls = case.run(seed).live_wait(100).div_duration_f64(call);
        Figure::at_most("calls", calls / f64::from(later), 2.5)
    };
    let kinds = [Kind::Each, Kind::Orderly, Kind::AsyncEach];
    kinds.into_iter().flat_map(|kind| [(kind, 10), (kind, 250)]).map(wait).collect()
}

/// Calls take 2 to 20 s under a limit of 30. A burst is followed by traffic just below the capacity.
fn shards_under_limit(seed: u64) -> Vec<Figure> {
    let longest_wait = |shards| {
        let mut case = backlog(Kind::AsyncEach, &Keys::uniform(100_000), 120, 10 * SECOND);
        case.percents = &[20, 40, 60, 80, 100, 120, 140, 160, 180, 200];
        case.config.shards = shards;
        case.config.flow.concurrency_limit = Some(30);
        case.seconds = 300;
        let live = |nth: u32| Record::new(LIVE + mix(&[nth.into()]) % 100_000, nth * 385 * MS);
        case.records.extend((1..780).map(live));
        case.run(seed).live_wait(100).as_secs_f64()
    };
    vec![Figure::at_most("16 shards / 1 shard", longest_wait(16) / longest_wait(1), 1.2)]
}

/// Calls take 15 s. The breaker's probe needs one of them to show that the outage is over.
fn after_outage(seed: u64) -> Vec<Figure> {
    let (call, outage) = (15 * SECOND, 60 * SECOND..90 * SECOND);
    let mut case = backlog(Kind::AsyncEach, &Keys::uniform(1), 0, call);
    case.config.flow.circuit_breaker = Some(CircuitBreaker::default());
    case.records = (1..1_000).map(|nth| Record::new(nth.into(), nth * 200 * MS)).collect();
    case.faults = Faults { outage: outage.clone(), invalid: None };
    case.seconds = 200;
    let ran = case.run(seed);
    let delayed = ran.waits.iter().filter(|wait| outage.contains(&wait.start));
    let last = delayed.map(|wait| wait.end).max().expect("messages arrive during the outage");
    vec![Figure::at_most("calls", (last - outage.end).div_duration_f64(call), 1.3)]
}

/// A thousand invalid messages wait for the budget beside a healthy backlog, under a rate limit. A
/// *recheck* is a repeated call that ends in no dead letter.
fn invalid_messages(seed: u64) -> Vec<Figure> {
    let share = |result: fn(String) -> Outcome| {
        let mut case = backlog(Kind::AsyncEach, &Keys::uniform(1), 0, 20 * MS);
        case.config.flow.rate_limit = Some(Rate::per_second(100));
        case.config.flow.dead_letter_budget = Some(DeadLetterBudget::default());
        let key =
            |nth: u64| if nth.is_multiple_of(2) && nth < 2_000 { nth / 2 } else { LIVE + nth / 2 };
        case.records = (0..20_000).map(|nth| Record::new(key(nth), Duration::ZERO)).collect();
        case.faults = Faults { invalid: Some((LIVE, result)), ..Faults::default() };
        case.seconds = 100;
        let ran = case.run(seed);
        let rechecks = u64::from(ran.repeats).saturating_sub(ran.dead_letters);
        Figure::at_most("% rechecks", 100.0 * rechecks as f64 / f64::from(ran.calls), 5.0)
    };
    vec![share(Outcome::Malformed), share(Outcome::Reject)]
}
