//! The plan of a run, generated randomly from its seed: sizes, consumer options and faults. Small
//! sizes are more likely than large ones, because capacities of one expose lost wake-ups.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use keylane_source::Message;
use keylane_testkit::guarantee;

use super::faults::Faults;
use super::random::Random;
use crate::config::Setting;
use crate::config::{
    Config, Exhausted, FailurePolicy, Mode, NoKey, OutOfRange, Refused, StartFrom,
};
use crate::observer::Observer;
use crate::pipeline::execute::pool::SLICE;

pub(super) const MS: Duration = Duration::from_millis(1);
pub(super) const SECOND: Duration = Duration::from_secs(1);

/// The parameters of one run.
#[derive(Clone)]
pub(super) struct Plan {
    pub(super) processes: usize,
    pub(super) queues: usize,
    /// The number of messages produced over the whole run.
    pub(super) messages: u64,
    /// How long faults are injected.
    pub(super) chaos: Duration,
    pub(super) keys: Arc<[Bytes]>,
    /// The probability that a message has the first key of `keys`.
    pub(super) hot_key: f64,
    pub(super) no_key: f64,
    pub(super) empty_key: f64,
    /// The maximum payload size in bytes.
    pub(super) payload_max: usize,
    /// The probability that an offset holds no message.
    pub(super) hole: f64,
    pub(super) per_message: bool,
    /// Whether a batch is the waiting messages of one key.
    pub(super) is_per_key: bool,
    /// Whether all threads call the same listener, which allows work stealing.
    pub(super) is_shared: bool,
    /// Consecutive processes have different versions of `order_by`.
    pub(super) has_two_orders: bool,
    /// Set if the listener is an orderly one: the probability that a call disables auto-commit.
    pub(super) orderly: Option<f64>,
    pub(super) has_sink: bool,
    /// Whether the consumers have a routing function.
    pub(super) routes: bool,
    pub(super) locks: Option<Locks>,
    /// The length of membership leases, if the source has them.
    pub(super) lease: Option<Duration>,
    /// The range of a listener call's duration, without faults.
    pub(super) call: (Duration, Duration),
    /// The range of the broker's latency for fetches, lookups and commits.
    pub(super) latency: (Duration, Duration),
    /// The range of the time that the group waits for a revoked queue to be released.
    pub(super) patience: (Duration, Duration),
    pub(super) options: Config,
    pub(super) faults: Faults,
    pub(super) isolation: super::isolation::Isolation,
    pub(super) service: super::service::Service,
    pub(super) crashes: Option<super::crashes::Crashes>,
    pub(super) tenancy: super::tenants::Tenancy,
    /// Set if the listener is async: the maximum number of open futures.
    pub(super) open_max: Option<usize>,
    /// Whether flow control can be active. If so, limits change and the listener asks for holds.
    pub(super) has_limits: bool,
    /// The share of futures that are ready at their first poll.
    pub(super) ready_futures: f64,
    /// The maximum length of commit metadata.
    pub(super) metadata_max: usize,
    /// Whether the broker stores outputs atomically with an offset.
    pub(super) has_transactions: bool,
    /// Whether it stores outputs before their commit instead.
    pub(super) has_output_sink: bool,
    /// The probability of a broker outage, per call of `Simulation::trouble`.
    pub(super) outages: f64,
    /// The period of the downstream service's recurring outages.
    pub(super) service_period: Option<Duration>,
    /// Whether redeliveries always complete: no fault or operator removes a key's last state while
    /// the key is being redelivered.
    pub(super) completes_replays: bool,
}

/// The timing of the broker's queue locks.
#[derive(Debug, Clone, Copy)]
pub(super) struct Locks {
    /// How long the source tells the engine to trust a lock.
    pub(super) lease: Duration,
    /// How long the broker keeps a lock that is not renewed.
    pub(super) expiry: Duration,
}

