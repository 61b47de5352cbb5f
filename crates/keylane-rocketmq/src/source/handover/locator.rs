//! Finds the state topic's queue, and creates a missing topic.
//!
//! A topic whose broker is down looks missing, so a starting member may create it on a second broker.
//! All members use the first broker that has it, and tokens void outdated records. An outsider that is
//! recorded only in the other copy is missed, unless it has moved the offset.

use std::time::{Duration, Instant};

use keylane_source::{QueueId, SourceError};

use crate::config::StateTopic;
use crate::wire::code::answer;
use crate::{Client, Config, Error};

/// Brokers log each refused attempt to create a topic.
const CREATE_AGAIN: Duration = Duration::from_secs(60);

pub(super) struct Locator {
    client: Client,
    topic: String,
    /// The topic is created on a broker of these. Empty once it has been seen, and for a service, which
    /// would take a new topic for one without rules.
    neighbours: Vec<String>,
    refusal: Option<(Instant, Error)>,
}

impl Locator {
    pub(super) fn new(config: &Config, topic: &StateTopic) -> Result<Self, Error> {
        let consumed = config.subscriptions.iter().map(|(topic, _)| topic.clone());
        Ok(Self {
            client: config.client()?,
            topic: topic.name.clone(),
            neighbours: if topic.is_of_service { Vec::new() } else { consumed.collect() },
            refusal: None,
        })
    }

    pub(super) fn locate(&mut self) -> Result<QueueId, SourceError> {
        // First: if the name servers know this broker, they also know whether it has the topic.
        let master = self
            .neighbours
            .iter()
            .find_map(|topic| Some(self.client.route(topic).ok()?.masters().next()?.1.to_owned()));
        let route = match (self.client.route(&self.topic), master) {
            (Ok(route), _) => route,
            (Err(error), _) if error.code() != Some(answer::TOPIC_NOT_EXIST) => {
                return Err(self.error(format!("is unavailable: {error}")));
            }
            (Err(_), None) => return Err(self.missing("is missing")),
            (Err(_), Some(master)) => {
                let created = self.create(&master).and_then(|()| self.client.route(&self.topic));
                created.map_err(|error| self.missing(&format!("cannot be created: {error}")))?
            }
        };
        self.neighbours.clear();
        // A topic with more queues probably belongs to an application.
        if route.readable().iter().any(|queue| queue.index() > 0) {
            let fix = "name a topic that is new, or has one queue and no other use";
            return Err(self.error(format!("has several queues on a broker; {fix}")));
        }
        let usable = route.readable().iter().find(|queue| route.writable().contains(queue));
        usable.copied().ok_or_else(|| self.error("is closed; set its permission to 6".to_owned()))
    }

    fn create(&mut self, master: &String) -> Result<(), Error> {
        if let Some((at, error)) = &self.refusal
            && at.elapsed() < CREATE_AGAIN
        {
            return Err(error.clone());
        }
        let result = self.client.create_topic_at(&[master], &self.topic, 1).map(drop);
        match &result {
            Ok(()) => log::info!("created the state topic {} at {master}", self.topic),
            Err(error) => self.refusal = error.code().map(|_| (Instant::now(), error.clone())),
        }
        result
    }

    fn missing(&self, what: &str) -> SourceError {
        let topic = &self.topic;
        self.error(format!(
            "{what}; unless its broker is down, create it: \
             mqadmin updateTopic -n NAME_SERVER -b BROKER_ADDRESS -t {topic} -r 1 -w 1"
        ))
    }

    fn error(&self, what: String) -> SourceError {
        SourceError::retryable(format!("the state topic {} {what}", self.topic))
    }
}
