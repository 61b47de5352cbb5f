//! Rules for the messages of one key or tenant.

use bytes::Bytes;
use keylane_source::{Message, Position, QueueId};

use super::{Config, Limits};
use crate::error::Error;

/// What a consumer does with the messages of one key or tenant, whether or not they are fetched
/// yet. See [`Consumer::set_rules`](crate::Consumer::set_rules).
///
/// If several rules cover a message, dead-lettering wins over skipping, and both win over a pause.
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
    /// The key or tenant whose messages the rule covers.
    pub subject: Subject,
    /// What happens to the covered messages.
    pub effect: Effect,
    /// The topic to which the rule is restricted, or `None` for all topics.
    pub topic: Option<String>,
    /// When the rule's offsets were taken, in Unix milliseconds; see
    /// [`as_of_ms`](Self::as_of_ms()).
    pub as_of_ms: Option<i64>,
}

/// The key or tenant whose messages a [`Rule`] covers.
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
    /// Overrides a tenant's limits. A rule for a key may set only the rate, which replaces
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
    /// Covers messages with an earlier timestamp, in Unix milliseconds. Messages without a
    /// timestamp are not covered.
    TimestampMs(i64),
    /// Covers the offsets below these positions. Queues that are not listed are not covered.
    Offsets(Vec<(QueueId, Position)>),
}

impl Subject {
    /// Creates the subject for a routing key.
    pub fn key(key: impl Into<Bytes>) -> Self {
        Self::Key(key.into())
    }

    /// Creates the subject for a tenant.
    pub fn tenant(name: impl Into<Bytes>) -> Self {
        Self::Tenant(name.into())
    }
}

impl Rule {
    /// Creates a rule.
    pub fn new(subject: Subject, effect: Effect) -> Self {
        Self { subject, effect, topic: None, as_of_ms: None }
    }

    /// Restricts the rule to one topic, for keys that several topics have in common. This is not
    /// allowed for a rule that sets limits or pauses a tenant.
    #[must_use]
    pub fn in_topic(self, topic: impl Into<String>) -> Self {
        Self { topic: Some(topic.into()), ..self }
    }

    /// Sets when the offsets of [`Until::Offsets`] were taken, in Unix milliseconds. The rule then
    /// covers no message with a later timestamp. This protects the messages of a recreated topic,
    /// whose offsets start again.
    #[must_use]
    pub fn as_of_ms(self, time_ms: i64) -> Self {
        Self { as_of_ms: Some(time_ms), ..self }
    }

    /// Returns whether the rule applies to a message with this routing key and tenant.
    pub(crate) fn covers(
        &self,
        message: &Message,
        key: Option<&[u8]>,
        tenant: Option<&Bytes>,
    ) -> bool {
        let is_subject = match &self.subject {
            Subject::Key(name) => key == Some(&name[..]),
            Subject::Tenant(name) => tenant == Some(name),
        };
        let queue = message.queue();
        if !is_subject || self.topic.as_ref().is_some_and(|topic| !is_of_topic(message, topic)) {
            return false;
        }
        match &self.effect {
            Effect::Pause | Effect::Limit(_) => true,
            Effect::Skip(until) | Effect::DeadLetter(until) => match until {
                Until::TimestampMs(end) => message.timestamp_ms().is_some_and(|at| at < *end),
                Until::Offsets(ends) => {
                    ends.iter().any(|(of, end)| *of == queue && message.offset().get() < end.get())
                        && self.as_of_ms.is_none_or(|time| message.timestamp_ms() <= Some(time))
                }
            },
        }
    }

    /// Rejects rules that this consumer cannot apply. The error identifies a rule by its position
    /// in the list, because keys may be hidden.
    pub(crate) fn check_all(rules: &[Self], config: &Config, has_sink: bool) -> Result<(), Error> {
        for (number, Self { subject, effect, topic, .. }) in (1..).zip(rules) {
            let is_key = matches!(subject, Subject::Key(_));
            let (what, allowed) = match effect {
                _ if config.routing().is_none() => ("needs routing keys", "mode KeySharded"),
                _ if !is_key && config.tenants.is_none() => {
                    ("names a tenant", "only together with the option tenants")
                }
                Effect::DeadLetter(_) if !has_sink => {
                    ("dead-letters", "only together with the option dead_letters")
                }
                Effect::Limit(_) if topic.is_some() => {
                    ("limits one topic", "a limit only for all topics")
                }
                Effect::Pause if !is_key && topic.is_some() => {
                    ("pauses a tenant in one topic", "a tenant's pause only for all topics")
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

/// Returns whether the message belongs to `topic`, directly or through RocketMQ's retry topic.
pub(crate) fn is_of_topic(message: &Message, topic: &str) -> bool {
    topic == message.queue().topic() || topic == message.topic()
}
