//! Creates the Kafka source, sink and clients from the `[kafka]` settings.

use std::path::PathBuf;
use std::time::Instant;

use keylane::kafka::{
    ClientProperties, KafkaDeadLetters, KafkaProducer, KafkaProducerBuilder, KafkaSource,
    KafkaSourceBuilder, KafkaTopics,
};
use keylane::source::TopicClient;
use keylane::{BoxError, Position, QueueId, SeekTo};

use super::{Broker, LetterTopics, Opened, Properties, Sink, SourceName, Subscription};
use crate::finding::Finding;
use crate::settings::Time;
use crate::{Error, Settings};

mod reader;

/// The prefixes of the properties that every client gets.
const CONNECTION: &str =
    "broker. client. enable.sasl. enable.ssl. https. metadata. sasl. security. socket. ssl.";
/// The prefixes of producer-only properties. librdkafka warns if a consumer is given one.
const PRODUCER: &str = "acks batch. compression. delivery. enable.gapless. enable.idempotence \
    linger. message.send. message.timeout. partitioner queue.buffering. request. retries sticky. \
    transaction.";

const FORMER_OUTPUTS: &str = "kafka.enable_outputs";

fn has_prefix(name: &str, prefixes: &str) -> bool {
    let name = name.strip_prefix("topic.").filter(|_| prefixes == PRODUCER).unwrap_or(name);
    prefixes.split(' ').any(|prefix| name.starts_with(prefix))
}

#[derive(Default, serde::Deserialize)]
#[serde(deny_unknown_fields, default)]
struct Table {
    servers: Vec<String>,
    properties_file: Option<PathBuf>,
    properties: Properties,
    producer_properties: Properties,
    topic_pattern: Option<String>,
    assign: Vec<String>,
    exactly_once: Option<bool>,
    kafka_20734_fixed: bool,
    transactional_id: Option<String>,
    revoke_bound: Option<Time>,
    broker_session_timeout: Option<Time>,
    headers: Option<bool>,
    metadata_max: Option<usize>,
    dead_letters: LettersTable,
}

#[derive(Default, serde::Deserialize)]
#[serde(deny_unknown_fields, default)]
struct LettersTable {
    retry_topic: Option<bool>,
    close_timeout: Option<Time>,
}

/// Which partitions the source reads.
enum Reading {
    /// Topics, and patterns that start with `^`.
    Subscribe(Vec<String>),
    Assign(Vec<(String, u32)>),
}

pub(super) struct Kafka {
    servers: String,
    group: String,
    letter_topics: LetterTopics,
    reading: Reading,
    /// The consumer's builder. It has no topics or outputs yet, so it can also create readers
    /// outside the group.
    consumer: KafkaSourceBuilder,
    producer: KafkaProducerBuilder,
    /// The properties that every client gets. If a property is listed twice, the later entry wins.
    connection: Vec<(String, String)>,
    /// `None` unless outputs are stored exactly once, and empty for a generated id.
    transactional_id: Option<String>,
    letters: LettersTable,
}

/// Returns the properties with underscores replaced by dots, which environment variable names
/// cannot contain.
fn dotted(properties: Properties) -> impl Iterator<Item = (String, String)> {
    properties.flat().into_iter().map(|(name, value)| {
        match name.contains('.') || name == "log_level" {
            true => (name, value),
            false => (name.replace('_', "."), value),
        }
    })
}

fn reads_origin_header(settings: &Settings) -> bool {
    matches!(settings.get::<String>("origin_id_from"), Ok(Some(it)) if it.starts_with("header:"))
}

/// Converts a client's error into a settings error that names the origin of the offending property.
/// Naming the origin of the whole table would mislead, because a table only records where its last
/// merged value came from.
fn explain(error: &keylane::kafka::Error, settings: &Settings) -> Error {
    let text = error.to_string();
    let named = settings.origins().into_iter().filter_map(|(name, origin)| {
        let tables = ["kafka.properties.", "kafka.producer_properties."];
        let property = tables.into_iter().find_map(|table| name.strip_prefix(table))?;
        let at = text.find(property).or_else(|| text.find(&property.replace('_', ".")))?;
        Some((at, name, origin))
    });
    Error::settings(match named.min() {
        Some((_, name, origin)) => format!("setting {name}, from {origin}: {text}"),
        None => format!("settings in [kafka]: {text}"),
    })
}

