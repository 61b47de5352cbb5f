//! Types for inspecting and controlling a running consumer.

use std::fmt;
use std::time::Duration;

use keylane_source::{Offset, Position, QueueId};

use crate::report::{HoldingState, ShownKey};

/// The command that ends a hold, for use in log and health messages.
pub(crate) const RELEASE: &str = "`keylane release`";
/// The command that lifts the dead-letter budget, for use in health messages.
pub(crate) const LIFT_BUDGET: &str = "`keylane lift-budget`";
/// The description of a pause of the consumer or of one queue.
pub(crate) const PAUSED: &str = "paused on request (in a service, until `keylane resume`)";

/// A key that makes no progress in one queue, from
/// [`Consumer::blocked_keys`](crate::Consumer::blocked_keys).
#[derive(Debug, Clone)]
#[non_exhaustive]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
pub struct BlockedKey {
    /// The result of `route_by`, or else the message's key.
    pub key: ShownKey,
    /// The queue.
    #[cfg_attr(feature = "serde", serde(with = "crate::serialize"))]
    pub queue: QueueId,
    /// The message that blocks the key.
    #[cfg_attr(feature = "serde", serde(with = "crate::serialize"))]
    pub offset: Offset,
    /// The state of the blocking message.
    pub state: HoldingState,
    /// The number of messages behind the blocking message, in memory or spilled.
    pub waiting: u64,
    /// How long the key has been failing, running or waiting.
    #[cfg_attr(feature = "serde", serde(with = "crate::serialize"))]
    pub age: Duration,
    /// The number of failed attempts of the blocking message.
    pub attempts: u32,
    /// The blocking message's last error, followed by the `source()` chain.
    pub error: Option<String>,
    /// The key's tenant, if the consumer has [tenants](crate::ConsumerBuilder::tenants).
    pub tenant: Option<ShownKey>,
    /// The key's own wait, if it has one. A pause, a hold or a circuit breaker of its tenant or of
    /// the consumer can delay the key further.
    pub waits_for: Option<WaitReason>,
    /// The remaining time of that wait, if a timer ends it.
    #[cfg_attr(feature = "serde", serde(with = "crate::serialize"))]
    pub wait_left: Option<Duration>,
    /// The blocking message's timestamp. Unlike `age`, it survives a restart.
    pub timestamp_ms: Option<i64>,
}

/// What a [`BlockedKey`] waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
#[cfg_attr(feature = "serde", derive(serde::Serialize), serde(rename_all = "snake_case"))]
pub enum WaitReason {
    /// The backoff after a failed attempt.
    Backoff,
    /// A delay that the listener has requested, such as that of a `Retry-After` header.
    RequestedDelay,
    /// The key's rate limit.
    KeyRateLimit,
    /// The removal of a [rule](crate::Rule) that pauses the key.
    Rule,
    /// Its turn in [crash isolation](crate::CrashIsolation).
    CrashIsolation,
}

impl BlockedKey {
    /// Returns the error as a [cause](crate::status::Problem::cause), by which keys can be grouped.
    pub fn cause(&self) -> Option<String> {
        self.error.as_deref().map(crate::health::cause_of)
    }
}

impl fmt::Display for BlockedKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { key, queue, offset, state, waiting, age, attempts, error, .. } = self;
        write!(f, "key {key}, {queue} offset {offset}: {state} for {age:.1?}, ")?;
        write!(f, "{attempts} failed attempts, {waiting} waiting")?;
        error.iter().try_for_each(|error| write!(f, ": {error:?}"))
    }
}

/// A tenant with unfinished messages, from [`Consumer::tenants`](crate::Consumer::tenants).
#[derive(Debug, Clone)]
#[non_exhaustive]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
pub struct TenantStatus {
    /// The tenant's name, which [`hide_keys`](crate::ConsumerBuilder::hide_keys) hides.
    pub tenant: ShownKey,
    /// What holds the tenant back, if anything.
    pub state: TenantState,
    /// The number of the tenant's fetched messages that are waiting, in memory or spilled.
    pub waiting: u64,
    /// The number of waiting messages that are in the spill file.
    pub spilled: u64,
    /// The number of the tenant's running calls and open tickets.
    pub running: u64,
    /// The tenant's [weight](crate::Limits::weight).
    pub weight: u32,
    /// How long the tenant's oldest waiting message has waited, since its fetch or its first
    /// failure.
    #[cfg_attr(feature = "serde", serde(with = "crate::serialize"))]
    pub age: Duration,
    /// The tenant's last error, if none of its calls has succeeded since.
    pub error: Option<String>,
    /// The remaining time of the tenant's [hold](crate::Outcome::HoldTenant), if it has one.
    #[cfg_attr(feature = "serde", serde(with = "crate::serialize"))]
    pub held_for: Option<Duration>,
    /// Whether the tenant has reached one of its own limits, as opposed to its share of the
    /// workers.
    #[cfg_attr(feature = "serde", serde(skip))]
    pub(crate) is_at_own_limit: bool,
}

