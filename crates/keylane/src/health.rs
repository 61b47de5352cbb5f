//! A consumer's health: liveness, readiness and current problems.

use std::fmt::{self, Write};
use std::time::Duration;

use keylane_source::QueueId;

use crate::error::Error;

/// A snapshot of a consumer's health: [`live`](Self::live) and [`ready`](Self::ready) for probes,
/// [`problems`](Self::problems) for operators and alerts.
///
/// ```
/// # use keylane::{Consumer, Outcome, listen};
/// # use keylane_testkit::script::Script;
/// # use std::time::Duration;
/// # let listener = listen::each(|_message, _context| Ok(Outcome::Done));
/// # let consumer = Consumer::builder(Script::new().source()).shards(2).start(listener)?;
/// let health = consumer.health();
/// let liveness = if health.live { 200 } else { 503 };
/// let readiness = if health.ready { 200 } else { 503 };
/// health.problems.iter().for_each(|problem| eprintln!("{problem}"));
/// # assert_eq!(liveness, 200);
/// # consumer.stop(Duration::from_secs(10))?;
/// # Ok::<(), keylane::Error>(())
/// ```
#[derive(Debug, Clone)]
#[non_exhaustive]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
pub struct Health {
    /// Whether the consumer is alive. `false` once it has stopped, or if its source thread hangs;
    /// the consumer then needs a restart. Broker outages and poison messages do not affect
    /// liveness.
    pub live: bool,
    /// Whether the broker responds and this member has joined its group, with or without queues.
    /// `false` during startup, joins, broker outages and shutdown.
    pub ready: bool,
    /// The state of the source as a whole.
    pub source: SourceState,
    /// How long the source has been in that state.
    #[cfg_attr(feature = "serde", serde(with = "crate::serialize"))]
    pub source_for: Duration,
    /// Current [errors and notices](ProblemKind::is_error).
    pub problems: Vec<Problem>,
}

/// The state of a consumer's source as a whole.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
#[cfg_attr(feature = "serde", derive(serde::Serialize), serde(rename_all = "snake_case"))]
pub enum SourceState {
    /// The broker responds, and this member has queues.
    Working,
    /// The broker responds, and other members have all queues: there is nothing to do.
    Idle,
    /// The member awaits its assignment.
    Joining,
    /// The broker is unavailable or rejects this client.
    Trouble,
    /// The consumer has stopped.
    Closed,
}

/// Something that is wrong with a consumer.
#[derive(Debug, Clone)]
#[non_exhaustive]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
pub struct Problem {
    /// The category.
    pub kind: ProblemKind,
    /// The affected queue, if there is one.
    #[cfg_attr(feature = "serde", serde(with = "crate::serialize"))]
    pub queue: Option<QueueId>,
    /// A description, with key, offset and error if known.
    pub what: String,
    /// How long the problem has lasted, if known.
    #[cfg_attr(feature = "serde", serde(with = "crate::serialize"))]
    pub lasting: Option<Duration>,
    /// The underlying listener error, if any, with id-like words masked. Problems with the same
    /// cause belong to one incident, even on different members.
    pub cause: Option<String>,
}

/// The category of a [`Problem`], for counting and for routing alerts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
#[cfg_attr(feature = "serde", derive(serde::Serialize), serde(rename_all = "snake_case"))]
pub enum ProblemKind {
    /// The source as a whole has a problem.
    Source,
    /// A queue is not read: it ended with an error, or waits for its lock, its committed offset or
    /// the commit of its crash record.
    Queue,
    /// Head-of-line blocking: one message stalls a queue.
    Standstill,
    /// A queue's commits fail.
    Commits,
    /// A listener call or a ticket does not end.
    Stall,
    /// A shard has no listener: its factory fails or panics.
    Listener,
    /// The dead-letter sink has rejected a dead letter permanently, and its message waits.
    DeadLetter,
    /// Messages have failed, and wait for another attempt or for the dead-letter sink. If that
    /// lasts, [`KeyFailing`](Self::KeyFailing) is listed too.
    Retry,
    /// The consumer has stopped with an error, caused by a listener or the source.
    Stopped,
    /// The circuit breaker is open, or has exceeded its `open_time_max`.
    CircuitBreaker,
    /// The spill file is full or failing.
    Spill,
    /// The application has kept the consumer or a queue paused for ten seconds, or for
    /// `stall_after` if that is shorter.
    Paused,
    /// The listener has postponed a message, or rolled it back, for longer than `stall_after`. Also
    /// reported if the listener has paused all calls for ten seconds or more.
    Postponed,
    /// Exhausted, rejected or malformed messages block their keys, because the dead-letter budget
    /// is used up. If the messages are invalid,
    /// [`lift_dead_letter_budget`](crate::Consumer::lift_dead_letter_budget) releases them.
    DeadLetterBudget,
    /// After repeated crashes, a queue's calls are recorded or run one at a time, or the queue
    /// holds the message that caused the crashes.
    CrashIsolation,
    /// A tenant is failing, or its messages have waited for their turn for ten seconds.
    Tenant,
    /// Rules pause, skip or dead-letter messages, or limit a key.
    Rule,
    /// The broker's retention is about to delete a blocked message, or has deleted it.
    Retention,
    /// The adaptive concurrency limit has kept messages waiting for ten seconds.
    AdaptiveLimit,
    /// More than 1 % of the messages are given up as rejected, malformed or unroutable.
    Rejections,
    /// A revoked queue has waited for its levelling, calls or hooks for ten seconds, or for
    /// `stall_after` if that is shorter. The queue's next owner cannot start meanwhile. This is
    /// normal with slow calls.
    Handover,
    /// A message has been failing for ten seconds, or for `stall_after` if that is shorter. Also
    /// reported if the dead-letter sink fails to store a message.
    KeyFailing,
    /// A tenant's calls keep failing. The problem [`Tenant`](Self::Tenant) names the tenant and its
    /// error.
    TenantFailing,
    /// Most messages of a topic have no key and run one at a time, and
    /// [`no_key`](crate::ConsumerBuilder::no_key) is not set.
    KeyMissing,
    /// Every message of a topic has a new key, so no order is kept. Only a service checks this.
    KeysNeverRepeat,
    /// The group commits past messages that the listener never gets: the source's filter has matched
    /// none of a thousand messages, or the source has skipped an unreadable message.
    SkippedMessages,
    /// The broker has no message at some offsets, because of compaction or damage.
    MissingMessages,
    /// A topic's queues have changed in the last ten minutes, so a key's new messages can overtake
    /// its unfinished ones.
    KeysMoved,
    /// A setting of the source limits the throughput, or the source thread uses a whole core.
    Throughput,
}

