//! The downstream service: servers behind one FIFO queue. A call takes 25 to 75 ms, a rejection 1 ms.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::ops::Range;
use std::task::{Poll, Waker};
use std::time::Duration;

use keylane_source::Message;
use slab::Slab;

use super::MS;
use crate::sim::random::Random;

/// How the service behaves. Times are seconds since the start.
#[derive(Clone)]
pub(super) struct Model {
    /// From this time on, so many servers, which take this multiple of the usual time.
    pub(super) pools: Vec<(u64, usize, u32)>,
    /// With n calls above this number k, all run at the speed (k/n)².
    pub(super) knee: Option<usize>,
    /// It rejects calls above this rate, with a burst of 100.
    pub(super) rate: Option<u32>,
    /// The share of calls that take longer, and how many times as long.
    pub(super) tail: (f64, u32),
    /// The usual time of a call is divided by this.
    pub(super) speedup: u32,
    /// The share of calls that fail.
    pub(super) failures: f64,
    /// The offsets of messages that always fail.
    pub(super) poison: Range<u64>,
    pub(super) outage: Range<u64>,
    /// The outage affects this many of each ten consecutive offsets.
    pub(super) tenths: u64,
    /// During the outage, calls hang instead of being rejected.
    pub(super) hangs: bool,
    /// The calls of queue 0 take so many times as long.
    pub(super) first_queue: u32,
}

impl Model {
    pub(super) fn pool(servers: usize) -> Self {
        Self {
            pools: vec![(0, servers, 1)],
            knee: None,
            rate: None,
            tail: (0.0, 1),
            speedup: 1,
            failures: 0.0,
            poison: 0..0,
            outage: 0..0,
            tenths: 10,
            hangs: false,
            first_queue: 1,
        }
    }

    pub(super) fn unlimited() -> Self {
        Self::pool(usize::MAX)
    }
}

/// What the service has seen.
#[derive(Default)]
pub(super) struct Tally {
    pub(super) calls: u64,
    pub(super) successes: u64,
    /// Calls that were rejected or hung.
    pub(super) rejected: u64,
    /// The total duration of the successful calls.
    pub(super) latency: Duration,
    /// The part of it that is of queue 0.
    pub(super) first_queue: Duration,
    /// Successful messages, by consumer and second.
    pub(super) messages: Vec<Vec<u64>>,
}

struct Request {
    consumer: usize,
    messages: u64,
    is_first_queue: bool,
    since: Duration,
    succeeds: bool,
    is_over: bool,
    waker: Option<Waker>,
}

pub(super) struct Service {
    model: Model,
    random: Random,
    now: Duration,
    /// The work that a server has done since the start.
    work: Duration,
    requests: Slab<Request>,
    queued: VecDeque<usize>,
    /// By the `work` at which they end.
    running: BinaryHeap<Reverse<(Duration, usize)>>,
    rejected: VecDeque<(Duration, usize)>,
    bucket_full_at: Duration,
    pub(super) tally: Tally,
}

impl Service {
    pub(super) fn new(model: Model, consumers: usize, seconds: usize, seed: u64) -> Self {
        Self {
            model,
            random: Random::new(seed),
            now: Duration::ZERO,
            work: Duration::ZERO,
            requests: Slab::new(),
            queued: VecDeque::new(),
            running: BinaryHeap::new(),
            rejected: VecDeque::new(),
            bucket_full_at: Duration::ZERO,
            tally: Tally { messages: vec![vec![0; seconds]; consumers], ..Tally::default() },
        }
    }

