//! Rules for the messages of one key or tenant.

use bytes::Bytes;
use keylane_source::{Position, QueueId};

use super::{Config, Limits};
use crate::error::Error;

/// What a consumer does with the messages of one key or tenant, whether or not they are fetched
/// yet. See [`Consumer::set_rules`](crate::Consumer::set_rules).
///
/// If several rules cover a message, dead-lettering wins over skipping, and both over a pause.
///
/// ```
/// use keylane::{Effect, Limits, Rule, Subject, Until};
///
/// let rules = [
///     Rule::new(Subject::key("order-7"), Effect::Skip(Until::TimestampMs(1_790_000_000_000))),
///     Rule::new(Subject::tenant("acme"), Effect::Limit(Limits::default().concurrency(2))),
/// ];
/// ```
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct Rule {
    /// Whose messages it covers.
    pub subject: Subject,
    /// What happens to them.
    pub effect: Effect,
}

/// Whose messages a [`Rule`] covers.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Subject {
    /// A routing key: the result of `route_by`, or else the message's key.
    Key(Bytes),
    /// A [tenant](crate::ConsumerBuilder::tenants).
    Tenant(Bytes),
}

/// What a [`Rule`] does.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub enum Effect {
    /// The messages wait, and hold back the committed offset, until the rule is removed.
    Pause,
    /// Overrides a tenant's limits. For a key it may set only the rate, which replaces
    /// [`key_rate_limit`](crate::ConsumerBuilder::key_rate_limit).
    Limit(Limits),
    /// The messages count as finished without a call.
    Skip(Until),
    /// The messages go to the dead-letter sink without a call, in key order.
    DeadLetter(Until),
}

/// The end of a rule that skips or dead-letters. Later messages are delivered as usual.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Until {
    /// Covers messages with an earlier timestamp, in Unix milliseconds, and none without one.
    TimestampMs(i64),
    /// Covers the offsets below these positions, and no other queue.
    Offsets(Vec<(QueueId, Position)>),
}

impl Subject {
    /// Names a routing key.
    pub fn key(key: impl Into<Bytes>) -> Self {
        Self::Key(key.into())
    }

    /// Names a tenant.
    pub fn tenant(name: impl Into<Bytes>) -> Self {
        Self::Tenant(name.into())
    }
}

impl Rule {
    /// Creates a rule.
    pub fn new(subject: Subject, effect: Effect) -> Self {
        Self { subject, effect }
    }

    /// Rejects rules that this consumer cannot apply. The error names a rule by its place, because
    /// keys may be hidden.
    pub(crate) fn check_all(rules: &[Self], config: &Config, has_sink: bool) -> Result<(), Error> {
        for (number, Self { subject, effect }) in (1..).zip(rules) {
            let is_key = matches!(subject, Subject::Key(_));
            let (what, allowed) = match effect {
                _ if config.routing().is_none() => ("needs routing keys", "mode KeySharded"),
                _ if !is_key && config.tenants.is_none() => {
                    ("names a tenant", "only together with the option tenants")
                }
                Effect::DeadLetter(_) if !has_sink => {
                    ("dead-letters", "only together with the option dead_letters")
                }
                Effect::Limit(it)
                    if is_key && *it != (Limits { rate: it.rate, ..Limits::default() }) =>
                {
                    ("limits more than the rate of a key", "other limits only for a tenant")
                }
                Effect::Limit(limits) => {
                    limits.check()?;
                    continue;
                }
                Effect::Pause | Effect::Skip(_) | Effect::DeadLetter(_) => continue,
            };
            return Err(Error::config("rules", format!("rule {number} {what}"), allowed));
        }
        Ok(())
    }
}