impl ProblemKind {
    /// Returns whether this kind needs an operator's attention. The other kinds are notices, which
    /// also occur in a valid setup: `AdaptiveLimit`, `Handover`, `KeysMoved`, `MissingMessages`,
    /// `Retry`, `Rule`, `Tenant` and `Throughput`.
    pub fn is_error(self) -> bool {
        !matches!(
            self,
            Self::AdaptiveLimit
                | Self::Handover
                | Self::KeysMoved
                | Self::MissingMessages
                | Self::Retry
                | Self::Rule
                | Self::Tenant
                | Self::Throughput
        )
    }
}

impl Health {
    /// Returns whether the consumer is live and ready, and no problem [is an
    /// error](ProblemKind::is_error).
    pub fn is_well(&self) -> bool {
        self.live && self.ready && !self.problems.iter().any(|it| it.kind.is_error())
    }

    /// Returns the health of a stopped consumer. If it stopped with an `error`, that is the only
    /// problem.
    pub(crate) fn stopped(error: Option<&Error>) -> Self {
        let (source, source_for) = (SourceState::Closed, Duration::ZERO);
        let problem = |error: &Error| Problem::new(ProblemKind::Stopped, None, error.to_string());
        let problems = error.map(problem).into_iter().collect();
        Self { live: false, ready: false, source, source_for, problems }
    }

    /// Returns the health of a consumer whose source thread is blocked, so that no other state can
    /// be inspected.
    pub(crate) fn hanging(lasting: Duration, live: bool) -> Self {
        let what = "the source thread is blocked by the source, a routing function or an observer, \
                    or gets no CPU time";
        let problem = Problem::new(ProblemKind::Source, None, what.to_owned()).lasting(lasting);
        let (source, problems) = (SourceState::Trouble, vec![problem]);
        Self { live, ready: false, source, source_for: lasting, problems }
    }
}

impl Problem {
    pub(crate) fn new(kind: ProblemKind, queue: Option<QueueId>, what: String) -> Self {
        Self { kind, queue, what, lasting: None, cause: None }
    }

    pub(crate) fn lasting(self, lasting: Duration) -> Self {
        Self { lasting: Some(lasting), ..self }
    }
}

/// Reduces an error to its cause by masking words with digits, which usually differ between
/// messages. HTTP error statuses are kept.
pub(crate) fn cause_of(error: &str) -> String {
    const WORDS_MAX: usize = 30;
    let is_id = |word: &str| {
        let bare = word.trim_matches(|c: char| c.is_ascii_punctuation());
        word.contains(|c: char| c.is_ascii_digit()) && !matches!(bare.parse::<u16>(), Ok(400..600))
    };
    let words = error.split_whitespace().take(WORDS_MAX);
    words.map(|word| if is_id(word) { "…" } else { word }).collect::<Vec<_>>().join(" ")
}

impl fmt::Display for Health {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self { live: false, source: SourceState::Closed, .. } => "stopped",
            Self { live: false, .. } => "hangs",
            Self { ready: false, source: SourceState::Joining, .. } => "joining its group",
            Self { ready: false, .. } => "not ready",
            Self { source: SourceState::Idle, .. } => "idle: other members have all queues",
            _ if self.is_well() => "healthy",
            _ => "degraded",
        })?;
        for (index, problem) in self.problems.iter().enumerate() {
            write!(f, "{} {problem}", if index == 0 { ":" } else { ";" })?;
        }
        Ok(())
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        crate::text::OneLine(&mut *f).write_str(&self.what)?;
        self.lasting.map_or(Ok(()), |lasting| write!(f, ", for {lasting:.1?}"))
    }
}
