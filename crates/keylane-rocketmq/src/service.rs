//! What `keylane-service` needs of the source. It is not a stable API.

use crate::Config;
use crate::config::StateTopic;
pub use crate::source::withdraw;

/// Like [`Config::state_topic`], for a topic in which a service also keeps its rules.
///
/// The source does not create the topic, and writes records that services of 0.1.7 trust, except for
/// lists of keys that differ in that version.
#[must_use]
pub fn share_state_topic(mut config: Config, topic: &str) -> Config {
    config.state_topic = Some(StateTopic { name: topic.to_owned(), is_of_service: true });
    config
}
