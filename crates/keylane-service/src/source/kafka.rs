//! The settings `[kafka]`.

use std::path::PathBuf;

use keylane::kafka::{ClientProperties, KafkaDeadLetters, KafkaProducer, KafkaSource};

use super::{Open, Properties, Sink, Subscription};
use crate::{Error, Settings};

/// The properties that the producer of dead letters shares with the consumer.
const CONNECTION: &str =
    "broker. client. enable.sasl. enable.ssl. https. metadata. sasl. security. socket. ssl.";

#[derive(Default, serde::Deserialize)]
#[serde(deny_unknown_fields, default)]
struct Table {
    servers: Vec<String>,
    properties_file: Option<PathBuf>,
    properties: Properties,
}

pub(super) fn read(subscription: Subscription, settings: &mut Settings) -> Result<Open, Error> {
    let table: Table = settings.take("kafka")?.unwrap_or_default();
    let file = table.properties_file.map(ClientProperties::read).transpose();
    let file = file.map_err(|error| settings.invalid("kafka.properties_file", error))?;
    let group = match file.as_ref().and_then(ClientProperties::group) {
        Some(group) if subscription.group.is_none() => group.to_owned(),
        _ => subscription.group(settings)?,
    };
    let servers = table.servers.join(",");
    let mut source = KafkaSource::builder(&servers, group).subscribe(subscription.topics);
    let mut producer = KafkaProducer::builder(servers);
    if let Some(file) = &file {
        (source, producer) = (source.properties(file), producer.properties(file));
    }
    // A variable's name cannot have dots.
    let dotted = |name: String| if name == "log_level" { name } else { name.replace('_', ".") };
    for (name, value) in table.properties.flat() {
        let name = if name.contains('.') { name } else { dotted(name) };
        if CONNECTION.split(' ').any(|prefix| name.starts_with(prefix)) {
            producer = producer.set(&name, &value);
        }
        source = source.set(name, value);
    }
    Ok(Box::new(move |settings| {
        let invalid = |error| settings.invalid("kafka", error);
        // With the message's own timestamp, retention could delete an old message's letter at once.
        let sink = subscription.dead_letter_topic.map(|topic| {
            let sink = KafkaDeadLetters::new(producer.build()?, topic).fresh_timestamp(true);
            Ok(Sink(Box::new(sink)))
        });
        let sink = sink.transpose().map_err(invalid)?;
        Ok((Box::new(source.headers(true).build().map_err(invalid)?), sink))
    }))
}
