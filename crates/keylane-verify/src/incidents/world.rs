//! The messages of a run, and the record of what has happened to them.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use keylane_source::{Message, Offset, QueueId};
use parking_lot::Mutex;

use super::draw::whole;
use super::sample::Sample;
use super::scenario::{SECOND, Scenario, Traffic, What, Who};
use crate::allowance::Allowance;
use crate::observer::{Event, Observer};
use crate::sim::random::Random;

/// The period at the end of a run in which no message arrives.
pub(super) const TAIL: Duration = Duration::from_secs(10);

/// The Unix time of the start of a run.
pub(super) const EPOCH: Duration = Duration::from_secs(1_700_000_000);

pub(super) const UNDECODABLE: &[u8] = b"?";

/// A message and its history.
#[derive(Debug, Clone, Default)]
pub(super) struct Record {
    /// The message's id, which is the same in both runs. Messages of floods are numbered last.
    pub(super) number: u32,
    pub(super) tenant: u32,
    pub(super) key: u32,
    pub(super) arrival: Duration,
    pub(super) queue: u32,
    pub(super) topic: usize,
    pub(super) offset: u64,
    /// How much older than its arrival the message is.
    pub(super) lag: Duration,
    pub(super) is_undecodable: bool,
    /// The incident that has made the message invalid although it decodes.
    pub(super) invalid: Option<What>,
    pub(super) is_fatal: bool,
    /// Whether the message was last rejected, malformed or unroutable, and has no exemption from the
    /// budget.
    pub(super) needs_token: bool,
    /// When the message's first successful call ended.
    pub(super) succeeded_at: Option<Duration>,
    pub(super) dead_lettered_at: Option<Duration>,
    /// When the message last returned `Unavailable`.
    pub(super) unavailable_at: Option<Duration>,
    pub(super) successes: u32,
    pub(super) failures: u32,
    /// Whether the message shared a mixed batch with a slow or hung message.
    pub(super) was_in_slow_batch: bool,
    /// The time span of each call. A span keeps its planned end even if the process ends earlier.
    pub(super) calls: Vec<Range<Duration>>,
}

impl Record {
    pub(super) fn key_hash(&self) -> u64 {
        Random::new(u64::from(self.tenant) << 32 | u64::from(self.key)).number()
    }

    pub(super) fn queue_among(&self, queues: u32) -> u32 {
        u32::try_from(self.key_hash() / 7 % u64::from(queues)).expect("it is below")
    }

    /// Returns whether no call of the message can succeed.
    pub(super) fn is_invalid(&self) -> bool {
        self.is_undecodable || self.invalid.is_some()
    }

    pub(super) fn finished_at(&self) -> Option<Duration> {
        self.succeeded_at.or(self.dead_lettered_at)
    }

    pub(super) fn message(&self, queue: QueueId) -> Message {
        let offset = Offset::new(self.offset).expect("few messages");
        let created = EPOCH + self.arrival - self.lag;
        let timestamp = i64::try_from(created.as_millis()).expect("a short run");
        let message = Message::new(queue, offset).with_timestamp_ms(timestamp);
        if self.is_undecodable {
            return message.with_payload(bytes::Bytes::from_static(UNDECODABLE));
        }
        let message = message.with_payload(bytes::Bytes::from_static(b"x"));
        message.with_key([self.tenant.to_be_bytes(), self.key.to_be_bytes()].concat())
    }
}

/// The offsets with which a key has succeeded.
#[derive(Debug, Default)]
struct KeySuccesses {
    all: BTreeSet<u64>,
    last: u64,
    last_at: Duration,
}

/// The state of a run, which is also its result.
#[derive(Debug)]
pub(super) struct World {
    pub(super) start: Instant,
    pub(super) now: Duration,
    /// The messages, indexed by number.
    pub(super) records: Vec<Record>,
    /// The numbers of each queue's records, by offset.
    pub(super) queues: Vec<Vec<u32>>,
    /// The successful offsets of each key, by tenant and key.
    successes: BTreeMap<(u32, u32), KeySuccesses>,
    /// The times at which a redelivered message succeeded again.
    pub(super) repeated_successes: Vec<Duration>,
    pub(super) starts: Vec<Duration>,
    /// The allowance of this process. `None` once an operator has lifted its budget.
    pub(super) allowance: Option<Allowance>,
    /// The times at which a periodic rebalance revoked all queues.
    pub(super) rebalances: Vec<Duration>,
    /// The numbers of the process starts at which a crash was detected. The first start has the
    /// number 1, here and in the fields `first_abort`, `named` and `blamed`.
    pub(super) crashes_detected: Vec<usize>,
    /// A crash mark that still has a nonzero crash count at the end of the run.
    pub(super) crashes_at_end: Option<String>,
    pub(super) first_abort: Option<usize>,
    pub(super) named: BTreeMap<u32, usize>,
    pub(super) blamed: BTreeMap<u32, usize>,
    /// Whether this process has called the listener with a fatal message.
    pub(super) is_aborting: bool,
    /// The end of the lease that was last reported to the member.
    pub(super) lease: Option<Duration>,
    /// The tenants that have completed a slow call in this process, and no fast one since.
    pub(super) known_slow: BTreeSet<u32>,
    /// For each tenant: when its first slow call in this process ends.
    pub(super) slow_call_ends: BTreeMap<u32, Duration>,
    pub(super) samples: Vec<Sample>,
    /// The first violation that was detected during the run, before the comparison.
    pub(super) violation: Option<String>,
    pub(super) calls: u64,
    pub(super) steps: u64,
    log: Vec<(Duration, String)>,
}

