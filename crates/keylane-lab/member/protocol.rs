//! What the lab and a member process exchange.
//!
//! The member's only argument is a [`Program`] as JSON. It prints [`STARTED`] before it starts its
//! client, [`CALLED`] when its first call begins, and a [`Call`] for each message of each call.
//! Keylane also prints [`READY`], [`NOT_READY`] and [`LOST`], and with a [`Tuning`] its [`Health`],
//! [`RESET`] and [`REVOKING`]. The member reads the lines [`FAIL`], [`RECOVER`], [`HURRY`], [`HOLD`] and
//! [`GO_ON`], and stops when its input ends, so that it does not outlive the run.
//! `Downstream.java` prints the same.

#[path = "tuning.rs"]
mod tuning;

use std::fmt;
use std::time::{Duration, UNIX_EPOCH};

use serde::{Deserialize, Serialize};

pub use tuning::*;

/// The client is about to start.
pub const STARTED: &str = "started";
/// The first call has begun.
pub const CALLED: &str = "called";
/// The consumer has become ready.
pub const READY: &str = "ready";
/// The consumer has ceased to be ready.
pub const NOT_READY: &str = "not ready";
/// A queue or its lock was lost.
pub const LOST: &str = "lost";
/// A queue continues at another offset.
pub const RESET: &str = "reset";
/// A revocation is held before its last commit.
pub const REVOKING: &str = "revoking";

/// From now on, all calls fail.
pub const FAIL: &str = "fail";
/// Ends [`FAIL`].
pub const RECOVER: &str = "recover";
/// From now on, all calls succeed at once.
pub const HURRY: &str = "hurry";
/// Holds the member's revocations.
pub const HOLD: &str = "hold";
/// Ends [`HOLD`].
pub const GO_ON: &str = "go on";

/// The key that a call reports for a message that has none.
pub const NO_KEY: u64 = u64::MAX;

/// The most concurrent calls of a group with [`Listener::Chat`].
pub const GROUP_CALLS: u32 = 30;

/// A member's settings. Whatever is not set here has Keylane's default.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Program {
    /// Whether the broker is Kafka, and not RocketMQ.
    pub is_kafka: bool,
    /// The address with which the client starts.
    pub address: String,
    /// The subscribed topics.
    pub topics: Vec<String>,
    /// The queues with messages. Reports name a queue by its index in this list.
    pub queues: Vec<Queue>,
    /// The member's number in its group. One that replaces another has that one's.
    pub seat: usize,
    /// The consumer group.
    pub group: String,
    /// The client id.
    pub client_id: Option<String>,
    /// The state topic of RocketMQ's source, or of [`Listener::Chat`].
    pub state_topic: Option<String>,
    /// Kafka's rebalance protocol.
    pub protocol: Option<Protocol>,
    /// The kind of listener.
    pub listener: Listener,
    /// The topic to which the listener writes its outputs or letters.
    pub output_topic: String,
    /// The duration and the failures of the calls.
    pub work: Work,
    /// Adds the guide's failure policy with this time, and a dead-letter sink.
    pub give_up_after: Option<Duration>,
    /// The number of shards.
    pub shards: Option<usize>,
    /// The most calls that may run at once.
    pub concurrency_limit: Option<usize>,
    /// Whether the keys are divided among tenants.
    pub has_tenants: bool,
    /// Whether SIGTERM calls `stop` instead of `stop_gracefully`.
    pub stops_at_once: bool,
    /// Whether calls are reported only once the member is idle, so that reporting does not limit its
    /// rate. A kill then loses reports.
    pub defers_reports: bool,
    /// The options of a test.
    pub tuning: Option<Tuning>,
}

/// The name of a queue.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Queue {
    /// Its topic.
    pub topic: String,
    /// Its broker, on RocketMQ.
    pub broker: Option<String>,
    /// Its index there.
    pub index: u32,
}

/// A member's health at one moment.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Health {
    /// Whether the member is ready.
    pub is_ready: bool,
    /// Its queues, each with its committed offset.
    pub queues: Vec<(u32, u64)>,
    /// Its problems: the affected queue, if that is one with messages, and the text.
    pub problems: Vec<(Option<u32>, String)>,
}