impl Table {
    /// Determines which partitions to read, and adds the pattern or the assigned topics to the
    /// subscription.
    fn reading(
        &self,
        subscription: &mut Subscription,
        settings: &Settings,
    ) -> Result<Reading, Error> {
        if let Some(pattern) = &self.topic_pattern {
            let anchor = if pattern.starts_with('^') { "" } else { "^" };
            subscription.topics.push(format!("{anchor}{pattern}"));
        }
        if self.assign.is_empty() {
            subscription.require_topic(settings)?;
            return Ok(Reading::Subscribe(subscription.topics.clone()));
        }
        if !subscription.topics.is_empty() {
            return Err(settings.invalid("kafka.assign", "conflicts with topic and topic_pattern"));
        }
        let mut partitions = Vec::new();
        for name in &self.assign {
            let parts =
                name.rsplit_once('/').and_then(|(topic, it)| Some((topic, it.parse().ok()?)));
            let invalid =
                || settings.invalid("kafka.assign", format!("{name:?} is not topic/partition"));
            let (topic, index) = parts.ok_or_else(invalid)?;
            if !subscription.topics.iter().any(|known| known == topic) {
                subscription.topics.push(topic.to_owned());
            }
            partitions.push((topic.to_owned(), index));
        }
        subscription.letters.check_unread(&subscription.topics, settings)?;
        Ok(Reading::Assign(partitions))
    }

    fn consumer(&self, servers: &str, group: &str) -> KafkaSourceBuilder {
        type Builder = KafkaSourceBuilder;

        let builder =
            KafkaSource::builder(servers, group).kafka_20734_fixed(self.kafka_20734_fixed);
        let builder = self.revoke_bound.iter().fold(builder, |it, time| it.revoke_bound(time.0));
        let session = self.broker_session_timeout.iter();
        let builder = session.fold(builder, |it, time| it.broker_session_timeout(time.0));
        let builder = self.headers.into_iter().fold(builder, Builder::headers);
        self.metadata_max.into_iter().fold(builder, Builder::metadata_max)
    }
}

impl Kafka {
    pub(super) fn read(
        subscription: &mut Subscription,
        settings: &mut Settings,
    ) -> Result<Self, Error> {
        if settings.layer(FORMER_OUTPUTS).is_some() {
            let step = "is now kafka.exactly_once: rename it, or delete it to store outputs at \
                        least once";
            return Err(settings.invalid(FORMER_OUTPUTS, step));
        }
        let table: Table = settings.take("kafka")?.unwrap_or_default();
        let reading = table.reading(subscription, settings)?;
        let needs_headers = ["key_header", "tenant_header", "barrier.header"]
            .into_iter()
            .find(|name| settings.layer(name).is_some())
            .or(reads_origin_header(settings).then_some("origin_id_from"));
        if let Some(name) = needs_headers.filter(|_| table.headers == Some(false)) {
            return Err(settings.invalid("kafka.headers", format!("{name} needs the headers")));
        }
        let file = table.properties_file.as_ref().map(ClientProperties::read).transpose();
        let file = file.map_err(|error| settings.invalid("kafka.properties_file", error))?;
        let file = file.unwrap_or_default();
        if subscription.group.is_none() {
            subscription.group = file.group().map(str::to_owned);
        }
        let group = subscription.group(settings)?;
        // The source applies the file's start position by itself, but the startup check reads only
        // the settings, so copy it there.
        if file.start() == Some(SeekTo::Latest) {
            settings.built_in("start_from", "latest");
        }
        let mut servers = table.servers.join(",");
        if servers.is_empty() {
            servers.extend(file.servers());
        }

        let mut consumer = table.consumer(&servers, &group).properties(&file);
        let mut producer = KafkaProducer::builder(&servers).properties(&file);
        let shared = file.consumer().filter(|(name, _)| has_prefix(name, CONNECTION));
        let mut connection: Vec<_> = shared.map(|(name, it)| (name.into(), it.into())).collect();
        let properties: Vec<_> = dotted(table.properties).collect();
        let explicit = file.consumer().chain(properties.iter().map(|it| (&*it.0, &*it.1)));
        for (name, value) in subscription.budgets.fit_kafka(explicit) {
            consumer = consumer.set(name, value);
        }
        for (name, value) in properties {
            if has_prefix(&name, PRODUCER) {
                producer = producer.set(name, value);
                continue;
            }
            if has_prefix(&name, CONNECTION) {
                producer = producer.set(&name, &value);
                connection.push((name.clone(), value.clone()));
            }
            consumer = consumer.set(name, value);
        }
        for (name, value) in dotted(table.producer_properties) {
            producer = producer.set(name, value);
        }
        Ok(Self {
            servers,
            group,
            letter_topics: subscription.letters.clone(),
            reading,
            consumer,
            producer,
            connection,
            transactional_id: match table.exactly_once {
                None => table.transactional_id,
                Some(is_enabled) => is_enabled.then(|| table.transactional_id.unwrap_or_default()),
            },
            letters: table.dead_letters,
        })
    }

