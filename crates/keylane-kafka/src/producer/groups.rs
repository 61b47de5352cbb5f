//! Describes consumer groups through a client that cannot join them.

use std::sync::Arc;
use std::time::Duration;

use rdkafka::ClientConfig;
use rdkafka::config::RDKafkaLogLevel;
use rdkafka::error::KafkaResult;
use rdkafka::groups::GroupList;
use rdkafka::producer::{Producer, ThreadedProducer};

use super::client::{Deliveries, Observers};
use crate::properties::Properties;

/// Returns a list that holds the group if the broker knows it. With `None`, it holds all groups.
pub(crate) fn describe<'a>(
    config: ClientConfig,
    properties: &Properties,
    group: impl Into<Option<&'a str>>,
    timeout: Duration,
) -> KafkaResult<GroupList> {
    let fetch = if properties.tokens().is_some() { fetch::<true> } else { fetch::<false> };
    fetch(config, properties, group.into(), timeout)
}

fn fetch<const TOKENS: bool>(
    mut config: ClientConfig,
    properties: &Properties,
    group: Option<&str>,
    timeout: Duration,
) -> KafkaResult<GroupList> {
    // Lower the log level, because a producer warns about each consumer property.
    config.set("log.queue", "false").set("log_level", "3").set_log_level(RDKafkaLogLevel::Error);
    let context =
        Deliveries::<TOKENS>::new(&Arc::default(), properties, false, Observers::default());
    let client: ThreadedProducer<_> = config.create_with_context(context)?;
    client.client().fetch_group_list(group, timeout)
}
