//! Hooks for `keylane-service`. They are not a stable API.

use crate::config::StateTopic;
pub use crate::source::withdraw;
use crate::{Config, RocketMqTopics};

/// Like [`Config::state_topic`], for a topic in which a service also keeps its rules.
/// The source does not create the topic.
#[must_use]
pub fn share_state_topic(mut config: Config, topic: &str) -> Config {
    config.state_topic = Some(StateTopic { name: topic.to_owned(), is_of_service: true });
    config
}

/// Lets the client write to this topic's queues while the route marks them read-only, as the
/// source does.
#[must_use]
pub fn write_state_topic(mut client: RocketMqTopics, topic: &str) -> RocketMqTopics {
    client.state_topic = Some(topic.to_owned());
    client
}
