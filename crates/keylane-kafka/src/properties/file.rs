//! Reads a `client.properties` file. Errors name lines and properties, but show no value except a
//! store's path.

use std::path::Path;

use keylane_source::SeekTo;
use keylane_source::text_file::{self, Kind};
use parking_lot::Mutex;

use super::Properties;
use crate::Error;

mod jaas;
mod stores;
mod syntax;
mod translate;

/// Prefixes of the property names that apply only to consumers or only to producers. librdkafka
/// warns if a client gets a property of the other kind.
const CONSUMER_ONLY: &str = "check.crcs coordinator. fetch. group. heartbeat. isolation. \
    max.partition.fetch. max.poll. partition.assignment. queued. session.";
const PRODUCER_ONLY: &str = "acks batch. compression. delivery. enable.idempotence linger. \
    message.send. message.timeout. partitioner queue.buffering. request. retries sticky. \
    transaction.";

/// The settings of a `client.properties` file, written for the Java client or for librdkafka.
///
/// `sasl.jaas.config` (PLAIN, SCRAM and IAM) and PEM stores are translated. Serializers, Java-only
/// tuning and the properties that Keylane manages are [ignored](Self::ignored).
/// `auto.offset.reset=latest` starts a new group at the end, unless the consumer sets `start_from`.
/// With `none`, a consumer without `start_from` stops if its group has no offsets in a topic.
///
/// ```no_run
/// use keylane_kafka::{ClientProperties, KafkaProducer, KafkaSource};
///
/// let file = ClientProperties::read("client.properties")?;
/// let servers = file.servers().unwrap_or("localhost:9092");
/// let source = KafkaSource::builder(servers, "billing").properties(&file).subscribe(["orders"]);
/// let producer = KafkaProducer::builder(servers).properties(&file).build()?;
/// # Ok::<(), keylane_kafka::Error>(())
/// ```
#[derive(Debug, Clone, Default)]
pub struct ClientProperties {
    servers: Option<String>,
    group: Option<String>,
    start: Option<SeekTo>,
    requires_offsets: bool,
    settings: Properties,
    registry: Properties,
    ignored: Vec<String>,
}

impl ClientProperties {
    /// Reads a file of at most 4 MiB, in UTF-8 or in UTF-16 with a byte order mark.
    ///
    /// # Errors
    ///
    /// The file is unreadable, too large or not valid text, or [`parse`](Self::parse) fails.
    pub fn read(path: impl AsRef<Path>) -> Result<Self, Error> {
        let path = path.as_ref();
        let text = text_file::read(path, Kind::Settings);
        let text = text.map_err(|error| Error::new(error.to_string()));
        let parsed = text.and_then(|text| Self::parse(&text));
        parsed.map_err(|error| Error::new(format!("{}: {error}", path.display())))
    }

    /// Parses Java's properties syntax, and logs one line that names the ignored properties.
    ///
    /// # Errors
    ///
    /// A line is malformed, a property is unknown, a placeholder is not filled in, or a security
    /// setting cannot be honoured. The error has the line number, and no value except the path of a
    /// store that needs converting.
    pub fn parse(text: &str) -> Result<Self, Error> {
        let parsed = translate::translate(&syntax::entries(text)?)?;
        // Warn only once, because a service reads its file both for the broker and for the schema
        // registry.
        static REPORTED: Mutex<String> = Mutex::new(String::new());
        let names = parsed.ignored().filter(|name| parsed.registry.get(name).is_none());
        let names = names.collect::<Vec<_>>().join(", ");
        if !names.is_empty() && std::mem::replace(&mut *REPORTED.lock(), names.clone()) != names {
            log::warn!("ignored Kafka properties that are Java-only or set by Keylane: {names}");
        }
        Ok(parsed)
    }

    /// Sets a librdkafka property, as a builder's `set` does. It is checked when a client is built.
    #[must_use]
    pub fn set(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.settings.set(name.into(), value.into());
        self
    }

    /// The value of `bootstrap.servers`.
    pub fn servers(&self) -> Option<&str> {
        self.servers.as_deref()
    }

    /// The value of `group.id`.
    pub fn group(&self) -> Option<&str> {
        self.group.as_deref()
    }

    /// The start position that `auto.offset.reset` selects.
    pub fn start(&self) -> Option<SeekTo> {
        self.start
    }

    /// Whether `auto.offset.reset` forbids a start without committed offsets.
    pub(crate) fn requires_offsets(&self) -> bool {
        self.requires_offsets
    }

    /// Returns the schema registry's properties, including secrets: `schema.registry.*`,
    /// `basic.auth.*` and `bearer.auth.*`.
    pub fn schema_registry(&self) -> impl Iterator<Item = (&str, &str)> {
        self.registry.set.iter().map(|(name, value)| (name.as_str(), value.as_str()))
    }

    /// The names of the properties that have no effect on a Kafka client.
    pub fn ignored(&self) -> impl Iterator<Item = &str> {
        self.ignored.iter().map(String::as_str)
    }

    /// The librdkafka properties for a consumer, including secrets, without servers and group.
    pub fn consumer(&self) -> impl Iterator<Item = (&str, &str)> {
        self.without(is_producer_only)
    }

    /// The librdkafka properties for a producer, including secrets, without servers.
    pub fn producer(&self) -> impl Iterator<Item = (&str, &str)> {
        self.without(is_consumer_only)
    }

    fn without(&self, is_excluded: fn(&str) -> bool) -> impl Iterator<Item = (&str, &str)> {
        let all = self.settings.set.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        all.filter(move |(name, _)| !is_excluded(name))
    }
}

pub(crate) fn is_consumer_only(name: &str) -> bool {
    has_prefix(name, CONSUMER_ONLY)
}

pub(crate) fn is_producer_only(name: &str) -> bool {
    has_prefix(name, PRODUCER_ONLY)
}

fn has_prefix(name: &str, prefixes: &str) -> bool {
    prefixes.split(' ').any(|prefix| name.starts_with(prefix))
}

#[cfg(test)]
mod tests;