    /// Starts a call, and returns its number.
    pub(super) fn call(&mut self, consumer: usize, messages: &[Message]) -> usize {
        let is_affected = messages.iter().any(|it| it.offset().get() % 10 < self.model.tenths);
        let is_down = is_affected && self.model.outage.contains(&self.now.as_secs());
        let is_rejected = is_down || !self.take_token();
        let is_poison = messages.iter().any(|it| self.model.poison.contains(&it.offset().get()));
        let succeeds = !is_rejected && !is_poison && !self.random.chance(self.model.failures);
        let is_first_queue = messages[0].queue().index() == 0;
        let (messages, since) = (messages.len() as u64, self.now);
        let request = Request {
            consumer,
            messages,
            is_first_queue,
            since,
            succeeds,
            is_over: false,
            waker: None,
        };
        let id = self.requests.insert(request);
        self.tally.calls += 1;
        self.tally.rejected += u64::from(is_rejected);
        if !is_rejected {
            self.queued.push_back(id);
            self.serve();
        } else if !self.model.hangs {
            self.rejected.push_back((self.now + MS, id));
        }
        id
    }

    /// Returns whether the call has succeeded, once it is over.
    pub(super) fn poll(&mut self, id: usize, waker: &Waker) -> Poll<bool> {
        if self.requests[id].is_over {
            return Poll::Ready(self.requests.remove(id).succeeds);
        }
        self.requests[id].waker = Some(waker.clone());
        Poll::Pending
    }

    /// The client has dropped a call. It leaves the queue, but a server finishes what it has started.
    pub(super) fn cancel(&mut self, id: usize) {
        self.queued.retain(|other| *other != id);
        self.requests[id].succeeds = false;
    }

    fn take_token(&mut self) -> bool {
        let Some(rate) = self.model.rate else { return true };
        let interval = Duration::from_secs(1) / rate;
        let full_at = self.bucket_full_at.max(self.now) + interval;
        let has_token = full_at <= self.now + 100 * interval;
        if has_token {
            self.bucket_full_at = full_at;
        }
        has_token
    }

    fn serve(&mut self) {
        let pool = self.model.pools.iter().rfind(|(from, ..)| *from <= self.now.as_secs());
        let &(_, servers, factor) = pool.expect("the first pool starts at 0");
        while self.running.len() < servers
            && let Some(id) = self.queued.pop_front()
        {
            let (share, times) = self.model.tail;
            let factor = factor * if self.random.chance(share) { times } else { 1 };
            let factor =
                factor * if self.requests[id].is_first_queue { self.model.first_queue } else { 1 };
            let work = Duration::from_micros(self.random.between(25_000, 75_000)) * factor;
            let work = work / self.model.speedup;
            self.running.push(Reverse((self.work + work, id)));
        }
    }

    fn speed(&self) -> Option<f64> {
        let knee = self.model.knee.filter(|knee| *knee < self.running.len())?;
        Some((knee as f64 / self.running.len() as f64).powi(2))
    }

    pub(super) fn next_due(&self) -> Option<Duration> {
        let left = self.running.peek().map(|Reverse((end, _))| end.saturating_sub(self.work));
        let done = left.map(|left| self.now + self.speed().map_or(left, |it| left.div_f64(it)));
        done.into_iter().chain(self.rejected.front().map(|(at, _)| *at)).min()
    }

    /// Advances to a time no later than [`next_due`](Self::next_due).
    pub(super) fn advance(&mut self, now: Duration) {
        let passed = now - std::mem::replace(&mut self.now, now);
        self.work += self.speed().map_or(passed, |speed| passed.mul_f64(speed));
        while let Some((_, id)) = self.rejected.pop_front_if(|(at, _)| *at <= now) {
            self.finish(id);
        }
        while let Some(&Reverse((_, id))) = self.running.peek().filter(|it| it.0.0 <= self.work) {
            self.running.pop();
            self.finish(id);
        }
        self.serve();
    }

    fn finish(&mut self, id: usize) {
        let request = &mut self.requests[id];
        request.is_over = true;
        request.waker.take().into_iter().for_each(Waker::wake);
        if request.succeeds {
            let second = usize::try_from(self.now.as_secs()).expect("a short run");
            self.tally.successes += 1;
            self.tally.latency += self.now - request.since;
            self.tally.first_queue +=
                (self.now - request.since) * u32::from(request.is_first_queue);
            self.tally.messages[request.consumer][second] += request.messages;
        }
    }
}
