//! One run: produces the messages, consumes them in one mode, and collects the result.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use benches::Usage;
use hdrhistogram::Histogram;
use keylane_harness::workload::Work;
use keylane_source::Watermark;
use keylane_testkit::guarantee::{NoKey, Scope, Verdict};
use keylane_testkit::recorder::Recorder;

use super::balances::{Balances, LARGEST};
use super::consume::{self, Consuming};
use super::listener::{Shared, Tally};
use super::plan::{Plan, RunPlan, name};
use super::progress::Phase;
use super::result::{Budget, Counted, Flights, OtherKeys, QueueResult, RunResult, per_second};
use super::stage::{Producing, Stage, Stored};
use super::states::States;
use super::timeline::Timeline;
use super::watch::Watched;
use super::workload::Workload;
use super::{Percentiles, ceiling};
use crate::flags::Mode;
use crate::outcome::Ended;
use crate::shape::Shape;

/// Runs one mode over its messages.
pub(super) fn run(plan: &Plan, run: RunPlan, workload: Workload) -> Ended<RunResult> {
    let queues = workload.queues.len();
    let mut stage = Stage::open(plan, run, &workload)?;
    let recorder = recorder(plan, run, &stage, queues);
    let produced = Arc::new(Timeline::new(queues));
    let alongside = plan.rate.is_some() && stage.can_produce_while_consuming();
    let written = (!alongside).then(|| write(plan, &workload, &mut stage, &recorder, &produced));
    let written_in = written.transpose()?;
    let before = stage.stored()?;
    // The balances can only be checked if the order is guaranteed.
    let is_ordered = run.mode != Mode::Concurrent && !plan.spreads_keyless;
    let right = if is_ordered { ExpectedBalances::new(&workload, &before)? } else { None };
    let shared = Arc::new(Shared {
        states: run.newest_per_key.then(States::default),
        work: plan.work,
        service: plan.outage.map(super::service::Service::new),
        faults: plan.faults,
        shape: plan.shape,
        keys_fail: plan.shape.is_some_and(Shape::has_failures).into(),
        recorder: recorder.clone(),
        produced,
        pulled: Arc::new(Timeline::new(queues)),
        base: right.as_ref().map(|right| right.base.clone()),
        watched: plan.watch.then(Watched::new),
        break_on_purpose: plan.break_on_purpose,
        broken: false.into(),
        tallies: (0..queues.max(plan.shards as usize)).map(|_| OnceLock::new()).collect(),
    });
    let threads = threads(plan, run.mode, queues);
    let ceiling_before = ceiling::measure(threads, plan.work);
    Usage::own().reset_peak();
    let cpu_before = cpu_seconds();
    let consuming = Consuming { plan, run, workload: &workload, stage: &stage, shared: &shared };
    let mut consumed = consuming.until_done(&before)?;
    let (cpu_after, peak_bytes) = (cpu_seconds(), Usage::own().peak());
    let tallies = shared.take_tallies();
    let last_done = tallies.iter().filter_map(|tally| tally.last_done).max();
    let others = other_keys(plan, &workload, &tallies, consumed.start);
    let (mut tally, balances) = count(plan, tallies, &mut consumed.trouble);
    let last_states = consuming.last_states(&before, &mut tally)?;
    let verdict = recorder.verdict();
    // Measure the ceiling again and keep the higher value, in case the machine was busy during one
    // measurement.
    let ceilings = ceiling::measure(threads, plan.work).zip(ceiling_before);
    Ok(RunResult {
        mode: run.mode,
        source: name(plan.source),
        shards: plan.shards,
        budget: budget(plan, run),
        work: plan.outage.map_or_else(|| shown(plan.work), |_| "sleep:10ms".to_owned()),
        seed: plan.seed,
        queues: queue_results(&workload, &before, &stage.stored()?, &verdict),
        keys: workload.keys,
        keyless: workload.keyless,
        messages: workload.messages,
        busiest_key: workload.busiest_key,
        finished_before: before.iter().map(finished).sum(),
        elapsed: last_done.map_or(Duration::ZERO, |last| last.duration_since(consumed.start)),
        written_in,
        verdict,
        metrics: consumed.metrics,
        tally,
        others,
        cpu_seconds: cpu_before.zip(cpu_after).map(|(before, after)| after - before),
        peak_bytes,
        ceiling: ceilings.map(|(after, before)| after.max(before)),
        last_states,
        threads,
        flights: right.map(|right| right.compare(&workload, balances)),
        samples: consumed.samples,
        trouble: consumed.trouble,
    })
}

/// With spill, G5 allows memory to exceed the budget.
fn budget(plan: &Plan, run: RunPlan) -> Option<Budget> {
    let messages = messages_max(plan, run).map(|limit| Budget::Messages(limit.into()));
    messages.or(plan.spill.is_none().then_some(Budget::DefaultBytes))
}

/// Returns the limit on all unfinished messages. In key-sharded mode, parked messages do not count
/// against `in_flight_max`, so only their bytes are bounded.
fn messages_max(plan: &Plan, run: RunPlan) -> Option<u32> {
    if matches!(run.mode, Mode::KeySharded) { None } else { plan.in_flight }
}

fn cpu_seconds() -> Option<f64> {
    benches::cpu_time().map(|time| time.as_secs_f64())
}

fn recorder(plan: &Plan, run: RunPlan, stage: &Stage, queues: usize) -> Recorder {
    let scope = if plan.spreads_keyless { Scope::Key(NoKey::Spread) } else { scope(run.mode) };
    // Messages that a poll returns beyond the budget wait in their queue's backlog.
    let backlog_max = consume::FETCH * stage.fetches_per_queue_max() * queues;
    let recorder = match messages_max(plan, run) {
        Some(limit) => Recorder::with_in_flight_limit(scope, u64::from(limit) + backlog_max as u64),
        None => Recorder::new(scope),
    };
    match run.newest_per_key {
        true => recorder.newest_per_key(|message| message.key().map(Vec::from)),
        false => recorder,
    }
}