#[derive(Clone)]
pub(super) struct SharedWorld(pub(super) Arc<Mutex<World>>);

impl World {
    pub(super) fn new(scenario: &Scenario, seed: u64, start: Instant) -> Self {
        let mut records = workload(scenario, seed);
        add_incidents(&mut records, scenario);
        let mut queues = vec![Vec::new(); scenario.queues as usize];
        let mut order: Vec<_> =
            records.iter().map(|record| (record.arrival, record.number)).collect();
        order.sort_unstable();
        for (_, number) in order {
            let record = &mut records[number as usize];
            record.queue = record.queue_among(scenario.queues);
            record.topic = scenario.topic_of(record.queue);
            record.needs_token =
                record.is_undecodable && (scenario.has_route_by || !scenario.has_decodable);
            if record.queue == 0 {
                record.lag = scenario.lag;
            }
            let queue = &mut queues[record.queue as usize];
            record.offset = queue.len() as u64;
            queue.push(number);
        }
        Self {
            start,
            now: Duration::ZERO,
            records,
            queues,
            successes: BTreeMap::new(),
            repeated_successes: Vec::new(),
            starts: Vec::new(),
            allowance: None,
            rebalances: Vec::new(),
            crashes_detected: Vec::new(),
            crashes_at_end: None,
            first_abort: None,
            named: BTreeMap::new(),
            blamed: BTreeMap::new(),
            is_aborting: false,
            lease: None,
            known_slow: BTreeSet::new(),
            slow_call_ends: BTreeMap::new(),
            samples: Vec::new(),
            violation: None,
            calls: 0,
            steps: 0,
            log: Vec::new(),
        }
    }

    pub(super) fn number(&self, queue: QueueId, offset: Offset) -> u32 {
        let offset = usize::try_from(offset.get()).expect("few messages");
        self.queues[queue.index() as usize][offset]
    }

    /// Records a success, and checks the ordering guarantee (G1) across restarts: a key may go back
    /// to an earlier message, but must then repeat all later ones. A redelivered message may be
    /// dead-lettered instead, which also finishes it.
    pub(super) fn record_success(&mut self, number: u32) {
        let record = &mut self.records[number as usize];
        record.succeeded_at.get_or_insert(self.now);
        record.successes += 1;
        if let Some(allowance) = &mut self.allowance {
            allowance.record_success(record.topic);
        }
        if record.successes > 1 {
            self.repeated_successes.push(self.now);
        }
        let (queue, offset) = (&self.queues[record.queue as usize], record.offset);
        let key = self.successes.entry((record.tenant, record.key)).or_default();
        let last = std::mem::replace(&mut key.last, offset);
        let last_at = std::mem::replace(&mut key.last_at, self.now);
        let mut between = key.all.range(..offset).rev().copied().take_while(|it| *it > last);
        let skipped = between.find(|offset| {
            let number = queue[usize::try_from(*offset).expect("few messages")];
            self.records[number as usize].dead_lettered_at.is_none_or(|at| at < last_at)
        });
        key.all.insert(offset);
        if let Some(skipped) = skipped {
            self.wrong(format!("G1: a key was set back to offset {last}, and skips {skipped}"));
        }
    }

    fn record_dead_letter(&mut self, number: u32) {
        let record = &mut self.records[number as usize];
        record.dead_lettered_at.get_or_insert(self.now);
        if record.needs_token
            && !record.is_fatal
            && let Some(Err(why)) = self.allowance.as_mut().map(|left| left.spend(record.topic))
        {
            self.wrong(format!("Kept: {why}"));
        }
    }

    pub(super) fn wrong(&mut self, what: String) {
        self.violation.get_or_insert(format!("at {:.1?}: {what}", self.now));
    }

    pub(super) fn note(&mut self, what: String) {
        self.log.push((self.now, what));
    }