    /// Returns the builder of the group's source, without outputs. The source joins the group when
    /// it is first polled.
    fn member(&self) -> KafkaSourceBuilder {
        match &self.reading {
            Reading::Subscribe(topics) => self.consumer.clone().subscribe(topics),
            Reading::Assign(partitions) => self.consumer.clone().assign(partitions.clone()),
        }
    }

    fn connection_properties(&self) -> ClientProperties {
        self.connection.iter().fold(ClientProperties::default(), |all, (name, value)| {
            all.set(if name == "sasl.mechanisms" { "sasl.mechanism" } else { name }, value)
        })
    }

    fn sink(&self, topic: &str) -> Result<Sink, keylane::kafka::Error> {
        let LettersTable { retry_topic, close_timeout } = self.letters;
        let sink = KafkaDeadLetters::new(self.producer.clone().build()?, topic);
        let sink = retry_topic.into_iter().fold(sink, KafkaDeadLetters::retry_topic);
        let sink = close_timeout.iter().fold(sink, |sink, time| sink.close_timeout(time.0));
        Ok(Sink(Box::new(sink)))
    }
}

impl Broker for Kafka {
    fn name(&self) -> SourceName {
        SourceName { kind: "kafka", address: self.servers.clone() }
    }

    fn open(&self, settings: &Settings) -> Result<Opened, Error> {
        let invalid = |error| explain(&error, settings);
        let sink = self.letter_topics.open(|topic| self.sink(topic)).map_err(invalid)?;
        let source = match &self.transactional_id {
            Some(id) => self.member().outputs(self.producer.clone(), id),
            None => self.member().output_producer(self.producer.clone()),
        };
        Ok((Box::new(source.build().map_err(invalid)?), sink))
    }

    fn expand(
        &self,
        subscription: &Subscription,
        deadline: Instant,
    ) -> (Vec<String>, Vec<Finding>) {
        reader::expand(self, subscription, deadline)
    }

    fn probe(&self, topics: &[String], deadline: Instant) -> Vec<Finding> {
        reader::probe(self, topics, deadline)
    }

    fn client(&self) -> Result<Box<dyn TopicClient>, BoxError> {
        let properties = self.connection_properties();
        Ok(Box::new(KafkaTopics::new(&self.servers, &properties)?.group(&self.group)))
    }

    fn kafka_member(&self) -> Option<KafkaSourceBuilder> {
        Some(self.member())
    }

    fn locate(&self, queue: QueueId, timestamp_ms: Option<i64>) -> Result<Position, BoxError> {
        reader::locate(self, queue, timestamp_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_outside_the_group_gets_the_login_unchanged() {
        let all = [("topic", "t"), ("group", "g"), ("kafka.properties.sasl_password", r"é\u0041")];
        let mut settings = all.iter().fold(Settings::new(), |it, (a, b)| it.set(a, b, "test"));
        let kafka = Kafka::read(&mut Subscription::read(&mut settings).unwrap(), &mut settings);
        let properties = kafka.unwrap().connection_properties();
        assert_eq!(Vec::from_iter(properties.consumer()), [("sasl.password", r"é\u0041")]);
    }
}
