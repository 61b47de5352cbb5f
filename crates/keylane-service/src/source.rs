//! Opens the source and the dead-letter sink that the settings describe.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use keylane::source::{Source, TopicClient};
use keylane::{Ack, BoxError, DeadLetter, DeadLetterSink, Position, QueueId};

use crate::finding::Finding;
use crate::memory::Budgets;
use crate::{Error, Settings};
pub(crate) use amended::{Amend, amended};
pub(crate) use letters::LetterTopics;
pub(crate) use observed::Observed;

mod amended;
#[cfg(feature = "kafka")]
mod kafka;
mod letters;
mod log;
mod observed;
#[cfg(feature = "rocketmq")]
mod rocketmq;
#[cfg(test)]
mod tests;

pub(crate) const SYSTEMS: [&str; 3] = ["log", "kafka", "rocketmq"];

pub(crate) struct Sink(pub(crate) Box<dyn DeadLetterSink>);

impl DeadLetterSink for Sink {
    fn send(&mut self, letter: DeadLetter, ack: Ack) {
        self.0.send(letter, ack);
    }

    fn topic(&self) -> Option<&str> {
        self.0.topic()
    }

    fn close(&mut self) {
        self.0.close();
    }
}

pub(crate) type ClientFactory = Box<dyn Fn() -> Box<dyn TopicClient> + Sync>;
type Opened = (Box<dyn Source>, Option<Sink>);

/// A broker or an embedded log, as the settings describe it. Creating one performs no I/O; its
/// methods perform blocking I/O.
pub(crate) trait Broker: Send + Sync {
    fn name(&self) -> SourceName;

    /// Opens the group's source, and the sink of the dead-letter topics.
    fn open(&self, settings: &Settings) -> Result<Opened, Error>;

    /// Replaces the subscription's patterns with the topics that currently match them. The findings
    /// list the matches, or explain why they could not be determined.
    fn expand(
        &self,
        subscription: &Subscription,
        _deadline: Instant,
    ) -> (Vec<String>, Vec<Finding>) {
        (subscription.topics.clone(), Vec::new())
    }

    /// Verifies the login, these topics and the group's permissions, without joining the group or
    /// committing.
    fn probe(&self, topics: &[String], deadline: Instant) -> Vec<Finding>;

    /// Creates a client that reads topics outside the group.
    fn client(&self) -> Result<Box<dyn TopicClient>, BoxError>;

    /// Returns a factory of clients that share their connections, or `None` if the system does not
    /// support that.
    fn client_factory(&self) -> Result<Option<ClientFactory>, BoxError> {
        Ok(None)
    }

    /// Returns the builder of the group's source, or `None` if the broker is not Kafka.
    #[cfg(feature = "kafka")]
    fn kafka_member(&self) -> Option<keylane::kafka::KafkaSourceBuilder> {
        None
    }

    /// Returns the source's default order, if that can put messages in their queue's lane.
    fn default_order(&self) -> Option<Arc<dyn keylane::source::DefaultOrder>> {
        None
    }

    /// Returns whether the group has a broker-side filter, which a [client](Self::client) does not
    /// apply.
    fn has_filter(&self) -> bool {
        false
    }

    /// Returns the position of the queue's first message at or after `timestamp_ms`, or of its
    /// earliest message for `None`. Returns the queue's end if there is no such message. The source
    /// must be open.
    fn locate(&self, queue: QueueId, timestamp_ms: Option<i64>) -> Result<Position, BoxError>;
}

/// The kind and address of the system that a service reads.
#[derive(Debug, Clone, serde::Serialize)]
pub(crate) struct SourceName {
    /// The name of the system's settings table: `log`, `kafka` or `rocketmq`.
    pub(crate) kind: &'static str,
    pub(crate) address: String,
}

impl fmt::Display for SourceName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.kind, self.address)
    }
}

/// The group of a service, and the topics that it reads and writes.
#[derive(Debug, Clone, Default)]
pub(crate) struct Subscription {
    pub(crate) topics: Vec<String>,
    pub(crate) group: Option<String>,
    pub(crate) letters: LetterTopics,
    pub(crate) state_topic: Option<String>,
    pub(crate) budgets: Budgets,
    /// The forwarder's reply topic, which patterns must not match.
    reply_topic: Option<String>,
    pub(crate) handover: Handover,
}

/// How a RocketMQ member stores commit metadata, if it has a state topic.
#[derive(Debug, Clone, Default)]
#[cfg_attr(not(feature = "rocketmq"), allow(dead_code, reason = "only RocketMQ reads it"))]
pub(crate) struct Handover {
    /// The name of the setting that disables storing commit metadata in the state topic, or `None`
    /// if that is enabled.
    pub(crate) off: Option<&'static str>,
    pub(crate) max_age: Option<Duration>,
}

impl Subscription {
    pub(crate) fn read(settings: &mut Settings) -> Result<Self, Error> {
        let topics: Vec<String> = settings.take("topic")?.unwrap_or_default();
        let letters = LetterTopics::read(settings)?;
        letters.check_unread(&topics, settings)?;
        let (group, reply_topic) =
            (settings.take("group")?, settings.get("reply_topic").ok().flatten());
        Ok(Self { topics, group, letters, reply_topic, ..Self::default() })
    }

