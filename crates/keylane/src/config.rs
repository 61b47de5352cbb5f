//! The options' types, their defaults, and the validation of ranges and combinations.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use keylane_source::{Message, SeekTo};

pub(crate) use self::setting::Setting;
use crate::error::Error;
use crate::observer::Observer;
use crate::outcome::BoxError;
use crate::pipeline::{Isolation, SLICE};

mod crashes;
mod failure;
mod flow;
mod order;
mod rules;
mod setting;
mod tenants;
mod topics;

pub use crashes::CrashIsolation;
pub use failure::{Exhausted, FailurePolicy, Refused};
pub use flow::{Adaptive, CircuitBreaker, DeadLetterBudget, Rate};
pub(crate) use flow::{Ceiling, FlowConfig};
pub(crate) use order::{FormerOrder, RoutingCodes, TopicRouting};
pub(crate) use rules::is_of_topic;
pub use rules::{Effect, Rule, Subject, Until};
pub use tenants::{Limits, Tenants};
pub use topics::{Calls, IndependentTopic};

/// The default time between two transactions while outputs wait. With the transaction itself, an
/// output is then readable within 200 ms. Each transaction costs the broker several writes.
const TRANSACTION_INTERVAL: Duration = Duration::from_millis(80);

pub(crate) type IsBarrier = Arc<dyn Fn(&Message) -> bool + Send + Sync>;
pub(crate) type IsState = Arc<dyn Fn(&Message) -> bool + Send + Sync>;
pub(crate) type IsDecodable = Arc<dyn Fn(&Message) -> bool + Send + Sync>;

/// Derives a message's routing key, or its tenant.
pub(crate) type RouteBy = Arc<dyn Fn(&Message) -> Result<Option<Bytes>, BoxError> + Send + Sync>;
pub(crate) type OrderBy = Arc<dyn Fn(&Message, &[u8]) -> Option<Vec<u8>> + Send + Sync>;

/// A custom hash function for routing keys, which replaces `ahash`. Meant for tests.
pub(crate) type Hasher = Arc<dyn Fn(&[u8]) -> u64 + Send + Sync>;

/// The ordering mode, which decides which messages wait for each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
#[cfg_attr(feature = "serde", derive(serde::Deserialize), serde(rename_all = "snake_case"))]
#[doc(alias("ordering"))]
pub enum Mode {
    /// Order per key, on N shards with a thread each. The default.
    #[default]
    KeySharded,
    /// Order per queue, like RocketMQ's `MessageListenerOrderly`. At most one call runs for each
    /// queue, and a retry blocks its whole queue.
    QueueLocked,
    /// No order. Any of N threads takes the next message, and a retry blocks only its message.
    Concurrent,
}

/// How messages without a key are ordered. (An empty key counts as a key, and uses the lane
/// `"__nokey"`.)
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
#[cfg_attr(feature = "serde", derive(serde::Deserialize), serde(rename_all = "snake_case"))]
pub enum NoKey {
    /// All keyless messages are handled serially, in order. The default, because it is the safest.
    #[default]
    OneLane,
    /// Keyless messages are handled in order within each queue, and queues run in parallel.
    ByQueue,
    /// Keyless messages are spread over all shards, without order.
    Spread,
}

/// The start position of a group without committed offsets.
///
/// `Latest` and `TimestampMs` are decided once for the whole topic, and stored at the broker. Later
/// messages are never skipped:
///
/// | the queue | `Earliest` | `Latest` | `TimestampMs(t)` |
/// | --- | --- | --- | --- |
/// | exists when the group first reads the topic | its first message | its end at that moment | its first message not older than `t`, or its end |
/// | is added later, even while no member runs | its first message | its first message | its first message |
/// | was idle, and gets messages while no member runs | all of them | all of them | all of them |
/// | has a committed offset | from there | from there | from there |
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
#[cfg_attr(feature = "serde", derive(serde::Deserialize), serde(rename_all = "snake_case"))]
pub enum StartFrom {
    /// Starts at the first message that the broker has. The default.
    #[default]
    Earliest,
    /// Starts after the last message.
    Latest,
    /// Starts at the first message not older than this timestamp, in Unix milliseconds.
    TimestampMs(i64),
}

impl From<StartFrom> for SeekTo {
    fn from(start: StartFrom) -> Self {
        match start {
            StartFrom::Earliest => Self::Earliest,
            StartFrom::Latest => Self::Latest,
            StartFrom::TimestampMs(timestamp) => Self::TimestampMs(timestamp),
        }
    }
}

