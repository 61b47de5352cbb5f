//! Runs one consumer through a backlog, and records its calls.

use std::collections::HashSet;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use keylane_source::{Message, Offset, QueueId};
use parking_lot::Mutex;

use super::topic::{Record, Topic};
use crate::config::Config;
use crate::outcome::{BatchHandled, BatchOutcome, Handled, Outcome};
use crate::rig::{
    Abandoned, Application, Capacity, Cost, Endpoint, Group, Kind, MemberSetup, Reply,
};
use crate::sim::random::Random;
use crate::time::Clock;

/// The time limit for a handover, and for the next owner to finish.
const HANDOVER_MAX: Duration = Duration::from_secs(100);

pub(super) struct Case {
    pub(super) config: Config,
    pub(super) kind: Kind,
    pub(super) queues: u32,
    pub(super) records: Vec<Record>,
    pub(super) metadata_max: usize,
    /// The mean fixed time of a listener call. Each message in the call adds `per_message` to it.
    pub(super) per_call: Duration,
    pub(super) per_message: Duration,
    /// Each call takes one of these percentages of its time. Without that variation, all threads
    /// would start and end their calls together.
    pub(super) percents: &'static [u32],
    pub(super) faults: Faults,
    /// The length of the run. It ends earlier if every message has been delivered.
    pub(super) seconds: u64,
    /// Whether the queues are revoked and reassigned at the end. The remaining calls take no time.
    pub(super) hands_over: bool,
}

/// Creates the result of an invalid message from a reason.
type Refusal = fn(String) -> Outcome;

/// The calls that do not succeed.
#[derive(Clone, Default)]
pub(super) struct Faults {
    /// The service is unavailable in this period.
    pub(super) outage: Range<Duration>,
    /// The keys below this number are invalid, and get this result.
    pub(super) invalid: Option<(u64, Refusal)>,
}

/// The result of a run. Only the field `repeats` includes what happens after the final rebalance.
#[derive(Clone, Default)]
pub(super) struct Ran {
    pub(super) calls: u32,
    /// The calls that have run to their end.
    pub(super) completed: u32,
    pub(super) messages: u32,
    pub(super) took: Duration,
    /// From its arrival to its first call outside the outage, for each message that is not part of
    /// the backlog.
    pub(super) waits: Vec<Range<Duration>>,
    pub(super) repeats: u32,
    pub(super) dead_letters: u64,
}

impl Ran {
    pub(super) fn per_second(&self) -> f64 {
        f64::from(self.messages) / self.took.as_secs_f64()
    }

    /// Returns this percentile of the live messages' waits.
    pub(super) fn live_wait(&self, percentile: usize) -> Duration {
        let mut waits: Vec<_> = self.waits.iter().map(|wait| wait.end - wait.start).collect();
        waits.sort_unstable();
        waits[(waits.len() - 1) * percentile / 100]
    }
}

struct Recorder {
    per_call: Duration,
    per_message: Duration,
    percents: &'static [u32],
    faults: Faults,
    random: Random,
    delivered: HashSet<(QueueId, Offset)>,
    /// The arrival times of the live messages that have not been delivered, ascending.
    live: Vec<Duration>,
    ran: Ran,
}

impl Recorder {
    fn invalid_result(&self, message: &Message) -> Option<Outcome> {
        let (keys, result) = self.faults.invalid?;
        (Record::of(message).key < keys).then(|| result("invalid".to_owned()))
    }
}

impl Application for Arc<Mutex<Recorder>> {
    /// Whether the service is unavailable.
    type Request = bool;
    type Response = bool;

    fn begin(&mut self, _: usize, call: &[Message], now: Duration) -> (bool, Cost) {
        let recorder = &mut *self.lock();
        if recorder.faults.outage.contains(&now) {
            return (true, Cost::Delay(Duration::ZERO));
        }
        let Recorder { per_call, per_message, percents, random, live, ran, .. } = recorder;
        let mut time = *per_call;
        for message in call {
            if let Ok(index) = live.binary_search(&Record::of(message).at) {
                ran.waits.push(live.remove(index)..now);
            }
            ran.messages += 1;
            time += *per_message;
        }
        ran.calls += 1;
        (false, Cost::Delay(time * random.pick(percents) / 100))
    }