    /// Returns the topics that are excluded from pattern matches because the service writes to
    /// them.
    pub(crate) fn excluded(&self) -> impl Iterator<Item = &String> {
        let letters = self.letters.all().into_iter().map(|topic| &topic.name);
        letters
            .chain(&self.state_topic)
            .chain(&self.reply_topic)
            .filter(|topic| !self.topics.contains(topic))
    }

    fn group(&self, settings: &Settings) -> Result<String, Error> {
        self.group.clone().ok_or_else(|| settings.invalid("group", "a value is required"))
    }

    fn require_topic(&self, settings: &Settings) -> Result<(), Error> {
        match self.topics.is_empty() {
            true => Err(settings.invalid("topic", "a value is required")),
            false => Ok(()),
        }
    }

    /// Reads the source's settings and creates the broker. Those settings may add topics or the
    /// group to the subscription.
    pub(crate) fn broker(&mut self, settings: &mut Settings) -> Result<Arc<dyn Broker>, Error> {
        let system = select_system(settings)?;
        for other in SYSTEMS.into_iter().filter(|other| *other != system) {
            settings.take::<serde::de::IgnoredAny>(other)?;
        }
        match system {
            "log" => Ok(Arc::new(log::Embedded::read(self, settings)?)),
            #[cfg(feature = "kafka")]
            "kafka" => Ok(Arc::new(kafka::Kafka::read(self, settings)?)),
            #[cfg(feature = "rocketmq")]
            "rocketmq" => Ok(Arc::new(rocketmq::RocketMq::read(self, settings)?)),
            _ => {
                let problem = format!("this program was built without the feature {system}");
                Err(settings.invalid(system, problem))
            }
        }
    }
}

/// Selects the system that has settings in the highest layer, so a flag can override a file.
fn select_system(settings: &Settings) -> Result<&'static str, Error> {
    let layer = |system| settings.layer(system).filter(|_| !settings.is_off(system));
    let Some(highest) = SYSTEMS.into_iter().filter_map(layer).max() else {
        // If a deployment template leaves the broker's address empty, fail instead of running a
        // seemingly healthy service on an empty embedded log.
        let empty = ["kafka", "rocketmq"].into_iter().find_map(|it| settings.empty_variable(it));
        let Some(variable) = empty else { return Ok("log") };
        let advice = "give it a value, or set log.folder to read the embedded log";
        return Err(Error::settings(format!("{variable} is empty, so no broker is set; {advice}")));
    };
    let mut chosen = SYSTEMS.into_iter().filter(|system| layer(system) == Some(highest));
    let system = chosen.next().unwrap_or("log");
    match chosen.next() {
        Some(other) => {
            Err(settings.invalid(other, format!("conflicts with {system}; set one source")))
        }
        None => Ok(system),
    }
}

/// A client's properties. Values may be text, numbers or booleans. The settings' deserializer
/// recognizes the serde name, and refuses a float that has lost its spelling.
#[cfg(any(feature = "kafka", feature = "rocketmq"))]
#[derive(Default, serde::Deserialize)]
#[serde(rename = "keylane::Properties")]
struct Properties(std::collections::BTreeMap<String, serde_json::Value>);

#[cfg(any(feature = "kafka", feature = "rocketmq"))]
impl Properties {
    /// Flattens nested tables into dotted property names, because TOML parses an unquoted dotted
    /// name as nested tables.
    fn flat(self) -> Vec<(String, String)> {
        let entry = |(name, value): (String, serde_json::Value)| match value {
            serde_json::Value::String(text) => vec![(name, text)],
            serde_json::Value::Object(table) => {
                let inner = Self(table.into_iter().collect()).flat().into_iter();
                inner.map(|(inner, text)| (format!("{name}.{inner}"), text)).collect()
            }
            other => vec![(name, other.to_string())],
        };
        self.0.into_iter().flat_map(entry).collect()
    }
}

#[cfg(test)]
#[cfg(any(feature = "kafka", feature = "rocketmq"))]
mod properties_tests {
    use super::*;

    fn settings(line: &str) -> Settings {
        Settings::new().toml(&format!("[properties]\n{line}"), "app.toml").unwrap()
    }

    #[test]
    fn a_property_is_refused_if_it_is_a_respelled_float() {
        for line in ["'group.instance.id' = 1.10", "sasl.password = 1234.50", "a.key = 1234.0"] {
            let error = settings(line).take::<Properties>("properties").err().unwrap().to_string();
            assert!(error.contains("app.toml line 2") && error.contains("in quotes"), "{error}");
            assert!(!error.contains("1234"), "{error}");
        }
        for (value, text) in [("50_000_000", "50000000"), ("0.5", "0.5"), ("'1.10'", "1.10")] {
            let properties = settings(&format!("a.b = {value}")).take::<Properties>("properties");
            assert_eq!(properties.unwrap().unwrap().flat(), [("a.b".to_owned(), text.to_owned())]);
        }
        let own = settings("ratio = 1.0").take::<serde_json::Value>("properties").unwrap();
        assert_eq!(own, Some(serde_json::json!({"ratio": 1})));
    }
}