/// Where to continue if the broker no longer has the next message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
#[cfg_attr(feature = "serde", derive(serde::Deserialize), serde(rename_all = "snake_case"))]
pub enum OutOfRange {
    /// Continues at the first message that the broker has. The default.
    #[default]
    Earliest,
    /// Continues after the last message.
    Latest,
    /// The queue fails with an error and keeps its committed offset. The other queues continue.
    Fail,
}

/// The defaults of `in_flight_max` and `channel_capacity`, unless shards or batches need more.
const IN_FLIGHT: usize = 10_000;
const CHANNEL_CAPACITY: usize = 1_024;

/// The default `in_flight_max` allows at least this many messages per shard. With fewer, most
/// threads would run out of work between two chunks, and each message would cost a wake-up.
const PER_SHARD_MIN: usize = 64;

/// Large batches raise the defaults of `in_flight_max` and `channel_capacity`, but only up to
/// `in_flight_bytes_max` divided by this number. The number is the engine's own memory per message
/// in bytes. The byte budget does not count that memory.
const BYTES_PER_SLOT: usize = 512;
/// The most messages that large batches add to those defaults, for all shards together.
const DERIVED_MAX: usize = 1 << 24;

/// A consumer's options. The builder's methods document each of them.
#[derive(Clone)]
pub(crate) struct Config {
    pub(crate) mode: Mode,
    pub(crate) shards: usize,
    pub(crate) pin_shards: bool,
    pub(crate) channel_capacity: usize,
    pub(crate) batch_max: usize,
    /// Whether the listener takes calls per key.
    pub(crate) is_per_key: bool,
    pub(crate) restart_on_newer: u8,
    pub(crate) linger: Duration,
    pub(crate) fetch_max: usize,
    /// How far a fetch may grow beyond `fetch_max`. Setting that option fixes this too; otherwise
    /// it is derived from the workers at the start.
    pub(crate) grown_fetch_max: Option<usize>,
    pub(crate) fetch_bytes_max: usize,
    pub(crate) in_flight_max: Setting<usize>,
    pub(crate) in_flight_bytes_max: usize,
    pub(crate) queue_in_flight_max: Option<usize>,
    pub(crate) span_max: u64,
    /// The spill file's directory and maximum size in bytes. `None` disables spilling.
    pub(crate) spill: Option<(PathBuf, u64)>,
    pub(crate) metadata_by_key: Option<bool>,
    pub(crate) route_version: Option<u32>,
    /// Set if a service has derived the versions of `route_by` and `order_by` from its settings.
    pub(crate) derived_routing: Option<Vec<TopicRouting>>,
    pub(crate) batch_distinct_keys: bool,
    pub(crate) stop_at_end: bool,
    pub(crate) commit_interval: Duration,
    /// The time between two transactions while outputs wait. `None` if that is `commit_interval`.
    pub(crate) transaction_interval: Option<Duration>,
    pub(crate) commit_count: Option<u64>,
    /// The start position, or `None` for the source's default.
    pub(crate) start_from: Option<StartFrom>,
    pub(crate) out_of_range: Option<OutOfRange>,
    pub(crate) no_key: Option<NoKey>,
    pub(crate) key_advice: Option<Arc<dyn keylane_source::advice::KeyAdvice>>,
    pub(crate) route_by: Option<RouteBy>,
    /// The topics to which `route_by` applies, or `None` for all topics.
    pub(crate) routed_topics: Option<Arc<[String]>>,
    /// The `order_by` function and its version, if one is set.
    pub(crate) order_by: Option<(u32, OrderBy)>,
    /// An earlier `order_by` function and its version, used only to read older commit metadata.
    pub(crate) former_order_by: Option<(u32, OrderBy)>,
    /// The source's default order, if it applies. Set at startup.
    pub(crate) default_order: Option<Arc<dyn keylane_source::DefaultOrder>>,
    /// Whether the default order's queue lanes apply although `order_by` is set.
    pub(crate) keeps_queue_lanes: bool,
    /// Whether commit metadata ignores `default_order`: see `adopt_default_order`.
    pub(crate) lists_own_keys: bool,
    pub(crate) route_threads: Option<usize>,
    pub(crate) barrier: Option<IsBarrier>,
    pub(crate) newest_per_key: Option<IsState>,
    pub(crate) decodable: Option<IsDecodable>,
    pub(crate) isolate_crashes: Option<CrashIsolation>,
    /// The state of crash isolation. Set at startup if `isolate_crashes` is on and the crash marks
    /// can be stored.
    pub(crate) isolation: Option<Isolation>,
    pub(crate) failure: FailurePolicy,
    pub(crate) refused: Refused,
    pub(crate) flow: FlowConfig,
    pub(crate) tenants: Option<Tenants>,
    pub(crate) independent_topics: Vec<IndependentTopic>,
    /// The initial rules.
    pub(crate) rules: Vec<Rule>,
    pub(crate) revoke_timeout: Setting<Duration>,
    pub(crate) stop_timeout: Duration,
    pub(crate) stall_after: Duration,
    pub(crate) queue_locks: bool,
    pub(crate) hide_keys: bool,
    pub(crate) log_keys: bool,
    pub(crate) thread_name: String,
    pub(crate) stack_size: usize,
    pub(crate) observer: Option<Arc<dyn Observer>>,
    /// The problems that the source reports. Set at startup.
    pub(crate) source_problems: Option<crossbeam_channel::Receiver<keylane_source::SourceProblem>>,
    pub(crate) hasher: Option<Hasher>,
    /// The time slice for which a queue may occupy a pool thread in queue-locked mode.
    pub(crate) slice: Duration,
    pub(crate) seed: u64,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            mode: Mode::default(),
            shards: 16,
            pin_shards: false,
            channel_capacity: CHANNEL_CAPACITY,
            batch_max: 32,
            is_per_key: false,
            restart_on_newer: 0,
            linger: Duration::ZERO,
            fetch_max: 512,
            grown_fetch_max: None,
            fetch_bytes_max: 4 << 20,
            in_flight_max: Setting::Default(IN_FLIGHT),
            in_flight_bytes_max: 64 << 20,
            queue_in_flight_max: None,
            span_max: 100_000,
            spill: None,
            metadata_by_key: None,
            route_version: None,
            derived_routing: None,
            batch_distinct_keys: false,
            stop_at_end: false,
            commit_interval: Duration::from_secs(1),
            transaction_interval: Some(TRANSACTION_INTERVAL),
            commit_count: None,
            start_from: None,
            out_of_range: None,
            no_key: None,
            key_advice: None,
            route_by: None,
            routed_topics: None,
            order_by: None,
            former_order_by: None,
            default_order: None,
            keeps_queue_lanes: false,
            lists_own_keys: false,
            route_threads: None,
            barrier: None,
            newest_per_key: None,
            decodable: None,
            isolate_crashes: None,
            isolation: None,
            failure: FailurePolicy::default(),
            refused: Refused::default(),
            flow: FlowConfig::default(),
            tenants: None,
            independent_topics: Vec::new(),
            rules: Vec::new(),
            revoke_timeout: Setting::Default(Duration::from_secs(10)),
            // A container usually has 30 s between SIGTERM and SIGKILL.
            stop_timeout: Duration::from_secs(25),
            stall_after: Duration::from_secs(60),
            queue_locks: true,
            hide_keys: false,
            log_keys: false,
            thread_name: "keylane".to_owned(),
            stack_size: 2 << 20,
            observer: None,
            source_problems: None,
            hasher: None,
            slice: SLICE,
            seed: 0,
        }
    }
}