/// Selects keys by their queue and their routing key.
pub(crate) type SelectsKey<'a> = &'a dyn Fn(QueueId, &[u8]) -> bool;

/// The use of a [cap on calls](crate::Consumer::cap_calls) since it was last reported.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CallUsage {
    /// The most calls that ran at once.
    pub peak: usize,
    /// Whether a call had to wait for a limit.
    pub has_waited: bool,
}

impl CallUsage {
    pub(crate) fn record(&mut self, running: usize, is_waiting: bool) {
        self.peak = self.peak.max(running);
        self.has_waited |= is_waiting;
    }
}

/// A tenant's recent activity, from
/// [`Consumer::take_tenant_usage`](crate::Consumer::take_tenant_usage).
#[derive(Clone)]
#[non_exhaustive]
pub struct TenantUsage {
    /// The tenant's name, even with [`hide_keys`](crate::ConsumerBuilder::hide_keys).
    pub name: bytes::Bytes,
    /// The number of the tenant's messages that were admitted to calls. Exact only while the tenant
    /// has a rate limit or a cap.
    pub admitted: u64,
    /// Whether the tenant's messages are waiting for a limit or a worker.
    pub is_waiting: bool,
    /// The remaining time of the tenant's [hold](crate::Outcome::HoldTenant), if it has one.
    pub held_for: Option<Duration>,
}

/// Leaves out the name, which may have to stay hidden.
impl fmt::Debug for TenantUsage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TenantUsage").field("admitted", &self.admitted).finish_non_exhaustive()
    }
}

/// What holds a tenant back.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
#[cfg_attr(feature = "serde", derive(serde::Serialize), serde(rename_all = "snake_case"))]
pub enum TenantState {
    /// The tenant is not held back, and takes turns with the others.
    Active,
    /// The tenant has reached its concurrency limit, its rate limit, or its share of the workers.
    Limited,
    /// The listener has requested a [hold](crate::Outcome::HoldTenant) for the tenant.
    Held,
    /// A rule has paused the tenant.
    Paused,
    /// The tenant's circuit breaker is open, or its calls keep failing while those of other tenants
    /// succeed.
    Failing,
}

impl TenantStatus {
    pub(crate) fn new(tenant: ShownKey) -> Self {
        Self {
            tenant,
            state: TenantState::Active,
            waiting: 0,
            spilled: 0,
            running: 0,
            weight: 1,
            age: Duration::ZERO,
            error: None,
            held_for: None,
            is_at_own_limit: false,
        }
    }
}

impl fmt::Display for TenantStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { tenant, state, waiting, running, age, error, held_for, .. } = self;
        let state = match state {
            TenantState::Active => "active",
            TenantState::Limited => "limited",
            TenantState::Held => "held",
            TenantState::Paused => "paused",
            TenantState::Failing => "failing",
        };
        write!(f, "{} {tenant} is {state}: {running} running, ", tenant.tenant_noun())?;
        write!(f, "{waiting} waiting for up to {age:.1?}")?;
        if let Some(left) = held_for {
            write!(f, "; the hold ends in {left:.0?}, or with {RELEASE}")?;
        }
        error.iter().try_for_each(|error| write!(f, "; last error: {error:?}"))
    }
}

/// What [`Consumer::unblock`](crate::Consumer::unblock) does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
#[cfg_attr(feature = "serde", derive(serde::Deserialize), serde(rename_all = "snake_case"))]
pub enum Action {
    /// Ends the message's backoff, or the delay that the listener has requested for it. Pauses,
    /// holds, limits and circuit breakers still apply.
    Retry,
    /// Skips the message.
    Skip,
    /// Sends the message to the dead-letter sink.
    DeadLetter,
    /// Skips the message and all messages that currently wait behind it.
    SkipAll,
    /// Dead-letters the message and all messages that currently wait behind it, in order.
    DeadLetterAll,
}

/// Why an action was rejected. Nothing has changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum ControlError {
    /// This consumer is not reading the queue.
    NotAssigned,
    /// The message does not block a key, or no longer does.
    NotBlocked,
    /// A call, a ticket or a dead letter of the message is in progress.
    Running,
    /// The consumer has no dead-letter sink.
    NoSink,
    /// The position is beyond the queue's end.
    #[non_exhaustive]
    PastEnd {
        /// The end, as last reported by the source.
        end: Position,
    },
    /// The consumer is stopping or has stopped.
    Stopping,
}

impl fmt::Display for ControlError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NotAssigned => "this consumer is not reading the queue",
            Self::NotBlocked => "the message is not blocking a key",
            Self::Running => "the message is being processed",
            Self::NoSink => "the consumer has no dead-letter sink",
            Self::PastEnd { end } => return write!(f, "the queue ends at offset {end}"),
            Self::Stopping => "the consumer is stopping",
        })
    }
}

impl std::error::Error for ControlError {}
