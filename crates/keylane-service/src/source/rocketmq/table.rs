//! The `[rocketmq]` settings, and their conversion into the source's configuration.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use keylane::rocketmq::{Access, Allocation, Config, KeyFrom, Unreadable};
use serde::Deserialize;

use super::secrets::{Secret, Secrets};
use crate::settings::Time;
use crate::source::Properties;
use crate::{Error, Settings};

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct Table {
    pub(super) servers: Vec<String>,
    key: Option<KeyName>,
    filter: Option<String>,
    tags: Option<Vec<String>>,
    sql: Option<String>,
    topics: BTreeMap<String, TopicTable>,
    access_key: Option<String>,
    access_key_file: Option<PathBuf>,
    secret_key: Option<String>,
    secret_key_file: Option<PathBuf>,
    security_token: Option<String>,
    security_token_file: Option<PathBuf>,
    instance: Option<String>,
    tls: bool,
    tls_authority: Option<PathBuf>,
    tls_certificate: Option<PathBuf>,
    tls_key: Option<PathBuf>,
    tls_verify: Option<Verify>,
    allocation: Option<AllocationName>,
    client_id: Option<String>,
    retries: Option<bool>,
    unreadable: Option<UnreadableName>,
    pull_messages: Option<usize>,
    pull_bytes: Option<usize>,
    hold: Option<Time>,
    check_every: Option<Time>,
    call_timeout: Option<Time>,
    heartbeat_every: Option<Time>,
    rebalance_every: Option<Time>,
    route_every: Option<Time>,
    lock_lease: Option<Time>,
    message_trace: Option<String>,
    properties: Properties,
}

type SetTime = fn(Config, Duration) -> Config;

/// The settings that one topic overrides.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct TopicTable {
    key: Option<KeyName>,
    filter: Option<String>,
    tags: Option<Vec<String>>,
    sql: Option<String>,
}

/// Which messages of a topic the group gets.
#[derive(Default, PartialEq)]
struct Filter {
    filter: Option<String>,
    tags: Option<Vec<String>>,
    sql: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum KeyName {
    ShardingKey,
    ShardingKeyOrKeys,
    ShardingKeyOrQueue,
    Keys,
    FirstKey,
    Property(String),
}

#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "snake_case")]
enum AllocationName {
    Averagely,
    ByCircle,
}

#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "snake_case")]
enum UnreadableName {
    Stop,
    AsStored,
    Skip,
}

/// How strictly a server's certificate is verified.
#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Verify {
    All,
    Authority,
    Nothing,
}

impl Table {
    pub(super) fn access(&self, settings: &Settings) -> Result<Access, Error> {
        let secret = |name, value, file| Secret::select(settings, name, value, file);
        let secrets = Secrets {
            access_key: secret("access_key", &self.access_key, &self.access_key_file)?,
            secret_key: secret("secret_key", &self.secret_key, &self.secret_key_file)?,
            token: secret("security_token", &self.security_token, &self.security_token_file)?,
        };
        let access = secrets.into_access(settings)?;
        let access = self.instance.iter().fold(access, Access::instance);
        if self.tls_certificate.is_some() != self.tls_key.is_some() {
            return Err(settings.invalid("rocketmq", "set both tls_certificate and tls_key"));
        }
        let has_files = self.tls_authority.is_some() || self.tls_certificate.is_some();
        if !self.tls && !has_files && self.tls_verify.is_none() {
            return Ok(access);
        }
        #[cfg(feature = "tls")]
        {
            use keylane::rocketmq::Tls;

            let mut tls = self.tls_authority.iter().fold(Tls::new(), Tls::authority);
            if let (Some(certificate), Some(key)) = (&self.tls_certificate, &self.tls_key) {
                tls = tls.client_certificate(certificate, key);
            }
            Ok(access.tls(match self.tls_verify {
                None | Some(Verify::All) => tls,
                Some(Verify::Authority) => tls.without_host_name_check(),
                Some(Verify::Nothing) => tls.without_certificate_check(),
            }))
        }
        #[cfg(not(feature = "tls"))]
        Err(settings.invalid("rocketmq.tls", "this program was built without the feature tls"))
    }

    pub(super) fn key(&self) -> KeyFrom {
        self.key.as_ref().map(KeyName::rule).unwrap_or_default()
    }

    /// Returns the topics that have a key of their own.
    pub(super) fn topic_keys(
        &self,
        topics: &[String],
        settings: &Settings,
    ) -> Vec<(String, KeyFrom)> {
        let own_key = |topic: &String| {
            let (_, key) = self.of_topic(topic, settings, |table| table.key.as_ref())?;
            Some((topic.clone(), key.rule()))
        };
        topics.iter().filter_map(own_key).collect()
    }

    /// Returns a setting of this topic's own, with the name of its table. If two spellings of the
    /// topic have it, the higher settings layer wins.
    fn of_topic<'a, T>(
        &'a self,
        topic: &str,
        settings: &Settings,
        read: impl Fn(&'a TopicTable) -> Option<T>,
    ) -> Option<(String, T)> {
        let tables = self.topics.iter().filter(|(name, _)| is_named(topic, name));
        let found = tables
            .filter_map(|(name, table)| Some((format!("rocketmq.topics.{name}"), read(table)?)));
        found.max_by_key(|(table, _)| settings.layer(table))
    }