    fn end(&mut self, is_down: bool, _: Reply, _: Duration) -> bool {
        self.lock().ran.completed += 1;
        is_down
    }

    fn outcome(&mut self, message: &Message, is_down: bool) -> Handled {
        if is_down {
            return Ok(Outcome::unavailable("it is down", None));
        }
        let recorder = &mut *self.lock();
        let is_first = recorder.delivered.insert((message.queue(), message.offset()));
        recorder.ran.repeats += u32::from(!is_first);
        Ok(recorder.invalid_result(message).unwrap_or(Outcome::Done))
    }

    fn batch_outcome(&mut self, batch: &[Message], is_down: bool) -> BatchHandled {
        for message in batch {
            assert!(matches!(self.outcome(message, is_down)?, Outcome::Done), "no batch fails");
        }
        Ok(BatchOutcome::Done)
    }
}

impl Case {
    pub(super) fn run(&self, seed: u64) -> Ran {
        let recorder = Arc::new(Mutex::new(Recorder {
            per_call: self.per_call,
            per_message: self.per_message,
            percents: self.percents,
            faults: self.faults.clone(),
            random: Random::new(!seed),
            delivered: HashSet::new(),
            live: self.records.iter().map(|it| it.at).filter(|at| !at.is_zero()).collect(),
            ran: Ran::default(),
        }));
        let endpoint = Endpoint::new(Capacity::Unlimited, Abandoned::Finished);
        let mut group = Group::new(Clock.now(), endpoint, Arc::clone(&recorder));
        group.advance(Duration::ZERO);
        group.join(self.member(seed), Topic::new(self.queues, &self.records, self.metadata_max));
        let is_done = |_: &Topic| recorder.lock().delivered.len() == self.records.len();
        let took = run_until(&mut group, Duration::from_secs(self.seconds), is_done);
        let dead_letters = group.member(0).parts.source_loop.metrics(Clock.now()).dead_lettered;
        let mut ran = Ran { took, dead_letters, ..recorder.lock().ran.clone() };
        ran.waits.extend(recorder.lock().live.iter().filter(|at| **at < took).map(|at| *at..took));
        if self.hands_over {
            group.member(0).source.revoke();
            let released = run_until(&mut group, took + HANDOVER_MAX, Topic::is_released);
            recorder.lock().per_call = Duration::ZERO;
            recorder.lock().per_message = Duration::ZERO;
            group.member(0).source.assign();
            run_until(&mut group, released + HANDOVER_MAX, is_done);
            assert!(is_done(group.source(0)), "messages were lost in the handover");
        }
        ran.repeats = group.finish(|recorder| recorder.lock().ran.repeats);
        Clock.set_virtual(None);
        ran
    }

    fn member(&self, seed: u64) -> MemberSetup {
        let hasher = move |key: &[u8]| xxhash_rust::xxh3::xxh3_64_with_seed(key, seed);
        let mut config = Config { hasher: Some(Arc::new(hasher)), seed, ..self.config.clone() };
        config.derive_defaults(None);
        MemberSetup {
            config,
            kind: self.kind,
            open_max: None,
            has_sink: self.faults.invalid.is_some(),
            unix: Duration::ZERO,
        }
    }
}

/// Runs the group until the time `end`, or until `is_done` returns true. Returns the time reached.
fn run_until<A: Application>(
    group: &mut Group<Topic, A>,
    end: Duration,
    is_done: impl Fn(&Topic) -> bool,
) -> Duration {
    loop {
        let now = group.next_due();
        group.advance(now);
        group.run(|| false, Topic::next_due);
        if now >= end || is_done(group.source(0)) {
            return now;
        }
    }
}