    /// Returns the notable events and the health samples, in order of time.
    pub(super) fn trace(&self) -> Vec<String> {
        let samples =
            self.samples.iter().map(|Sample { time, problems, running, limit, .. }| {
                let first = problems.first().map(ToString::to_string).unwrap_or_default();
                (
                    *time,
                    format!("{running} of {limit} running; {} problems: {first}", problems.len()),
                )
            });
        let mut lines: Vec<_> = self.log.iter().cloned().chain(samples).collect();
        lines.sort_by_key(|(time, _)| *time);
        lines.into_iter().map(|(time, line)| format!("{time:>8.2?} {line}")).collect()
    }

    pub(super) fn digest(&self) -> u64 {
        let times = self.records.iter().filter_map(Record::finished_at);
        times.fold(0, |digest, time| Random::new(digest ^ u64::from(time.subsec_nanos())).number())
    }
}

impl Observer for SharedWorld {
    fn event(&self, event: &Event) {
        let world = &mut *self.0.lock();
        let start = world.starts.len();
        match *event {
            Event::DeadLettered { queue, offset, .. } => {
                let number = world.number(queue, offset);
                return world.record_dead_letter(number);
            }
            Event::CrashDetected { .. } => world.crashes_detected.push(start),
            Event::CrashSuspected { queue, offset, .. } => {
                world.named.entry(world.number(queue, offset)).or_insert(start);
            }
            Event::CrashBlamed { queue, offset, .. } => {
                world.blamed.entry(world.number(queue, offset)).or_insert(start);
            }
            Event::BreakerOpened { .. } | Event::BreakerClosed { .. } | Event::LockLost { .. } => {}
            _ => return,
        }
        world.note(event.to_string());
    }
}

fn workload(scenario: &Scenario, seed: u64) -> Vec<Record> {
    let random = &mut Random::new(seed.rotate_left(7));
    let arrivals = whole(scenario.rate * (scenario.length - TAIL).as_secs_f64());
    let record = |number: u32| {
        let fraction = random.below(1 << 30) as f64 / f64::from(1 << 30);
        let tenants = f64::from(scenario.tenants.max(1));
        let tenant = if scenario.is_skewed {
            (tenants + 1.0).powf(fraction) - 1.0
        } else {
            tenants * fraction
        };
        let arrival = number.checked_sub(scenario.backlog).map_or(Duration::ZERO, |nth| {
            SECOND.mul_f64((f64::from(nth) + random.below(100) as f64 / 100.0) / scenario.rate)
        });
        let key = u32::try_from(random.below(scenario.keys.into())).expect("it is below");
        let key = match scenario.traffic {
            Traffic::Zipf(first) => {
                let (first, keys) = (f64::from(first), f64::from(scenario.keys));
                whole(first * ((1.0 + keys / first).powf(f64::from(key) / keys) - 1.0))
            }
            Traffic::HotBacklog(hot) if number < scenario.backlog => scenario.keys + key % hot,
            _ => key,
        };
        Record { number, tenant: whole(tenant), key, arrival, ..Record::default() }
    };
    let arrives = |record: &Record| match scenario.traffic {
        Traffic::Surge(from) => record.arrival >= from || record.number.is_multiple_of(27),
        _ => true,
    };
    let records = (0..scenario.backlog + arrivals).map(record).filter(arrives);
    records.zip(0..).map(|(record, number)| Record { number, ..record }).collect()
}

fn add_incidents(records: &mut Vec<Record>, scenario: &Scenario) {
    for incident in &scenario.incidents {
        let is_covered = |record: &&mut Record| {
            incident.time.contains(&record.arrival) && incident.who.covers(record)
        };
        match (incident.what, &incident.who) {
            (What::Undecodable, _) => {
                records
                    .iter_mut()
                    .filter(is_covered)
                    .for_each(|record| record.is_undecodable = true);
            }
            (What::Invalid { .. }, _) => {
                for record in records.iter_mut().filter(is_covered) {
                    record.invalid = Some(incident.what);
                }
            }
            (What::Floods(messages), Who::Tenants(tenants)) => {
                for nth in 0..messages {
                    let number = u32::try_from(records.len()).expect("few messages");
                    let (tenant, arrival) = (tenants.start, incident.time.start);
                    records.push(Record {
                        number,
                        tenant,
                        key: scenario.keys + nth,
                        arrival,
                        ..Record::default()
                    });
                }
            }
            _ => {}
        }
    }
    for incident in scenario.incidents.iter().filter(|it| matches!(it.what, What::Fatal { .. })) {
        // Choose a message that no other incident delays. A delayed message could abort the process
        // at an unpredictable time.
        let is_called = |record: &Record| {
            let others = scenario.incidents.iter().filter(|it| it.who != Who::All);
            !record.is_invalid() && !others.into_iter().any(|other| other.who.covers(record))
        };
        let fatal =
            records.iter_mut().find(|it| incident.time.contains(&it.arrival) && is_called(it));
        fatal.into_iter().for_each(|record| record.is_fatal = true);
    }
}