    /// Returns the filter for topics that have no filter of their own.
    fn default_filter(&self) -> Filter {
        Filter { filter: self.filter.clone(), tags: self.tags.clone(), sql: self.sql.clone() }
    }

    pub(super) fn has_filter(&self) -> bool {
        let excludes = |it: &Filter| {
            let has_expression =
                it.filter.as_ref().is_some_and(|it| !["", "*"].contains(&it.trim()));
            has_expression || it.tags.is_some() || it.sql.is_some()
        };
        let mut own = self.topics.values().filter_map(TopicTable::filter);
        excludes(&self.default_filter()) || own.any(|filter| excludes(&filter))
    }

    pub(super) fn subscribe(
        &self,
        mut config: Config,
        topics: &[String],
        settings: &Settings,
    ) -> Result<Config, Error> {
        if let Some(name) =
            self.topics.keys().find(|name| !topics.iter().any(|it| is_named(it, name)))
        {
            let problem = "this topic is not consumed; add it to topic";
            return Err(settings.invalid(&format!("rocketmq.topics.{name}"), problem));
        }
        for topic in topics {
            let own = self.of_topic(topic, settings, TopicTable::filter);
            let (table, filter) = own.unwrap_or(("rocketmq".to_owned(), self.default_filter()));
            config = match (filter.filter, filter.tags, filter.sql) {
                (filter, None, None) => config.subscribe(topic, filter.as_deref().unwrap_or("*")),
                (None, Some(tags), None) => config.subscribe_tags(topic, tags),
                (None, None, Some(sql)) => config.subscribe_sql(topic, sql),
                _ => return Err(settings.invalid(&table, "set only one of filter, tags and sql")),
            };
        }
        Ok(config)
    }

    /// Applies the properties, and then the other options.
    pub(super) fn tune(
        &mut self,
        mut config: Config,
        settings: &Settings,
    ) -> Result<Config, Error> {
        for (name, value) in std::mem::take(&mut self.properties).flat() {
            let invalid = |error| settings.invalid(&format!("rocketmq.properties.{name}"), error);
            config = config.set(&java_name(&name), &value).map_err(invalid)?;
        }
        config = config.key(self.key());
        config = self.client_id.iter().fold(config, Config::client_id);
        config = self.retries.into_iter().fold(config, Config::retries);
        config = self.pull_messages.into_iter().fold(config, Config::pull_messages);
        config = self.pull_bytes.into_iter().fold(config, Config::pull_bytes);
        if let Some(allocation) = self.allocation {
            config = config.allocation(match allocation {
                AllocationName::Averagely => Allocation::Averagely,
                AllocationName::ByCircle => Allocation::ByCircle,
            });
        }
        if let Some(unreadable) = self.unreadable {
            config = config.unreadable(match unreadable {
                UnreadableName::Stop => Unreadable::Stop,
                UnreadableName::AsStored => Unreadable::AsStored,
                UnreadableName::Skip => Unreadable::Skip,
            });
        }
        config = match (settings.get::<bool>("rocketmq.message_trace"), &self.message_trace) {
            (Ok(Some(true)), _) => config.message_trace(Config::TRACE_TOPIC),
            (Err(_), Some(topic)) => config.message_trace(topic),
            _ => config,
        };
        let times: [(_, SetTime); 7] = [
            (self.hold, Config::hold),
            (self.check_every, Config::check_every),
            (self.call_timeout, Config::call_timeout),
            (self.heartbeat_every, Config::heartbeat_every),
            (self.rebalance_every, Config::rebalance_every),
            (self.route_every, Config::route_every),
            (self.lock_lease, Config::lock_lease),
        ];
        for (time, set) in times {
            config = time.iter().fold(config, |config, time| set(config, time.0));
        }
        Ok(config)
    }
}

impl TopicTable {
    /// Returns `None` if the table sets only the key, so that the common filter applies.
    fn filter(&self) -> Option<Filter> {
        let Self { key, filter, tags, sql } = self;
        let own = Filter { filter: filter.clone(), tags: tags.clone(), sql: sql.clone() };
        (key.is_none() || own != Filter::default()).then_some(own)
    }
}

impl KeyName {
    fn rule(&self) -> KeyFrom {
        match self {
            Self::ShardingKey => KeyFrom::ShardingKey,
            Self::ShardingKeyOrKeys => KeyFrom::ShardingKeyOrKeys,
            Self::ShardingKeyOrQueue => KeyFrom::ShardingKeyOrQueue,
            Self::Keys => KeyFrom::Keys,
            Self::FirstKey => KeyFrom::FirstKey,
            Self::Property(name) => KeyFrom::Property(name.clone()),
        }
    }
}

/// A topic's name from an environment variable is in lower case, and cannot contain a hyphen.
fn is_named(topic: &str, name: &str) -> bool {
    topic == name || topic.to_lowercase().replace('-', "_") == name
}

/// Converts a lower-cased variable name to the Java client's property name: `pull_batch_size`
/// becomes `pullBatchSize`.
fn java_name(name: &str) -> String {
    let mut words = name.split('_').map(str::to_owned);
    let first = words.next().unwrap_or_default();
    words.fold(first, |java, mut word| {
        word.get_mut(..1).into_iter().for_each(str::make_ascii_uppercase);
        java + &word
    })
}
