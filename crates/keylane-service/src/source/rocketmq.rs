//! The settings `[rocketmq]`.

use std::path::PathBuf;

use keylane::rocketmq::{Access, Config, RocketMqDeadLetters, RocketMqSource};

use super::{Open, Properties, Sink, Subscription};
use crate::{Error, Settings};

#[derive(Default, serde::Deserialize)]
#[serde(deny_unknown_fields, default)]
struct Table {
    servers: Vec<String>,
    filter: Option<String>,
    access_key: Option<String>,
    secret_key: Option<String>,
    security_token: Option<String>,
    instance: Option<String>,
    tls: bool,
    tls_authority: Option<PathBuf>,
    properties: Properties,
}

impl Table {
    fn access(&self, settings: &Settings) -> Result<Access, Error> {
        let access = match (&self.access_key, &self.secret_key) {
            (Some(access_key), Some(secret_key)) => Access::new().keys(access_key, secret_key),
            (None, None) => Access::new(),
            _ => return Err(settings.invalid("rocketmq", "set both access_key and secret_key")),
        };
        let access = self.security_token.iter().fold(access, Access::security_token);
        let access = self.instance.iter().fold(access, Access::instance);
        if !self.tls && self.tls_authority.is_none() {
            return Ok(access);
        }
        #[cfg(feature = "tls")]
        {
            use keylane::rocketmq::Tls;

            Ok(access.tls(self.tls_authority.iter().fold(Tls::new(), Tls::authority)))
        }
        #[cfg(not(feature = "tls"))]
        Err(settings.invalid("rocketmq.tls", "this program was built without the feature tls"))
    }
}

pub(super) fn read(subscription: Subscription, settings: &mut Settings) -> Result<Open, Error> {
    let table: Table = settings.take("rocketmq")?.unwrap_or_default();
    let (group, access) = (subscription.group(settings)?, table.access(settings)?);
    let letters = format!("%DLQ%{group}");
    if subscription.dead_letter_topic.as_ref().is_some_and(|topic| *topic != letters) {
        return Err(settings.invalid("dead_letter_topic", format!("must be {letters} on RocketMQ")));
    }
    let mut config = Config::new(&table.servers, &group).access(access.clone());
    for topic in &subscription.topics {
        config = config.subscribe(topic, table.filter.as_deref().unwrap_or("*"));
    }
    for (name, value) in table.properties.flat() {
        // Variables are read in lower case: PULL_BATCH_SIZE stands for pullBatchSize.
        let mut words = name.split('_').map(str::to_owned);
        let first = words.next().unwrap_or_default();
        let java = words.fold(first, |java, mut word| {
            word.get_mut(..1).into_iter().for_each(str::make_ascii_uppercase);
            java + &word
        });
        let invalid = |error| settings.invalid(&format!("rocketmq.properties.{name}"), error);
        config = config.set(&java, &value).map_err(invalid)?;
    }
    Ok(Box::new(move |settings| {
        let invalid = |error| settings.invalid("rocketmq", error);
        let sink = subscription.dead_letter_topic.map(|_| {
            let sink = RocketMqDeadLetters::with_access(table.servers, group, access)?;
            Ok(Sink(Box::new(sink)))
        });
        let sink = sink.transpose().map_err(invalid)?;
        Ok((Box::new(RocketMqSource::new(config).map_err(invalid)?), sink))
    }))
}