impl Plan {
    pub(super) fn draw(seed: u64, random: &mut Random) -> Self {
        let mut per_message = random.chance(0.6);
        let has_sink = random.chance(0.5);
        let mut options = draw_options(seed, has_sink, random);
        // An unroutable message fails forever, so it needs a policy that skips or dead-letters it.
        let gives_up =
            options.failure.attempts_max.is_some() && options.failure.exhausted != Exhausted::Stop;
        let has_keys = options.mode == Mode::KeySharded;
        let routes = gives_up && random.chance(0.3) && has_keys;
        if routes {
            options.route_by = Some(Arc::new(route));
        }
        let latency = random.time(MS / 10, 50 * MS);
        let locks = random.chance(0.35).then(|| {
            // The lease must be long enough to still be valid when its grant arrives.
            let lease = random.time(6 * latency + 100 * MS, 30 * SECOND);
            Locks { lease, expiry: lease + random.time(MS, lease) }
        });
        let key_count = random.pick(&[1, 2, 5, 30, 300]);
        let large = random.chance(0.1);
        let may_be_orderly = options.mode != Mode::Concurrent && random.chance(0.25);
        let orderly = may_be_orderly.then(|| random.pick(&[0.0, 0.3, 0.9]));
        per_message &= orderly.is_none();
        Self {
            processes: random.pick(&[1, 1, 2, 2, 3]),
            queues: random.pick(&[1, 2, 3, 6]),
            messages: random.between(50, if large { 4_000 } else { 600 }),
            chaos: random.time(200 * MS, 60 * SECOND),
            keys: (0..key_count).map(|n| Bytes::from(format!("key-{n}"))).collect(),
            hot_key: random.pick(&[0.0, 0.0, 0.3, 0.8]),
            no_key: random.pick(&[0.0, 0.1, 0.9]),
            empty_key: random.pick(&[0.0, 0.05]),
            payload_max: random.pick(&[0, 20, 300]),
            hole: random.pick(&[0.0, 0.0, 0.1, 0.6]),
            per_message,
            is_per_key: false,
            // Chosen with separate generators, so that the seed's other random choices do not
            // change.
            has_two_orders: false,
            is_shared: Random::new(!seed).chance(0.7),
            orderly,
            has_sink,
            routes,
            locks,
            lease: draw_lease(seed).filter(|_| locks.is_none()),
            call: (Duration::from_micros(1), random.time(10 * MS / 1_000, 50 * MS)),
            latency: (Duration::from_micros(10), latency),
            patience: (options.revoke_timeout.get(), options.revoke_timeout.get() * 3 + SECOND),
            faults: Faults::draw(random),
            isolation: super::isolation::Isolation::default(),
            service: super::service::Service::default(),
            crashes: None,
            tenancy: super::tenants::Tenancy::default(),
            open_max: draw_open_max(seed).filter(|_| orderly.is_none()),
            ready_futures: Random::new(seed.rotate_left(37)).pick(&[0.0, 0.0, 0.9, 0.99]),
            has_limits: false,
            // Use a separate generator, so that the seed's other random choices do not change.
            metadata_max: Random::new(seed.rotate_left(7)).pick(&[0, 60, 4_096, 4_096]),
            has_transactions: Random::new(seed.rotate_left(29)).chance(0.4)
                && locks.is_none()
                && orderly.is_none(),
            has_output_sink: false,
            // Derive this directly from the seed, so that the other random choices do not change.
            outages: if seed.is_multiple_of(5) { 0.1 } else { 0.0 },
            service_period: None,
            completes_replays: false,
            options,
        }
    }