/// The maximum number of shards. A tracker stores a shard index in two bytes, and no machine
/// benefits from more threads.
const SHARDS_MAX: usize = 4_096;
const BATCH_MAX: usize = 1 << 16;
const MESSAGES_MAX: usize = 100_000_000;
const BYTES_MAX: usize = 1 << 40;
const HOUR: Duration = Duration::from_secs(3_600);
const MILLISECOND: Duration = Duration::from_millis(1);

impl Config {
    /// Validates the options. The error names the option, its value and the allowed values.
    pub(crate) fn check(&self, has_sink: bool, one_lane: bool) -> Result<(), Error> {
        within("shards", self.shards, 1, SHARDS_MAX)?;
        within("channel_capacity", self.channel_capacity, 1, 1 << 20)?;
        within("batch_max", self.batch_max, 1, BATCH_MAX)?;
        within("linger", Shown(self.linger), Shown(Duration::ZERO), Shown(HOUR))?;
        within("fetch_max", self.fetch_max, 1, 1 << 20)?;
        within("fetch_bytes_max", self.fetch_bytes_max, 1, BYTES_MAX)?;
        within("in_flight_max", self.in_flight_max.get(), 1, MESSAGES_MAX)?;
        within("in_flight_bytes_max", self.in_flight_bytes_max, 1, BYTES_MAX)?;
        if let Some(messages) = self.queue_in_flight_max {
            within("queue_in_flight_max", messages, 1, self.in_flight_max.get()).map_err(
                |error| {
                    if messages > self.in_flight_max.get() {
                        let allowed =
                            format!("1..={} (the option in_flight_max)", self.in_flight_max.get());
                        Error::config("queue_in_flight_max", messages, allowed)
                    } else {
                        error
                    }
                },
            )?;
        }
        if let Some((_, bytes_max)) = self.spill {
            within("spill.bytes_max", bytes_max, 1, 1 << 50)?;
        }
        if self.metadata_by_key == Some(true)
            && self.route_by.is_some()
            && self.route_version.is_none()
        {
            let allowed = "false, or true together with route_version";
            return Err(Error::config("metadata_by_key", "true with route_by", allowed));
        }
        if let Some(threads) = self.route_threads {
            within("route_threads", threads, 1, SHARDS_MAX)?;
            if self.route_by.is_none() {
                return Err(Error::config("route_threads", threads, "only together with route_by"));
            }
        }
        within("span_max", self.span_max, 1, 1 << 32)?;
        within("commit_interval", Shown(self.commit_interval), Shown(MILLISECOND), Shown(HOUR))?;
        if let Some(count) = self.commit_count {
            within("commit_count", count, 1, u64::MAX)?;
        }
        within(
            "revoke_timeout",
            Shown(self.revoke_timeout.get()),
            Shown(MILLISECOND),
            Shown(HOUR),
        )?;
        within("stop_timeout", Shown(self.stop_timeout), Shown(MILLISECOND), Shown(HOUR))?;
        within("stall_after", Shown(self.stall_after), Shown(MILLISECOND), Shown(24 * HOUR))?;
        within("stack_size", self.stack_size, 16 << 10, 1 << 30)?;
        if self.thread_name.is_empty() || self.thread_name.contains('\0') {
            let shown = format!("{:?}", self.thread_name);
            return Err(Error::config("thread_name", shown, "a name without NUL, not empty"));
        }
        if self.mode == Mode::Concurrent && one_lane {
            let value = "Concurrent with an orderly listener";
            return Err(Error::config("mode", value, "KeySharded, QueueLocked"));
        }
        self.check_key_options()?;
        self.check_newest_per_key(one_lane)?;
        self.check_tenants()?;
        self.check_independent_topics(has_sink)?;
        Rule::check_all(&self.rules, self, has_sink)?;
        self.flow.check(self.failure_policies().any(FailurePolicy::is_limited))?;
        self.failure.check(has_sink)
    }