fn other_keys(
    plan: &Plan,
    workload: &Workload,
    tallies: &[Tally],
    start: Instant,
) -> Option<OtherKeys> {
    plan.shape.filter(|shape| !matches!(shape, Shape::Runs(_)))?;
    let mut latency = Tally::new(None).others;
    tallies.iter().for_each(|tally| add(&mut latency, &tally.others));
    let last = tallies.iter().filter_map(|tally| tally.last_other).max().unwrap_or(start);
    Some(OtherKeys {
        messages: workload.others,
        done: latency.len(),
        messages_per_s: per_second(latency.len(), last - start),
        latency_us: plan.rate.map(|_| Percentiles::of(&latency)),
    })
}

/// Returns the scope within which the mode guarantees order and mutual exclusion.
fn scope(mode: Mode) -> Scope {
    match mode {
        Mode::KeySharded => Scope::key(),
        Mode::QueueLocked => Scope::Queue,
        Mode::Concurrent => Scope::Free,
    }
}

/// How many calls can run at the same time.
fn threads(plan: &Plan, mode: Mode, queues: usize) -> u32 {
    match mode {
        Mode::QueueLocked => plan.shards.min(u32::try_from(queues).unwrap_or(u32::MAX)),
        Mode::KeySharded | Mode::Concurrent => plan.shards,
    }
}

/// Formats the work like a value of `--work`.
pub(super) fn shown(work: Work) -> String {
    match work {
        Work::None => "none".to_owned(),
        Work::Sleep(duration) => format!("sleep:{duration:?}"),
        Work::Spin(duration) => format!("spin:{duration:?}"),
    }
}

/// Produces all messages before consuming starts, and returns the time taken.
fn write(
    plan: &Plan,
    workload: &Workload,
    stage: &mut Stage,
    recorder: &Recorder,
    produced: &Timeline,
) -> Ended<Duration> {
    let phase =
        Phase::begin(plan.shown, format!("producing to {}", name(plan.source)), workload.messages);
    let start = Instant::now();
    stage.produce(&Producing {
        workload,
        recorder,
        produced,
        pace: None,
        written: &|messages| phase.at(messages),
    })?;
    phase.end(workload.messages, start.elapsed());
    Ok(start.elapsed())
}

/// Returns a queue's committed offset, which is also its number of finished messages.
fn finished(stored: &Stored) -> u64 {
    stored.committed.map_or(0, Watermark::get)
}

fn queue_results(
    workload: &Workload,
    before: &[Stored],
    after: &[Stored],
    verdict: &Verdict,
) -> Vec<QueueResult> {
    let result = |(index, (before, after)): (usize, (&Stored, &Stored))| {
        let judged = verdict.queues.iter().find(|judged| judged.queue == after.queue);
        QueueResult {
            name: workload.queue_name(index),
            finished_before: finished(before),
            delivered: judged.map_or(0, |judged| judged.delivered),
            committed: finished(after),
            end: after.end,
        }
    };
    before.iter().zip(after).enumerate().map(result).collect()
}

/// Sums the counters and the balances of all shards.
fn count(plan: &Plan, tallies: Vec<Tally>, trouble: &mut Vec<String>) -> (Counted, Balances) {
    let mut balances = Balances::default();
    let empty = Tally::new(None);
    let mut counted = Counted {
        failures: 0,
        panics: 0,
        hand_off: empty.hand_off,
        in_engine: empty.in_engine,
        end_to_end: plan.rate.map(|_| empty.end_to_end),
    };
    for tally in tallies {
        counted.failures += tally.failures;
        counted.panics += tally.panics;
        add(&mut counted.hand_off, &tally.hand_off);
        add(&mut counted.in_engine, &tally.in_engine);
        if let Some(end_to_end) = &mut counted.end_to_end {
            add(end_to_end, &tally.end_to_end);
        }
        trouble.extend(tally.unreadable);
        if let Some(shard) = tally.balances {
            balances.merge(shard);
        }
    }
    (counted, balances)
}

fn add(all: &mut Histogram<u64>, one: &Histogram<u64>) {
    // This cannot fail, because both histograms have the same bounds.
    let _ = all.add(one);
}

/// The expected balances.
struct ExpectedBalances {
    /// The balances at the start of this run, from the messages that earlier runs have finished.
    base: Balances,
    /// The balances after all messages.
    whole: Balances,
}

impl ExpectedBalances {
    /// Computes the balances directly from the file. Returns `None` unless it is the flights data.
    fn new(workload: &Workload, before: &[Stored]) -> Ended<Option<Self>> {
        let finished: Vec<u64> = before.iter().map(finished).collect();
        let Some(base) = workload.balances(&finished)? else { return Ok(None) };
        let everything = vec![u64::MAX; before.len()];
        let Some(whole) = workload.balances(&everything)? else { return Ok(None) };
        Ok(Some(Self { base, whole }))
    }

    fn compare(self, workload: &Workload, consumed: Balances) -> Flights {
        let mut got = self.base;
        got.merge(consumed);
        let (queue, key) = LARGEST;
        let queue = workload.queues.iter().position(|name| name == queue.as_bytes());
        let queue = queue.and_then(|index| u32::try_from(index).ok());
        Flights {
            got: got.totals(),
            right: self.whole.totals(),
            largest_balance: queue.and_then(|queue| got.of(queue, key.as_bytes())),
        }
    }
}
