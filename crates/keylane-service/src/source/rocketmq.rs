//! The RocketMQ source and sink of a service.

use std::sync::Arc;
use std::time::Instant;

use keylane::rocketmq::service::{share_state_topic, write_state_topic};
use keylane::rocketmq::{
    Access, Client, Config, KeyFrom, RocketMqDeadLetters, RocketMqSource, RocketMqTopics,
};
use keylane::source::{DefaultOrder, Source, TopicClient};
use keylane::{BoxError, Position, QueueId};

use super::{Broker, ClientFactory, LetterTopics, Opened, Sink, SourceName, Subscription};
use crate::finding::Finding;
use crate::{Error, Settings};
use table::Table;

mod secrets;
mod table;

pub(super) struct RocketMq {
    servers: Vec<String>,
    group: String,
    access: Access,
    config: Config,
    has_filter: bool,
    letters: LetterTopics,
    topics: Topics,
}

/// How the clients outside the group read and write topics.
#[derive(Clone)]
struct Topics {
    key: KeyFrom,
    topic_keys: Vec<(String, KeyFrom)>,
    state_topic: Option<String>,
}

/// Returns whether this is the topic `%DLQ%<group>`, which the broker creates.
fn is_dead_letter_topic_of(group: &str, topic: &str) -> bool {
    topic.strip_prefix("%DLQ%") == Some(group)
}

impl RocketMq {
    pub(super) fn read(
        subscription: &Subscription,
        settings: &mut Settings,
    ) -> Result<Self, Error> {
        subscription.require_topic(settings)?;
        let mut table: Table = settings.take("rocketmq")?.unwrap_or_default();
        let group = subscription.group(settings)?;
        let letters = subscription.letters.clone();
        for topic in letters.all() {
            if topic.name.starts_with('%') && !is_dead_letter_topic_of(&group, &topic.name) {
                let problem = format!("must be %DLQ%{group} or an ordinary topic");
                return Err(settings.invalid(&topic.setting, problem));
            }
        }
        let access = table.access(settings)?;
        let config = Config::new(&table.servers, &group).access(access.clone());
        let config = config.rare_matches(settings.get("rare_selectors")? == Some(true));
        let mut config = table.subscribe(config, &subscription.topics, settings)?;
        let topic_keys = table.topic_keys(&subscription.topics, settings);
        for (topic, key) in &topic_keys {
            config = config.topic_key(topic, key.clone());
        }
        if let (Some(topic), None) = (&subscription.state_topic, subscription.handover.off) {
            config = share_state_topic(config, topic);
        }
        let config =
            subscription.handover.max_age.into_iter().fold(config, Config::handover_max_age);
        Ok(Self {
            config: table.tune(config, settings)?,
            topics: Topics {
                key: table.key(),
                topic_keys,
                state_topic: subscription.state_topic.clone(),
            },
            has_filter: table.has_filter(),
            servers: table.servers,
            group,
            access,
            letters,
        })
    }

    fn connect(&self) -> Result<Client, keylane::rocketmq::Error> {
        Client::with_access(&self.servers, self.access.clone())
    }

    fn probe_topic(&self, client: &Client, topic: &str) -> Finding {
        let group = &self.group;
        let committed = client.route(topic).and_then(|route| {
            route.readable().first().map(|queue| client.committed(group, *queue)).transpose()
        });
        let error = match committed {
            Ok(Some(_)) => {
                return Finding::passed("permissions", format!("group {group} can read {topic}"));
            }
            Ok(None) => {
                let what = format!("{topic} has no readable queue");
                return Finding::fault("topic", what, "set its permission to 6").blocking(topic);
            }
            Err(error) => error,
        };
        if error.is_denied() {
            let fix = format!("correct the access keys, and allow SUB on {topic} and on {group}");
            Finding::fault("permissions", error, fix).blocking(topic)
        } else if error.code().is_some() {
            Finding::fault("topic", error, "create the topic, or correct its name").blocking(topic)
        } else {
            Finding::fault("login", error, "correct rocketmq.servers and rocketmq.tls")
                .blocking_all()
        }
    }
}

impl Topics {
    fn client(&self, client: Client) -> Box<dyn TopicClient> {
        let mut topics = RocketMqTopics::new(client).key_from(self.key.clone());
        for (topic, key) in &self.topic_keys {
            topics = topics.topic_key(topic, key.clone());
        }
        match &self.state_topic {
            Some(topic) => Box::new(write_state_topic(topics, topic)),
            None => Box::new(topics),
        }
    }
}

impl Broker for RocketMq {
    fn name(&self) -> SourceName {
        SourceName { kind: "rocketmq", address: self.servers.join(";") }
    }

    fn open(&self, settings: &Settings) -> Result<Opened, Error> {
        let invalid = |error| settings.invalid("rocketmq", error);
        let sink = self.letters.open(|topic| {
            let access = self.access.clone();
            let letters = match is_dead_letter_topic_of(&self.group, topic) {
                true => RocketMqDeadLetters::with_access(&self.servers, &self.group, access),
                false => RocketMqDeadLetters::to_topic(&self.servers, topic, access),
            };
            letters.map(|letters| Sink(Box::new(letters)))
        });
        let sink = sink.map_err(invalid)?;
        Ok((Box::new(RocketMqSource::new(self.config.clone()).map_err(invalid)?), sink))
    }

    fn probe(&self, topics: &[String], deadline: Instant) -> Vec<Finding> {
        // Creating the source only validates its configuration; it connects when it is first
        // polled.
        let client = match RocketMqSource::new(self.config.clone()).and_then(|_| self.connect()) {
            Ok(client) => client,
            Err(error) => {
                let fix = "correct the settings in [rocketmq]";
                return vec![Finding::fault("settings", error, fix).blocking_all()];
            }
        };
        let topics = topics.iter().take_while(|_| Instant::now() < deadline);
        let mut findings: Vec<_> = topics.map(|topic| self.probe_topic(&client, topic)).collect();
        for topic in self.letters.all() {
            if !is_dead_letter_topic_of(&self.group, &topic.name)
                && Instant::now() < deadline
                && let Err(error) = client.route(&topic.name)
                && error.code().is_some()
            {
                findings.push(Finding::fault(
                    "dead_letters",
                    error,
                    "create the dead-letter topic",
                ));
            }
        }
        findings
    }

    /// Creates a client that does not use the service's group name. A broker reports an offset
    /// reset to only one pull request of the group, and that must be the consumer's request.
    fn client(&self) -> Result<Box<dyn TopicClient>, BoxError> {
        Ok(self.topics.client(self.connect()?))
    }

    fn client_factory(&self) -> Result<Option<ClientFactory>, BoxError> {
        let client = self.connect()?;
        let topics = self.topics.clone();
        Ok(Some(Box::new(move || topics.client(client.clone()))))
    }

    fn default_order(&self) -> Option<Arc<dyn DefaultOrder>> {
        RocketMqSource::new(self.config.clone()).ok()?.default_order()
    }

    fn has_filter(&self) -> bool {
        self.has_filter
    }

    fn locate(&self, queue: QueueId, timestamp_ms: Option<i64>) -> Result<Position, BoxError> {
        let client = self.connect()?;
        Ok(match timestamp_ms {
            Some(timestamp_ms) => client.search_offset(queue, timestamp_ms)?,
            None => client.min_offset(queue)?,
        })
    }
}