    /// Describes the plan for a failure report.
    pub(super) fn in_words(&self) -> String {
        let Self { processes, queues, messages, chaos, per_message, has_sink, routes, .. } = self;
        let Self { is_shared, orderly, locks, call, latency, patience, options, faults, .. } = self;
        let Config { mode, slice, shards, channel_capacity, batch_max, linger, fetch_max, .. } =
            options;
        let Config { in_flight_max, in_flight_bytes_max, queue_in_flight_max, .. } = options;
        let Config { span_max, commit_interval, commit_count, start_from, .. } = options;
        let Config { out_of_range, no_key, failure, revoke_timeout, stop_timeout, .. } = options;
        let (isolation, spill, parks) = (self.isolation, &options.spill, options.parks());
        let restarts = self.is_per_key.then_some(options.restart_on_newer);
        let newest = options.newest_per_key.is_some();
        format!(
            "{mode:?}, {processes} processes, {queues} queues, {messages} messages, \
             faults for {chaos:?}, {isolation:?}, parks {parks}, spill {spill:?}, newest {newest}, \
             per message {per_message}, per key {restarts:?}, shared {is_shared}, \
             orderly {orderly:?}, sink {has_sink}, routes {routes}, locks {locks:?}, calls \
             {call:?}, latency {latency:?}, patience {patience:?}\n\
             shards {shards}, slice {slice:?}, channel {channel_capacity}, batch {batch_max}, \
             linger {linger:?}, \
             fetch {fetch_max}, in flight {in_flight_max:?} ({in_flight_bytes_max} bytes, queue \
             {queue_in_flight_max:?}), span {span_max}, commit {commit_interval:?} \
             {commit_count:?}, start {start_from:?}, out of range {out_of_range:?}, no key \
             {no_key:?}, futures {:?} (ready {}), limits {:?}, metadata {}, transactions {} (every {:?}), output sink {}, outages {}, revoke {revoke_timeout:?}, stop {stop_timeout:?}, {failure:?}\n{faults:?}\n{:?}, service period {:?}, {:?}, {:?}",
            self.open_max,
            self.ready_futures,
            self.has_limits,
            self.metadata_max,
            self.has_transactions,
            options.transaction_interval,
            self.has_output_sink,
            self.outages,
            options.flow,
            self.service_period,
            (self.service, self.tenancy),
            self.crashes
        )
    }

    /// Returns the options of one process.
    pub(super) fn config(&self, process: u64, observer: Arc<dyn Observer>) -> Config {
        let seed = self.options.seed.wrapping_add(process);
        let hasher = move |key: &[u8]| hash(key, seed);
        Config {
            observer: Some(observer),
            hasher: Some(Arc::new(hasher)),
            seed,
            ..self.options.clone()
        }
    }

    /// Returns the scope within which the checkers expect messages to be ordered.
    pub(super) fn scope(&self) -> guarantee::Scope {
        use guarantee::{Lane, NoKey as Spec, Scope};
        let no_key = match self.options.no_key.unwrap_or_default() {
            NoKey::OneLane => Spec::Shared,
            NoKey::ByQueue => Spec::ByQueue,
            NoKey::Spread => Spec::Spread,
        };
        match self.options.mode {
            Mode::QueueLocked => Scope::Queue,
            Mode::Concurrent => Scope::Free,
            Mode::KeySharded if !self.routes => Scope::Key(no_key),
            Mode::KeySharded => Scope::routed(move |message| match routed_key(message) {
                None => Lane::Free,
                Some(None) => {
                    let keyless = Message::new(message.queue(), message.offset());
                    Scope::Key(no_key).lane(&keyless)
                }
                Some(Some(key)) if key.is_empty() => Lane::key(guarantee::NO_KEY),
                Some(Some(key)) => Lane::Key(key),
            }),
        }
    }
}

