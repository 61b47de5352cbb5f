//! Single parts of the engine, for benchmarks that count instructions. Each is the production state
//! machine with a minimal driver.

use std::sync::Arc;
use std::time::{Duration, Instant};

use keylane_source::{CommitTag, Offset, Position, QueueId, Source, SourceEvent, Watermark};

use crate::config::Setting;
use crate::config::{CircuitBreaker, Config, FlowConfig, Rate, RouteBy, Tenants};
use crate::listener::IntoListener;
use crate::pipeline::execute::thread::ShardThread;
use crate::pipeline::execute::worker::Next;
use crate::pipeline::pull::commit::Committer;
use crate::pipeline::pull::source_loop::SourceLoop;
use crate::pipeline::pull::tracker::Tracker;
use crate::pipeline::shard::retry::Random;
use crate::pipeline::shared::page::Finished;
use crate::pipeline::threads::Parts;
use crate::time::Clock;

/// The number of messages per pull.
const PULL: usize = 256;

/// The virtual time per pulled message, so that the counts do not depend on the machine's speed.
const PACE: Duration = Duration::from_micros(1);

/// The options of an [`Inline`] engine. No limit is reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Options {
    /// The default options.
    None,
    /// The circuit breaker and `call_timeout`.
    Breaker,
    /// The circuit breaker, `call_timeout` and `key_rate_limit`.
    KeyRate,
    /// The default options, with the default order of the Kafka source.
    KafkaOrder,
    /// Only `route_by`, which returns the message's key.
    RouteBy,
    /// The webhook service's options: breaker and timeout, with a key and a tenant from the
    /// payload. The payload must start with the key, whose last two bytes are the tenant.
    Tenants,
}

/// The whole engine on the caller's thread, which alternates between the source loop and the
/// shards.
#[expect(missing_debug_implementations, reason = "no interface")]
pub struct Inline<S> {
    source: S,
    source_loop: SourceLoop,
    threads: Vec<ShardThread>,
    events: Vec<SourceEvent>,
    pulled: u64,
    handled: u64,
    began: Instant,
}

impl<S: Source> Inline<S> {
    /// Creates an engine. `in_flight` sets `in_flight_max`, and `pull` sets `fetch_max`.
    pub fn new(
        source: S,
        shards: usize,
        in_flight: Option<usize>,
        pull: usize,
        options: Options,
        listener: impl IntoListener,
    ) -> Self {
        let has_breaker = matches!(options, Options::Breaker | Options::KeyRate | Options::Tenants);
        let flow = FlowConfig {
            circuit_breaker: has_breaker.then(CircuitBreaker::default),
            call_timeout: has_breaker.then(|| Duration::from_secs(10)),
            key_rate_limit: (options == Options::KeyRate).then(|| Rate::per_second(1_000)),
            ..FlowConfig::default()
        };
        let hasher = ahash::RandomState::with_seeds(1, 2, 3, 4);
        let route_by: RouteBy = Arc::new(|message| Ok(message.key_bytes().cloned()));
        let part = |range: std::ops::Range<usize>| {
            move |it: &keylane_source::Message| {
                Ok(it.payload_bytes().map(|it| it.slice(range.clone())))
            }
        };
        let in_flight_max = in_flight.map_or(Config::default().in_flight_max, Setting::Chosen);
        let config = Config {
            route_by: match options {
                Options::RouteBy => Some(route_by),
                Options::Tenants => Some(Arc::new(part(0..12))),
                _ => None,
            },
            tenants: (options == Options::Tenants).then(|| Tenants::by(part(10..12))),
            default_order: (options == Options::KafkaOrder)
                .then(|| Arc::new(keylane_identity::ByIdentity) as _),
            shards,
            flow,
            in_flight_max,
            in_flight_bytes_max: usize::MAX >> 1,
            span_max: u64::MAX,
            channel_capacity: (2 * in_flight_max.get() / shards).max(1_024),
            fetch_max: pull,
            commit_interval: Duration::from_secs(3_600),
            hasher: Some(Arc::new(move |key| hasher.hash_one(key))),
            ..Config::default()
        };
        let factory = listener.into_factory().expect("no executor is needed");
        let began = Clock.now();
        // Freeze the clock. The engine chooses the number of messages per call from the measured
        // call duration, which must not depend on the machine's load.
        #[cfg(feature = "time")]
        Clock.set_virtual(Some(began));
        let parts = Parts::new(&Arc::new(config), source.waker(), false, &factory, None);
        let Parts { source_loop, shard_threads: threads, .. } = parts;
        Self { source, source_loop, threads, events: Vec::new(), pulled: 0, handled: 0, began }
    }