    /// Checks the options that concern calls per key. `is_exactly_once` tells whether the source stores
    /// outputs in transactions.
    pub(crate) fn check_key_calls(&self, is_exactly_once: bool) -> Result<(), Error> {
        if self.restart_on_newer > 0 && !self.is_per_key {
            let value = format!("{} with another listener", self.restart_on_newer);
            return Err(Error::config("restart_on_newer", value, "0, or a listener per key"));
        }
        let (option, allowed) = if !self.has_key_calls() {
            return Ok(());
        } else if self.mode != Mode::KeySharded {
            ("mode", "KeySharded")
        } else if self.batch_distinct_keys {
            ("batch_distinct_keys", "false")
        } else if !self.linger.is_zero() {
            ("linger", "zero, because such a call never waits for further messages")
        } else if is_exactly_once {
            ("exactly_once", "false, because a commit could cover only a part of such a call")
        } else {
            return Ok(());
        };
        Err(Error::config(option, "set together with calls per key", allowed))
    }

    /// Rejects queue-locked mode for a thread-bound listener, because shards have no dedicated
    /// threads in that mode.
    pub(crate) fn check_own_threads(&self) -> Result<(), Error> {
        if self.mode == Mode::QueueLocked {
            let allowed = "KeySharded, Concurrent, or QueueLocked with listen::per_shard";
            return Err(Error::config("mode", "QueueLocked with listen::stateful", allowed));
        }
        Ok(())
    }

