//! Finds the state topic's queue, and creates a missing topic.
//!
//! A topic whose broker is down looks missing, so a starting member may create it on a second
//! broker. All members use the first broker that has the topic, and outdated records there are
//! ignored because their tokens no longer match. One risk remains. A member without the state topic
//! may have been recorded only on the other broker. That member then goes unnoticed, unless it has
//! moved the committed offset.

use std::sync::Arc;
use std::time::{Duration, Instant};

use keylane_source::{QueueId, SourceError};

use crate::config::StateTopic;
use crate::wire::code::response;
use crate::{Client, Config, Error, Route};

/// The delay before retrying a refused creation of the topic. Brokers log each refused attempt.
const CREATE_AGAIN: Duration = Duration::from_secs(60);
/// How long a route refresh may delay the writer. A later response is used for the next records.
const REFRESH_WAIT: Duration = Duration::from_millis(200);

pub(super) struct Locator {
    client: Client,
    topic: String,
    /// The consumed topics. A missing state topic is created on a broker that has one of these
    /// topics. The list is empty for a service. A service must not create the state topic, because
    /// it would mistake the new topic for an empty set of rules.
    neighbours: Vec<String>,
    refusal: Option<(Instant, Error)>,
    is_found: bool,
}

impl Locator {
    pub(super) fn new(client: Client, config: &Config, topic: &StateTopic) -> Self {
        let consumed = config.subscriptions.iter().map(|(topic, _)| topic.clone());
        let neighbours = if topic.is_of_service { Vec::new() } else { consumed.collect() };
        Self { client, topic: topic.name.clone(), neighbours, refusal: None, is_found: false }
    }

    /// Returns the first readable queue. A fatal error lasts until an operator acts.
    ///
    /// The route need not list the queue as writable. `mqadmin wipeWritePerm` changes only the
    /// routes, and if a broker does refuse writes, the writer's probe reports its reason.
    pub(super) fn locate(&mut self) -> Result<QueueId, SourceError> {
        let route = if self.is_found { self.refresh()? } else { self.find()? };
        let unreadable = "has no readable queue; it and its broker need the permission 6";
        route.readable().first().copied().ok_or_else(|| self.error(unreadable.to_owned()))
    }

    fn refresh(&self) -> Result<Arc<Route>, Error> {
        let (client, topic) = (self.client.clone(), self.topic.clone());
        let (responded, response) = std::sync::mpsc::channel();
        self.client.ask_route(&self.topic, move |route| {
            if let Ok(Some(route)) = route {
                client.adopt_route(&topic, Arc::new(route));
            }
            _ = responded.send(());
        });
        _ = response.recv_timeout(REFRESH_WAIT);
        self.client.known_route(&self.topic)
    }

    fn find(&mut self) -> Result<Arc<Route>, SourceError> {
        // Look up a broker of a consumed topic before looking up the state topic. If the name
        // servers know that broker, they also know the broker's topics, so a "topic not found"
        // response can be trusted.
        let master = self
            .neighbours
            .iter()
            .find_map(|topic| Some(self.client.route(topic).ok()?.masters().next()?.1.to_owned()));
        let route = match (self.client.route(&self.topic), master) {
            (Ok(route), _) => route,
            (Err(error), _) if error.code() != Some(response::TOPIC_NOT_EXIST) => {
                return Err(self.unavailable(error));
            }
            (Err(_), None) => return Err(self.missing("is missing")),
            (Err(_), Some(master)) => {
                let created = self.create(&master).and_then(|()| self.client.route(&self.topic));
                created.map_err(|error| self.missing(&format!("cannot be created: {error}")))?
            }
        };
        // Keylane uses only a broker's first queue, so messages in the other queues mean that an
        // application uses this topic.
        for queue in route.readable().iter().filter(|queue| queue.index() > 0) {
            if self.client.max_offset(*queue).map_err(|error| self.unavailable(error))?.get() > 0 {
                return Err(self.error(format!("has other messages in {queue}; name a new topic")));
            }
        }
        if route.brokers().count() > 1 {
            let topic = &self.topic;
            // A service keeps its rules in the topic too.
            let loss = if self.neighbours.is_empty() { " (which deletes the rules)" } else { "" };
            log::warn!(
                "the state topic {topic} is on several brokers, so messages can repeat when the \
                 first one fails or returns; stop the group while it has no backlog, and run \
                 `mqadmin deleteTopic -n NAME_SERVER -c CLUSTER -t {topic}`{loss} and \
                 `mqadmin updateTopic -n NAME_SERVER -b BROKER_ADDRESS -t {topic} -r 1 -w 1`"
            );
        }
        self.client.adopt_route(&self.topic, Arc::clone(&route));
        self.is_found = true;
        Ok(route)
    }

    fn unavailable(&self, error: Error) -> SourceError {
        error.context(format_args!("the state topic {} is unavailable", self.topic)).into()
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
            Err(error) if error.code() == Some(response::SYSTEM_BUSY) => {}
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
        SourceError::fatal(format!("the state topic {} {what}", self.topic))
    }
}
