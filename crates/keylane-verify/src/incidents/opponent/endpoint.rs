//! An HTTP endpoint in simulated time, and its record of each message.
//!
//! A message's call time, and the instance that each of its attempts reaches, are the same for both
//! clients. A call that the incident affects uses no capacity, and one that is cancelled frees its own.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::time::Duration;

use super::case::{Capacity, Case, Spread, What, Whom};
use crate::incidents::draw::whole;
use crate::incidents::scenario::{MS, NEVER, SECOND};
use crate::incidents::world::Record;
use crate::sim::random::Random;

/// A healthy call ends before the default timeout.
const CALL_MAX: Duration = Duration::from_secs(25);

pub(super) type CallId = u64;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Response {
    pub(super) status: u16,
    pub(super) retry_after: Option<Duration>,
}

const OK: Response = Response { status: 200, retry_after: None };

/// What the endpoint knows about one message.
#[derive(Debug, Clone, Default)]
pub(super) struct History {
    /// The duration of a healthy call without contention.
    pub(super) work: Duration,
    /// The incident affects its calls while it lasts.
    pub(super) is_target: bool,
    pub(super) was_affected: bool,
    pub(super) calls: Vec<Range<Duration>>,
    pub(super) succeeded_at: Option<Duration>,
}

#[derive(Debug, Clone)]
struct Call {
    messages: Vec<usize>,
    response: Response,
    work: Duration,
    /// Its entry in `serving` or `timers`.
    due: Duration,
}

#[derive(Debug, Clone)]
pub(super) struct Endpoint {
    case: Case,
    seed: u64,
    now: Duration,
    /// The work that a server could have done since the start.
    progress: Duration,
    histories: Vec<History>,
    calls: BTreeMap<CallId, Call>,
    queued: VecDeque<CallId>,
    /// By the `progress` at which they end.
    serving: BTreeSet<(Duration, CallId)>,
    /// The calls that use no capacity, by their end.
    timers: BTreeSet<(Duration, CallId)>,
    /// The end of the quota's window, and the calls in it.
    window: (Duration, u32),
    started: CallId,
    succeeded: u64,
}

impl Endpoint {
    pub(super) fn new(case: &Case, records: &[Record], seed: u64) -> Self {
        let random = &mut Random::new(seed ^ 0xE7D);
        let first = records.iter().find(|it| it.arrival >= case.time.start).unwrap_or(&records[0]);
        let history = |record: &Record| {
            let is_target = match case.whom {
                Whom::Nobody | Whom::Instance => false,
                Whom::Messages(run) => (first.number..first.number + run).contains(&record.number),
                Whom::Key => record.key_hash() == first.key_hash(),
                Whom::ScatteredKeys => Random::new(record.key_hash() ^ seed).chance(case.share),
                Whom::EventType => random.chance(case.share),
                Whom::Tenant => record.tenant == 0,
                Whom::Everyone => true,
            };
            History { work: draw_work(case, random), is_target, ..History::default() }
        };
        let mut histories: Vec<_> = records.iter().map(history).collect();
        let healthy = histories.iter_mut().skip(records.len() / 10).find(|it| !it.is_target);
        if let Some((history, time)) = healthy.zip(case.outlier) {
            history.work = time;
        }
        Self {
            case: case.clone(),
            seed,
            now: Duration::ZERO,
            progress: Duration::ZERO,
            histories,
            calls: BTreeMap::new(),
            queued: VecDeque::new(),
            serving: BTreeSet::new(),
            timers: BTreeSet::new(),
            window: (Duration::ZERO, 0),
            started: 0,
            succeeded: 0,
        }
    }

    /// By message number.
    pub(super) fn histories(&self) -> &[History] {
        &self.histories
    }

    pub(super) fn failed_calls(&self) -> u64 {
        self.started - self.succeeded
    }

    /// Starts a call with the messages of these numbers.
    pub(super) fn call(&mut self, messages: Vec<usize>) -> CallId {
        self.started += 1;
        let (id, work) = (self.started, self.histories[messages[0]].work);
        let is_affected = messages.iter().filter(|number| self.receive(**number)).count() > 0;
        let error_time = if self.case.has_slow_errors { work } else { MS };
        let (response, time) = match is_affected.then_some(self.case.what) {
            Some(What::Slow(time)) => (OK, Some(time)),
            Some(What::Hangs) => (OK, Some(NEVER)),
            Some(What::Status(status, retry_after)) => {
                (Response { status, retry_after }, Some(error_time))
            }
            None => match self.take_quota() {
                Ok(()) => (OK, None),
                Err(delay) => (Response { status: 429, retry_after: Some(delay) }, Some(MS)),
            },
        };
        let due = self.now + time.unwrap_or_default();
        self.calls.insert(id, Call { messages, response, work, due });
        match time {
            Some(_) => _ = self.timers.insert((due, id)),
            None => self.queued.push_back(id),
        }
        self.serve();
        id
    }