fn draw_options(seed: u64, has_sink: bool, random: &mut Random) -> Config {
    let mode = random.pick(&[
        Mode::KeySharded,
        Mode::KeySharded,
        Mode::KeySharded,
        Mode::QueueLocked,
        Mode::Concurrent,
    ]);
    let no_key = random.pick(&[None, Some(NoKey::ByQueue), Some(NoKey::Spread)]);
    let in_flight_max = random.pick(&[1, 2, 7, 30, 200, 2_000]);
    let start_from = random.pick(&[
        StartFrom::Earliest,
        StartFrom::Earliest,
        StartFrom::Latest,
        StartFrom::TimestampMs(20),
    ]);
    Config {
        mode,
        slice: random.pick(&[SLICE, 20 * MS, Duration::ZERO]),
        shards: random.pick(&[1, 2, 3, 7]),
        channel_capacity: random.pick(&[1, 1, 2, 5, 64, 1_024]),
        batch_max: random.pick(&[1, 1, 2, 5, 100]),
        linger: random.pick(&[Duration::ZERO, Duration::ZERO, MS, 40 * MS]),
        fetch_max: random.pick(&[1, 3, 20, 64, 512]),
        fetch_bytes_max: random.pick(&[1, 500, 1 << 20]),
        in_flight_max: Setting::Default(in_flight_max),
        in_flight_bytes_max: random.pick(&[100, 2_000, 1 << 20, 1 << 20]),
        queue_in_flight_max: random.chance(0.2).then(|| random.index(in_flight_max) + 1),
        span_max: random.pick(&[1, 2, 10, 63, 64, 65, 600, 100_000]),
        commit_interval: random.pick(&[MS, 20 * MS, SECOND, 5 * SECOND]),
        commit_count: random.pick(&[None, None, Some(1), Some(10)]),
        start_from: Some(start_from),
        out_of_range: random.pick(&[None, None, Some(OutOfRange::Latest), Some(OutOfRange::Fail)]),
        // The other modes have no routing keys.
        no_key: if mode == Mode::KeySharded { no_key } else { None },
        failure: draw_policy(has_sink, random),
        refused: random.pick(&[Refused::Hold, Refused::Hold, Refused::Skip]),
        revoke_timeout: Setting::Default(random.time(MS, 10 * SECOND)),
        stop_timeout: random.time(50 * MS, 20 * SECOND),
        stall_after: random.time(10 * MS, 60 * SECOND),
        hide_keys: random.chance(0.2),
        seed,
        ..Config::default()
    }
}

/// Gives a quarter of the runs an async listener, using a separate random stream.
fn draw_open_max(seed: u64) -> Option<usize> {
    let mut random = Random::new(seed.rotate_left(17));
    random.chance(0.25).then(|| random.pick(&[1, 2, 10, 1_000]))
}

/// Chooses a random lease. Uses a separate generator, so that the seed's other random choices do
/// not change.
fn draw_lease(seed: u64) -> Option<Duration> {
    let mut random = Random::new(seed.rotate_left(13) ^ 0x1EA5E);
    random.chance(0.15).then(|| random.time(100 * MS, 5 * SECOND))
}

fn draw_policy(has_sink: bool, random: &mut Random) -> FailurePolicy {
    let first = random.time(MS, 200 * MS);
    let policy = FailurePolicy::default()
        .backoff(first, first * random.pick(&[1, 4, 50]))
        .jitter(random.pick(&[0.0, 0.2, 1.0]));
    if random.chance(0.5) {
        return policy;
    }
    let exhausted = if has_sink { Exhausted::DeadLetter } else { Exhausted::Skip };
    let exhausted = random.pick(&[exhausted, exhausted, Exhausted::Skip, Exhausted::Stop]);
    policy.attempts_max(random.pick(&[1, 2, 5])).then(exhausted)
}

/// Seeded FNV-1a, so that keys map to the same shards on every CPU.
fn hash(key: &[u8], seed: u64) -> u64 {
    let fold = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01B3);
    key.iter().fold(0xCBF2_9CE4_8422_2325 ^ seed, fold) >> 7
}

/// The simulated routing function. It maps several keys to one lane, returns no key for some
/// messages, and fails for a few.
pub(super) fn route(message: &Message) -> Result<Option<Bytes>, crate::BoxError> {
    match routed_key(message) {
        Some(key) => Ok(key),
        None if message.offset().get().is_multiple_of(2) => Err("no route".into()),
        // Not `panic!`: the hook would write to the terminal.
        None => std::panic::resume_unwind(Box::new("no route, loudly")),
    }
}

/// Returns the message's optional routing key, or `None` if routing fails.
pub(super) fn routed_key(message: &Message) -> Option<Option<Bytes>> {
    match (message.offset().get() % 37, message.key_bytes()) {
        (5 | 24, _) => None,
        (7, _) | (_, None) => Some(None),
        (_, Some(key)) => {
            // Drop the last digit. An empty key stays empty, and still counts as a key.
            Some(Some(key.slice(..key.len().saturating_sub(1))))
        }
    }
}

impl<T> Setting<T> {
    /// Replaces the value, but not whether the user has chosen it.
    pub(super) fn with(self, value: T) -> Self {
        match self {
            Self::Default(_) => Self::Default(value),
            Self::Chosen(_) => Self::Chosen(value),
        }
    }
}
