//! A consumer's reports: the messages that block commits, and the result of a stop.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use keylane_source::{Offset, QueueId, Watermark};

use crate::telemetry::{HOT, HotKey, outstanding};

/// A printable key: escaped if it is not text, and hidden with
/// [`hide_keys`](crate::ConsumerBuilder::hide_keys).
#[derive(Clone, PartialEq, Eq)]
pub struct ShownKey(Shown);

#[derive(Clone, PartialEq, Eq)]
enum Shown {
    None,
    Hidden,
    Key(Bytes),
    /// The name of an independent topic, which is never hidden.
    Route(Bytes),
}

impl ShownKey {
    pub(crate) fn new(key: Option<&[u8]>, hide: bool) -> Self {
        Self(match key {
            None => Shown::None,
            Some(_) if hide => Shown::Hidden,
            // Copy the key, so that a retained event does not keep the fetch buffer alive.
            Some(key) => Shown::Key(Bytes::copy_from_slice(key)),
        })
    }

    pub(crate) fn route(topic: &[u8]) -> Self {
        Self(Shown::Route(Bytes::copy_from_slice(topic)))
    }

    /// Returns the word for a tenant with this name.
    pub(crate) fn tenant_noun(&self) -> &'static str {
        if matches!(self.0, Shown::Route(_)) { "route" } else { "tenant" }
    }

    /// Returns the key's bytes, or `None` if there is no key or keys are hidden.
    pub fn bytes(&self) -> Option<&[u8]> {
        match &self.0 {
            Shown::Key(key) | Shown::Route(key) => Some(key),
            Shown::None | Shown::Hidden => None,
        }
    }
}

impl fmt::Display for ShownKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Shown::None => f.write_str("(no key)"),
            Shown::Key(key) if !crate::text::omits_keys() => crate::text::write_key(f, key),
            Shown::Route(topic) => crate::text::write_key(f, topic),
            Shown::Key(_) | Shown::Hidden => f.write_str("(hidden)"),
        }
    }
}

/// Serializes a short UTF-8 key as a string, a missing key as null, and any other as its `Display`
/// text.
#[cfg(feature = "serde")]
impl serde::Serialize for ShownKey {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let short = self.bytes().filter(|key| key.len() <= crate::text::KEY_MAX);
        match short.map(str::from_utf8) {
            Some(Ok(text)) => serializer.serialize_some(text),
            _ if self.0 == Shown::None => serializer.serialize_none(),
            _ => serializer.serialize_some(&self.to_string()),
        }
    }
}

impl fmt::Debug for ShownKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The message that blocks a queue's commit.
#[derive(Debug, Clone)]
#[non_exhaustive]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
pub struct Holding {
    /// The queue.
    #[cfg_attr(feature = "serde", serde(with = "crate::serialize"))]
    pub queue: QueueId,
    /// The first unfinished message.
    #[cfg_attr(feature = "serde", serde(with = "crate::serialize"))]
    pub offset: Offset,
    /// The message's shard; `None` in concurrent mode until a shard has taken the message.
    pub shard: Option<usize>,
    /// The message's state.
    pub state: HoldingState,
    /// How long ago the message was fetched.
    #[cfg_attr(feature = "serde", serde(with = "crate::serialize"))]
    pub age: Duration,
    /// The message's key, known once it is delivered or waits in a lane.
    pub key: Option<ShownKey>,
    /// The result of `route_by`, or else the message's key.
    pub routing_key: Option<ShownKey>,
    /// The listener time that the key took in the last minute; `None` if the key is unknown.
    #[cfg_attr(feature = "serde", serde(with = "crate::serialize"))]
    pub key_busy: Option<Duration>,
    /// The number of attempts; `None` if the key is unknown.
    pub attempts: Option<u32>,
    /// The message's last error, if any.
    pub last_error: Option<String>,
    /// The number of messages fetched after this one, finished or not. A restart would redeliver at
    /// most that many.
    pub span: u64,
}

/// The state of the message at the watermark.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
#[cfg_attr(feature = "serde", derive(serde::Serialize), serde(rename_all = "snake_case"))]
pub enum HoldingState {
    /// The message waits for its shard: in the channel, for room in the channel, or behind another
    /// call.
    Waiting,
    /// The message's listener call is running, or its ticket is open.
    Running,
    /// The message failed and waits for its next attempt.
    BackingOff,
    /// The message waits for the dead-letter sink.
    DeadLettering,
    /// The message waits for an earlier message of its key.
    BehindItsKey,
    /// The message succeeded, and waits for the listener to commit.
    Uncommitted,
    /// The message waits for a limit or a pause of its key or tenant, or the listener has postponed
    /// it.
    Throttled,
}

impl fmt::Display for HoldingState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Waiting => "waiting for its shard",
            Self::Throttled => "throttled",
            Self::Running => "running",
            Self::BackingOff => "backing off",
            Self::DeadLettering => "waiting for the dead-letter sink",
            Self::BehindItsKey => "waiting for an earlier message of its key",
            Self::Uncommitted => "waiting for the listener's commit",
        })
    }
}

impl fmt::Display for Holding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { queue, offset, state, age, .. } = self;
        write!(f, "{queue} is blocked at {offset}")?;
        if let Some(shard) = self.shard {
            write!(f, " on shard {shard}")?;
        }
        write!(f, ", {state}, {age:.1?} old")?;
        if let Some(key) = &self.routing_key {
            write!(f, ", key {key}")?;
        }
        if let Some(busy) = self.key_busy.filter(|busy| *busy >= HOT) {
            write!(f, " (busy for {busy:.0?} of the last minute)")?;
        }
        if let Some(attempts) = self.attempts {
            write!(f, ", attempts {attempts}")?;
        }
        if let Some(error) = &self.last_error {
            write!(f, ", last error: {error}")?;
        }
        write!(f, ", span {}", self.span)
    }
}

