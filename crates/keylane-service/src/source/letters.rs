//! The dead-letter topics of a service, and the sink that chooses among them.

use std::collections::BTreeMap;

use keylane::{Ack, DeadLetter, DeadLetterSink};

use super::Sink;
use crate::{Error, Settings};

/// A dead-letter topic.
#[derive(Debug, Clone)]
pub(crate) struct LetterTopic {
    pub(crate) name: String,
    /// The setting that names the topic, for errors.
    pub(crate) setting: String,
}

/// The dead-letter topic of the service, and those of its routes.
#[derive(Debug, Clone, Default)]
pub(crate) struct LetterTopics {
    common: Option<LetterTopic>,
    routes: BTreeMap<String, LetterTopic>,
}

impl LetterTopics {
    pub(super) fn read(settings: &mut Settings) -> Result<Self, Error> {
        let name = settings.take("dead_letter_topic")?;
        let common = name.map(|name| LetterTopic { name, setting: "dead_letter_topic".to_owned() });
        Ok(Self { common, routes: BTreeMap::new() })
    }

    pub(crate) fn add(&mut self, route: &str, name: &str, setting: String) {
        self.routes.insert(route.to_owned(), LetterTopic { name: name.to_owned(), setting });
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.common.is_none() && self.routes.is_empty()
    }

    /// Returns where the dead letters of this topic go.
    pub(crate) fn of(&self, topic: &str) -> Option<&LetterTopic> {
        self.routes.get(topic).or(self.common.as_ref())
    }

    /// Returns each dead-letter topic once, beginning with the service's.
    pub(crate) fn all(&self) -> Vec<&LetterTopic> {
        let mut all = Vec::<&LetterTopic>::new();
        for topic in self.common.iter().chain(self.routes.values()) {
            if all.iter().all(|known| known.name != topic.name) {
                all.push(topic);
            }
        }
        all
    }

    /// Fails if a dead-letter topic is among the `consumed` topics.
    pub(crate) fn check_unread(
        &self,
        consumed: &[String],
        settings: &Settings,
    ) -> Result<(), Error> {
        match self.all().into_iter().find(|topic| consumed.contains(&topic.name)) {
            Some(topic) => Err(settings.invalid(&topic.setting, "must not be a consumed topic")),
            None => Ok(()),
        }
    }

    /// Opens a sink for each dead-letter topic, and combines them.
    pub(super) fn open<E>(
        &self,
        open: impl Fn(&str) -> Result<Sink, E>,
    ) -> Result<Option<Sink>, E> {
        let mut sinks = Vec::new();
        for topic in self.all() {
            sinks.push((topic.name.clone(), open(&topic.name)?));
        }
        if sinks.len() < 2 {
            return Ok(sinks.pop().map(|(_, sink)| sink));
        }
        Ok(Some(Sink(Box::new(ByRoute { topics: self.clone(), sinks }))))
    }
}

struct ByRoute {
    topics: LetterTopics,
    /// The sinks by the names of their topics. The first also takes a letter that has no route.
    sinks: Vec<(String, Sink)>,
}

impl DeadLetterSink for ByRoute {
    fn send(&mut self, letter: DeadLetter, ack: Ack) {
        let wanted = self.topics.of(letter.message.topic()).map(|topic| &topic.name);
        let index = self.sinks.iter().position(|(name, _)| Some(name) == wanted);
        self.sinks[index.unwrap_or(0)].1.send(letter, ack);
    }

    fn close(&mut self) {
        for (_, sink) in &mut self.sinks {
            sink.close();
        }
    }
}
