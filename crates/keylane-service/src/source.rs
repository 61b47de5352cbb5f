//! Opens the source and the dead-letter sink that the settings describe.

use std::path::PathBuf;

use keylane::log::{Log, LogDeadLetters};
use keylane::source::Source;
use keylane::{Ack, DeadLetter, DeadLetterSink};

use crate::{Error, Settings};

#[cfg(feature = "kafka")]
mod kafka;
#[cfg(feature = "rocketmq")]
mod rocketmq;

const SYSTEMS: [&str; 3] = ["log", "kafka", "rocketmq"];

pub(crate) struct Sink(pub(crate) Box<dyn DeadLetterSink>);

impl DeadLetterSink for Sink {
    fn send(&mut self, letter: DeadLetter, ack: Ack) {
        self.0.send(letter, ack);
    }

    fn close(&mut self) {
        self.0.close();
    }
}

type Opened = (Box<dyn Source>, Option<Sink>);

/// Connects or touches the disk, so it runs after all settings have been read.
pub(crate) type Open = Box<dyn FnOnce(&Settings) -> Result<Opened, Error>>;

/// What a service consumes.
#[derive(Debug, Clone, Default)]
pub(crate) struct Subscription {
    pub(crate) topics: Vec<String>,
    pub(crate) group: Option<String>,
    pub(crate) dead_letter_topic: Option<String>,
}

impl Subscription {
    pub(crate) fn read(settings: &mut Settings) -> Result<Self, Error> {
        let topics: Vec<String> = settings.take("topic")?.unwrap_or_default();
        let dead_letter_topic = settings.take("dead_letter_topic")?;
        if dead_letter_topic.as_ref().is_some_and(|topic| topics.contains(topic)) {
            return Err(settings.invalid("dead_letter_topic", "must not be a consumed topic"));
        }
        Ok(Self { topics, group: settings.take("group")?, dead_letter_topic })
    }

    fn group(&self, settings: &Settings) -> Result<String, Error> {
        self.group.clone().ok_or_else(|| settings.invalid("group", "a value is required"))
    }

    /// Selects the system that has settings in the highest layer, so a flag can override a file.
    pub(crate) fn source(&self, settings: &mut Settings) -> Result<Open, Error> {
        let highest = SYSTEMS.into_iter().filter_map(|system| settings.layer(system)).max();
        let mut chosen = SYSTEMS.into_iter().filter(|system| settings.layer(system) == highest);
        let system = chosen.next().unwrap_or("log");
        if let (Some(other), Some(_)) = (chosen.next(), highest) {
            return Err(settings.invalid(other, format!("conflicts with {system}; set one source")));
        }
        if self.topics.is_empty() {
            return Err(settings.invalid("topic", "a value is required"));
        }
        for other in SYSTEMS.into_iter().filter(|other| *other != system) {
            settings.take::<serde::de::IgnoredAny>(other)?;
        }
        match system {
            "log" => self.clone().log(settings),
            #[cfg(feature = "kafka")]
            "kafka" => kafka::read(self.clone(), settings),
            #[cfg(feature = "rocketmq")]
            "rocketmq" => rocketmq::read(self.clone(), settings),
            _ => {
                let problem = format!("this program was built without the feature {system}");
                Err(settings.invalid(system, problem))
            }
        }
    }

    fn log(self, settings: &mut Settings) -> Result<Open, Error> {
        #[derive(Default, serde::Deserialize)]
        #[serde(deny_unknown_fields)]
        struct Table {
            folder: Option<PathBuf>,
            partitions: Option<u32>,
        }

        let Table { folder, partitions } = settings.take("log")?.unwrap_or_default();
        let folder = folder.unwrap_or_else(|| "keylane-data".into());
        let group = self.group(settings)?;
        let Ok([topic]) = <[String; 1]>::try_from(self.topics) else {
            return Err(settings.invalid("topic", "the embedded log reads one topic per consumer"));
        };
        Ok(Box::new(move |_| {
            let open = || -> Result<Opened, keylane::log::Error> {
                let log = Log::open(&folder)?;
                let create = |topic: &str, partitions| match log.create_topic(topic, partitions) {
                    Err(error) if error.is_already_exists() => Ok(()),
                    created => created,
                };
                create(&topic, partitions.unwrap_or(4))?;
                let sink = self.dead_letter_topic.map(|topic| {
                    create(&topic, 1)?;
                    Ok(Sink(Box::new(LogDeadLetters::new(log.producer(&topic)?))))
                });
                Ok((Box::new(log.source(&topic, &group)?), sink.transpose()?))
            };
            open()
                .map_err(|error| Error::start(format!("open the log {}", folder.display()), error))
        }))
    }
}

/// A client's properties. Values may be text, numbers or booleans.
#[cfg(any(feature = "kafka", feature = "rocketmq"))]
#[derive(Default, serde::Deserialize)]
struct Properties(std::collections::BTreeMap<String, serde_json::Value>);

#[cfg(any(feature = "kafka", feature = "rocketmq"))]
impl Properties {
    /// Joins the parts of a dotted name, which TOML reads as nested tables unless it is quoted.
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