    fn check_key_options(&self) -> Result<(), Error> {
        let key_options = [
            ("tenants", self.tenants.is_some()),
            ("route_by", self.route_by.is_some()),
            ("no_key", self.no_key.unwrap_or_default() != NoKey::default()),
            ("spill", self.spill.is_some()),
            ("batch_distinct_keys", self.batch_distinct_keys),
            ("newest_per_key", self.newest_per_key.is_some()),
        ];
        if self.mode != Mode::KeySharded
            && let Some((option, _)) = key_options.into_iter().find(|(_, is_set)| *is_set)
        {
            let value = format!("set in mode {:?}, which has no routing keys", self.mode);
            return Err(Error::config(option, value, "mode KeySharded"));
        }
        Ok(())
    }

    fn check_newest_per_key(&self, is_orderly: bool) -> Result<(), Error> {
        let (value, allowed) = match self.newest_per_key {
            Some(_) if self.spill.is_some() => {
                ("set with spill", "one of the two, because a message on disk cannot be replaced")
            }
            Some(_) if is_orderly => (
                "set with an orderly listener",
                "any other listener, because a rollback cannot restore replaced messages",
            ),
            _ => return Ok(()),
        };
        Err(Error::config("newest_per_key", value, allowed))
    }

    /// Returns how long a call must have run before a revocation or a stop assumes that it will not
    /// return.
    pub(crate) fn stalled_after(&self) -> Duration {
        self.stall_after.max(self.call_timeouts().max().unwrap_or_default())
    }

    /// Returns the version of the tenant function, or `None` if commit metadata may not list
    /// tenants.
    pub(crate) fn tenant_version(&self, queue: keylane_source::QueueId) -> Option<u64> {
        let version = self.tenants.as_ref()?.version?;
        // Commit metadata with the version `BY_TOPIC` was written when a RocketMQ retry topic
        // counted as a tenant of its own. The messages of a retry topic now belong to their
        // original topic, so retry topics need a different version.
        let differs = version == tenants::BY_TOPIC && queue.topic().starts_with("%RETRY%");
        Some(version + u64::from(differs))
    }

    fn has_routing_keys(&self) -> bool {
        self.mode == Mode::KeySharded
    }

    /// Returns whether parked messages are excluded from the in-flight count.
    pub(crate) fn parks(&self) -> bool {
        self.mode == Mode::KeySharded
    }

    /// Computes the defaults that depend on `shards`, `batch_max` and the byte budget.
    /// `channel_capacity` is the user's value of that option.
    pub(crate) fn derive_defaults(&mut self, channel_capacity: Option<usize>) {
        let affordable = (self.in_flight_bytes_max / BYTES_PER_SLOT).min(DERIVED_MAX);
        // Each shard needs room for its running batch and the next one.
        let batches = self.batch_max.min(BATCH_MAX) * 2;
        let per_shard = batches.min(affordable / self.shards.max(1)).max(PER_SHARD_MIN);
        if self.in_flight_max.chosen().is_none() {
            let messages = self.shards.saturating_mul(per_shard).clamp(IN_FLIGHT, MESSAGES_MAX);
            self.in_flight_max = Setting::Default(messages);
        }
        let capacity = per_shard.min(self.in_flight_max.get()).max(CHANNEL_CAPACITY);
        self.channel_capacity = channel_capacity.unwrap_or(capacity);
    }

    /// Lets the default fetch grow for this many threads or futures.
    pub(crate) fn derive_fetch_growth(&mut self, workers: usize) {
        /// A source may deliver only one fetch per round trip, and this many calls of 10 ms cover
        /// a round trip of 160 ms.
        const PER_WORKER: usize = 16;
        /// The source thread admits a fetch at once, which delays the other queues.
        const MAX: usize = 4_096;
        // In queue-locked mode, a queue feeds only one worker.
        if self.mode != Mode::QueueLocked {
            self.grown_fetch_max.get_or_insert(workers.saturating_mul(PER_WORKER).min(MAX));
        }
    }

    /// Returns the in-flight limit for a single queue.
    pub(crate) fn queue_max(&self) -> usize {
        self.queue_in_flight_max.unwrap_or(self.in_flight_max.get())
    }
}

/// A `Duration` that implements `Display`, for configuration errors.
#[derive(Clone, Copy, PartialEq, PartialOrd)]
struct Shown(Duration);

impl fmt::Display for Shown {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.0)
    }
}

fn within<T: PartialOrd + fmt::Display>(
    option: &'static str,
    value: T,
    low: T,
    high: T,
) -> Result<(), Error> {
    if value >= low && value <= high {
        return Ok(());
    }
    Err(Error::config(option, value, format!("{low}..={high}")))
}