    /// Records an attempt, and returns whether the incident affects it.
    fn receive(&mut self, number: usize) -> bool {
        let history = &mut self.histories[number];
        let attempt = (number as u64) << 20 | history.calls.len() as u64;
        let is_bad_instance = self.case.whom == Whom::Instance
            && Random::new(self.seed.rotate_left(40) ^ attempt).chance(self.case.share);
        let is_affected =
            (history.is_target || is_bad_instance) && self.case.time.contains(&self.now);
        history.was_affected |= is_affected;
        history.calls.push(self.now..NEVER);
        is_affected
    }

    fn take_quota(&mut self) -> Result<(), Duration> {
        let Capacity::Quota(calls, length) = self.case.capacity else { return Ok(()) };
        while self.window.0 <= self.now {
            self.window = (self.window.0 + length, 0);
        }
        self.window.1 += 1;
        if self.window.1 <= calls {
            return Ok(());
        }
        Err(whole((self.window.0 - self.now).as_secs_f64().ceil()) * SECOND)
    }

    fn serve(&mut self) {
        let servers = if let Capacity::Pool(size) = self.case.capacity { size } else { u32::MAX };
        while self.serving.len() < servers as usize
            && let Some(id) = self.queued.pop_front()
        {
            let Some(call) = self.calls.get_mut(&id) else { continue };
            call.due = self.progress + call.work;
            self.serving.insert((call.due, id));
        }
    }

    /// Ends a call without a response, unless it has already ended.
    pub(super) fn cancel(&mut self, id: CallId) {
        self.remove(id);
    }

    fn remove(&mut self, id: CallId) -> Option<Call> {
        let call = self.calls.remove(&id)?;
        self.serving.remove(&(call.due, id));
        self.timers.remove(&(call.due, id));
        for number in &call.messages {
            self.histories[*number].calls.last_mut().expect("it was called").end = self.now;
        }
        self.serve();
        Some(call)
    }

    fn slowdown(&self) -> Option<f64> {
        let Capacity::Collapsing(knee) = self.case.capacity else { return None };
        let ratio = self.serving.len() as f64 / f64::from(knee);
        (ratio > 1.0).then_some(ratio * ratio)
    }

    pub(super) fn next_due(&self) -> Option<Duration> {
        let left = self.serving.first().map(|(due, _)| due.saturating_sub(self.progress));
        let served =
            left.map(|left| self.now + self.slowdown().map_or(left, |it| left.mul_f64(it)));
        served.into_iter().chain(self.timers.first().map(|(due, _)| *due)).min()
    }

    /// Advances to a time no later than [`next_due`](Self::next_due), and ends one call that is due.
    pub(super) fn respond(&mut self, now: Duration) -> Option<(CallId, Response)> {
        let passed = now - std::mem::replace(&mut self.now, now);
        self.progress += self.slowdown().map_or(passed, |slowdown| passed.div_f64(slowdown));
        let served = self.serving.first().filter(|(due, _)| *due <= self.progress);
        let &(_, id) = served.or(self.timers.first().filter(|(due, _)| *due <= now))?;
        let Call { messages, response, .. } = self.remove(id).expect("it was running");
        if response == OK {
            self.succeeded += 1;
            messages.into_iter().for_each(|number| self.histories[number].succeeded_at = Some(now));
        }
        Some((id, response))
    }
}

fn draw_work(case: &Case, random: &mut Random) -> Duration {
    let mut fraction = || random.below(1 << 20) as f64 / f64::from(1 << 20);
    let factor = match case.spread {
        Spread::Constant => 1.0,
        Spread::Uniform => 0.5 + fraction(),
        // The sum of twelve uniform numbers is nearly normal, with a variance of 1.
        Spread::LogNormal => (0.5 * ((0..12).map(|_| fraction()).sum::<f64>() - 6.0)).exp(),
    };
    case.workload.latency.mul_f64(factor).min(CALL_MAX)
}