/// How a consumer ended. Its text omits keys, because programs print it; its fields have them.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct StopReport {
    /// A report for each assigned queue, sorted by name. Includes queues that had failed or were
    /// waiting to be read.
    pub queues: Vec<QueueReport>,
    /// The messages whose listener calls were still running at the deadline.
    pub abandoned: Vec<Abandoned>,
    /// The number of listener instances whose `on_stop` had not returned at the deadline.
    pub abandoned_hooks: u64,
    /// Messages that succeeded, or were skipped, dead-lettered or superseded, since the start.
    pub finished: u64,
    /// Fetched messages that were never delivered to a listener, or not finished by it, summed over
    /// all queues. They are redelivered after a restart.
    pub unfinished: u64,
    /// Finished messages that a restart redelivers, summed over all queues.
    pub redelivered: u64,
    /// Whether [`redelivered`](Self::redelivered) is only an upper bound.
    pub redelivered_is_bound: bool,
    /// The unfinished messages that an orderly listener has handled with auto-commit off, and has
    /// not committed.
    pub uncommitted: u64,
    /// Up to ten keys that took the most listener time in the last minute, the hottest first.
    pub hot_keys: Vec<HotKey>,
    /// The error of [`Source::close`](keylane_source::Source::close), if any.
    pub close_error: Option<String>,
    /// How long the stop took.
    pub took: Duration,
}

/// How one queue ended.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct QueueReport {
    /// The queue.
    pub queue: QueueId,
    /// The position below which all messages are finished; `None` if the queue never started.
    pub watermark: Option<Watermark>,
    /// The last commit that the broker has acknowledged, if any.
    pub committed: Option<Watermark>,
    /// Messages that were fetched and never handed to a listener, or not finished by it.
    pub unfinished: u64,
    /// Messages at or above the watermark that this consumer has finished. The last commit lists
    /// them, if the source has room for that; otherwise, a restart redelivers them. Messages that
    /// an earlier owner finished are not counted.
    pub finished_above: u64,
    /// Finished messages that a restart redelivers, because the stored commit does not cover them.
    /// This includes messages that this consumer finished, and messages that were listed as
    /// finished in the commit from which this consumer started.
    pub redelivered: u64,
    /// Whether [`redelivered`](Self::redelivered) is only an upper bound.
    pub redelivered_is_bound: bool,
    /// Why the watermark is not committed: the last commit failed or timed out, or the queue had
    /// already failed.
    pub commit_error: Option<String>,
    /// Why the queue was not being consumed: it had failed, or awaited its lock or committed
    /// offset. The other fields date from when it was last consumed. Messages that were uncommitted
    /// when a lock was lost are redelivered.
    pub not_read: Option<String>,
}

/// A message whose listener call had not returned at the stop's deadline.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Abandoned {
    /// The queue.
    pub queue: QueueId,
    /// The message's offset.
    pub offset: Offset,
    /// The shard, whose thread was abandoned.
    pub shard: usize,
    /// The message's key.
    pub key: ShownKey,
    /// How long the call had been running.
    pub running_for: Duration,
}

impl StopReport {
    /// Returns whether the broker has acknowledged the watermark of every queue that had to be
    /// committed.
    pub fn all_committed(&self) -> bool {
        self.queues.iter().all(|queue| queue.commit_error.is_none())
    }
}

/// The maximum number of abandoned messages listed in a report's text.
const NAMED: usize = 10;

impl fmt::Display for StopReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        crate::text::without_keys(|| self.describe(f))
    }
}

impl StopReport {
    /// Writes the report's text, with keys unless the caller omits them.
    pub(crate) fn describe(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { took, finished, unfinished, .. } = self;
        write!(f, "stopped in {took:.1?}, {finished} finished, {unfinished} unfinished")?;
        let at_most = if self.redelivered_is_bound { "at most " } else { "" };
        write!(f, ", {at_most}{} finished will be redelivered", self.redelivered)?;
        if self.uncommitted > 0 {
            let uncommitted = self.uncommitted;
            write!(f, "; {uncommitted} were handled with auto-commit off and never committed")?;
        }
        for abandoned in self.abandoned.iter().take(NAMED) {
            let Abandoned { queue, offset, shard, key, running_for } = abandoned;
            write!(
                f,
                "; the call for {queue} offset {offset}, key {key}, on shard {shard} has been \
                 running for {running_for:.1?} and was abandoned"
            )?;
        }
        if self.abandoned.len() > NAMED {
            write!(f, "; {} more were abandoned", self.abandoned.len() - NAMED)?;
        }
        if self.abandoned_hooks > 0 {
            write!(f, "; on_stop has not returned on {} of the shards", self.abandoned_hooks)?;
        }
        for hot in outstanding(&self.hot_keys) {
            write!(f, "; {hot}")?;
        }
        for QueueReport { queue, committed, unfinished, commit_error, not_read, .. } in &self.queues
        {
            if let Some(why) = not_read {
                write!(f, "; {queue} was not read: {why}, {unfinished} unfinished, ")?;
                match committed {
                    None => f.write_str("nothing committed")?,
                    Some(committed) => write!(f, "committed at {committed}")?,
                }
            }
            if let Some(error) = commit_error {
                write!(f, "; commit {queue}: {error}")?;
            }
        }
        match &self.close_error {
            None => Ok(()),
            Some(error) => write!(f, "; close the source: {error}"),
        }
    }
}
