//! The workload and the options of a run, and its result.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use keylane_harness::memory::{MemorySource, MemoryTopic};
use keylane_source::Message;

use super::SECOND;
use super::service::{Model, Service, Tally};
use crate::config::Config;
use crate::metrics::Metrics;
use crate::pipeline::Flow;
use crate::rig::{Abandoned, Endpoint, Group, Kind, MemberSetup};
use crate::sim::random::Random;
use crate::time::Clock;

/// The parameters of one run.
#[derive(Clone)]
pub(super) struct Setup {
    pub(super) model: Model,
    pub(super) config: Config,
    pub(super) kind: Kind,
    /// The number of consumers. Their clocks differ by up to ±10 ms.
    pub(super) consumers: u32,
    /// The time between the starts of consecutive consumers.
    pub(super) stagger: Duration,
    pub(super) queues: u32,
    /// The number of messages per queue.
    pub(super) messages: u64,
    /// Maps an offset to a key. Different queues never share a key.
    pub(super) key: fn(u64) -> u64,
    pub(super) seconds: u32,
    /// A change of limits that an operator makes halfway through the run.
    pub(super) change: Option<fn(&Flow, Instant)>,
}

/// The result of a run, with the metrics of its first consumer.
pub(super) struct Ran {
    pub(super) tally: Tally,
    pub(super) metrics: Metrics,
}

impl Ran {
    /// Returns the successful messages per second in this period.
    pub(super) fn goodput(&self, seconds: Range<usize>) -> f64 {
        let all = self.tally.messages.iter().flat_map(|each| &each[seconds.clone()]);
        all.sum::<u64>() as f64 / seconds.len() as f64
    }

    /// Returns how many seconds it takes to reach 90 % of this goodput, counted from the second
    /// `from`. The result includes the first second that reaches that level.
    pub(super) fn seconds_to_reach(&self, goodput: f64, from: usize) -> f64 {
        let mut seconds = from..self.tally.messages[0].len();
        let reached = seconds.position(|second| self.goodput(second..second + 1) >= 0.9 * goodput);
        reached.map_or(f64::INFINITY, |seconds| seconds as f64 + 1.0)
    }
}

impl Setup {
    /// An async listener with an endless backlog of 5,000 keys, for 300 s.
    pub(super) fn new(model: Model) -> Self {
        Self {
            model,
            config: Config { shards: 2, span_max: 1 << 32, ..Config::default() },
            kind: Kind::AsyncEach,
            consumers: 1,
            stagger: 5 * SECOND,
            queues: 1,
            messages: 1 << 40,
            key: |offset| offset % 5_000,
            seconds: 300,
            change: None,
        }
    }

    pub(super) fn run(&self, seed: u64) -> Ran {
        let (start, random) = (Clock.now(), &mut Random::new(!seed));
        let (consumers, seconds) = (self.consumers as usize, self.seconds as usize);
        let service = Service::new(self.model.clone(), consumers, seconds, seed);
        let endpoint = Endpoint::new(self.model.capacity, Abandoned::FinishedIfStarted);
        let mut group = Group::new(start, endpoint, service);
        let unix = Duration::from_millis(1_700_000_000_000 + random.below(1 << 32));
        let mut starts = (0..self.consumers).map(|index| self.stagger * index).peekable();
        let (mut change, mut now) = (self.change, Duration::ZERO);
        while now < SECOND * self.seconds {
            group.advance(now);
            if starts.next_if(|at| *at <= now).is_some() {
                let unix = unix + Duration::from_micros(random.below(20_000));
                group.join(self.member(unix, random.number()), self.source());
            }
            if let Some(change) = change.take_if(|_| now >= SECOND * self.seconds / 2) {
                let flow = group.member(0).parts.source_loop.flow();
                change(flow, start + now);
            }
            group.run(|| false, |_| None);
            now = group.next_due().min(starts.peek().copied().unwrap_or(Duration::MAX));
        }
        let metrics = group.member(0).parts.source_loop.metrics(start + now);
        let tally = group.finish(Service::take_tally);
        Clock.set_virtual(None);
        Ran { tally, metrics }
    }

    fn source(&self) -> MemorySource {
        let key = self.key;
        let topic = MemoryTopic::generate("t", self.queues, self.messages, move |queue, offset| {
            let key = key(offset.get()) << 8 | u64::from(queue.index());
            Message::new(queue, offset).with_key(key.to_le_bytes().to_vec())
        });
        topic.source()
    }

    fn member(&self, unix: Duration, seed: u64) -> MemberSetup {
        let hasher = move |key: &[u8]| {
            Random::new(seed ^ u64::from_le_bytes(key.try_into().expect("8 bytes"))).number()
        };
        let config = Config { hasher: Some(Arc::new(hasher)), seed, ..self.config.clone() };
        MemberSetup { config, kind: self.kind, open_max: None, has_sink: true, unix }
    }
}