/// The duration and the failures of a member's calls.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct Work {
    /// How long a call sleeps.
    pub call: Duration,
    /// The calls of the keys below this number always fail.
    pub failing_keys: u64,
    /// The percentage of other calls that fail.
    pub failing_percent: u64,
    /// In every queue, a call with the message at this offset fails at once.
    pub poison_offset: Option<u64>,
    /// Whether a call now and then takes 400 ms, so that faults meet running calls.
    pub has_slow_calls: bool,
    /// Whether a call takes between 2/11 and 20/11 of its time, as its message's offset decides.
    pub has_varied_calls: bool,
    /// The calls in the queues below this number never end.
    pub hanging_queues: u32,
    /// The outputs of the offsets below this one have 150 kB, so that they need several transactions.
    pub large_outputs: u64,
}

/// How a member's code receives its messages.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Listener {
    /// A blocking function.
    #[default]
    Blocking,
    /// A blocking function with a state per shard.
    Stateful,
    /// An async function.
    Async,
    /// A blocking function of batches.
    Batches,
    /// An async function of batches.
    AsyncBatches,
    /// An orderly listener.
    Orderly,
    /// A function that finishes its messages through tickets.
    Tickets,
    /// A service with an async route for each topic.
    Routes,
    /// A blocking function that returns its call's report as an output.
    Outputs,
    /// A blocking function that dead-letters every message: on Kafka by its outcome, and on RocketMQ
    /// by failing its only attempt. It needs a [`Tuning`].
    Letters,
    /// The guide's service for long calls, which replies to each key's waiting messages. It needs a
    /// [`Tuning`].
    Chat,
    /// No Keylane, but a plain loop on rdkafka.
    PlainLoop,
}

/// Kafka's rebalance protocols.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Protocol {
    /// The classic protocol, in which a rebalance revokes all partitions.
    Eager,
    /// The classic protocol with incremental rebalances.
    Cooperative,
    /// The protocol in which the broker assigns.
    Kip848,
}

impl Protocol {
    /// All protocols.
    pub const ALL: [Self; 3] = [Self::Eager, Self::Cooperative, Self::Kip848];

    /// The client property that selects the protocol.
    pub fn property(self) -> (&'static str, &'static str) {
        match self {
            Self::Eager => ("partition.assignment.strategy", "range,roundrobin"),
            Self::Cooperative => ("partition.assignment.strategy", "cooperative-sticky"),
            Self::Kip848 => ("group.protocol", "consumer"),
        }
    }
}

/// One message of a call that has returned, or a dead letter. The messages of a batch have the same
/// times.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Call {
    /// The queue's number.
    pub queue: u32,
    /// The message's offset.
    pub offset: u64,
    /// When the call began, in microseconds since 1970. All members run on one machine.
    pub start_us: u64,
    /// When the call returned.
    pub end_us: u64,
    /// The number in the message's key, or [`NO_KEY`].
    pub key: u64,
    /// What happened to the message.
    pub end: End,
    /// Changes whenever the member starts to read the queue again. Not all listeners report it.
    pub epoch: Option<u64>,
}

/// The result of a [`Call`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum End {
    /// The call has succeeded.
    #[default]
    Done,
    /// The call has failed.
    Failed,
    /// The sink has received the message.
    DeadLetter,
}

impl Call {
    /// Parses a line of a member's output. Returns `None` if it reports no call.
    pub fn parse(line: &str) -> Option<Self> {
        let mut fields = line.split_ascii_whitespace();
        let mut number = || fields.next()?.parse::<u64>().ok();
        let (queue, offset) = (number()?.try_into().ok()?, number()?);
        let (start_us, end_us, key) = (number()?, number()?, number()?);
        let mut call = Self { queue, offset, start_us, end_us, key, ..Self::default() };
        for field in fields {
            match field {
                "failed" => call.end = End::Failed,
                "letter" => call.end = End::DeadLetter,
                _ => call.epoch = Some(field.strip_prefix("epoch=")?.parse().ok()?),
            }
        }
        Some(call)
    }

    /// Returns whether the message is still unfinished after this call.
    pub fn has_failed(&self) -> bool {
        self.end == End::Failed
    }
}

impl fmt::Display for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { queue, offset, start_us, end_us, key, end, epoch } = self;
        let end = match end {
            End::Done => "",
            End::Failed => " failed",
            End::DeadLetter => " letter",
        };
        write!(f, "{queue} {offset} {start_us} {end_us} {key}{end}")?;
        epoch.map_or(Ok(()), |epoch| write!(f, " epoch={epoch}"))
    }
}

/// Returns the microseconds since 1970.
pub fn now_us() -> u64 {
    u64::try_from(UNIX_EPOCH.elapsed().unwrap_or_default().as_micros()).unwrap_or(u64::MAX)
}