    /// Polls the source once, and runs one step of the source loop.
    pub fn pull(&mut self) {
        let polled = self.source.poll(self.source_loop.limits(), Duration::ZERO, &mut self.events);
        for event in &self.events {
            if let SourceEvent::Fetched(fetch) = event {
                self.pulled += fetch.messages.len() as u64;
            }
        }
        let now = self.began + PACE * u32::try_from(self.pulled).expect("an hour at most");
        self.source_loop.step(&mut self.source, &mut self.events, polled, now);
    }

    /// Pulls until at least this many more messages have arrived.
    pub fn pull_messages(&mut self, messages: u64) {
        let until = self.pulled + messages;
        while self.pulled < until {
            self.pull();
        }
    }

    /// Returns the number of messages that were passed to the listener.
    pub fn handled(&self) -> u64 {
        self.handled
    }

    /// Returns the number of messages that were pulled and not yet passed to the listener.
    pub fn in_flight(&self) -> u64 {
        self.pulled - self.handled
    }

    /// Lets each shard make up to `calls` listener calls.
    pub fn handle(&mut self, calls: usize) {
        for thread in &mut self.threads {
            thread.end_park();
            for _ in 0..calls {
                if thread.next_call() != Next::Call {
                    break;
                }
                self.handled += thread.current().0.call.len() as u64;
                thread.call();
            }
            thread.suspend();
        }
    }
}

/// Drives a tracker: registers messages, finishes them out of order, and reads the watermark.
#[expect(missing_debug_implementations, reason = "no interface")]
pub struct Tracking(Tracker, Instant);

impl Tracking {
    /// Creates an empty tracker.
    #[expect(clippy::new_without_default, reason = "it reads the clock")]
    pub fn new() -> Self {
        Self(Tracker::new(Position::ZERO), Clock.now())
    }

    /// Registers this many messages in pulls of 256, and finishes each pull one bitmap word at a
    /// time, in reverse order. Returns the watermark.
    pub fn run(&mut self, messages: u64) -> Watermark {
        let Self(tracker, now) = self;
        let until = tracker.position().get() + messages;
        let mut places = Vec::with_capacity(PULL);
        while tracker.position().get() < until {
            for _ in 0..PULL {
                let offset = Offset::new(tracker.position().get()).expect("few messages");
                let bit = tracker.register(offset, 0, *now);
                places.push((Arc::clone(tracker.page()), bit));
            }
            for word in places.rchunks(64) {
                let mut finished = Finished::default();
                word.iter().for_each(|(page, bit)| finished.add(page, *bit));
                finished.flush(&word[0].0);
            }
            places.clear();
        }
        tracker.watermark()
    }
}

/// Drives a committer through consecutive watermarks.
#[expect(missing_debug_implementations, reason = "no interface")]
pub struct Committing(Committer, Random, Instant);

impl Committing {
    /// Creates a committer that has not committed yet.
    #[expect(clippy::new_without_default, reason = "it reads the clock")]
    pub fn new() -> Self {
        let committer = Committer::new(QueueId::new("bench", 0), None);
        Self(committer, Random::new(1), Clock.now())
    }

    /// Makes the given number of commits, starting at the watermark `from`. Each commit is
    /// acknowledged before the next one is made.
    pub fn run(&mut self, from: u64, commits: u64) -> Option<Watermark> {
        let Self(committer, random, now) = self;
        for watermark in from..from + commits {
            let watermark = Watermark::new(watermark)?;
            let commit =
                committer.next(watermark, String::new(), CommitTag(watermark.get()), *now)?;
            committer.handle_response(&commit, Ok(()), *now, random);
        }
        committer.acknowledged()
    }
}
