//! The configuration of a group member, and its validation.

use std::time::Duration;

use crate::client::{Client, parse_name_servers};
use crate::filter::Filter;
use crate::key::KeyRules;
use crate::wire::properties::is_plain;
use crate::{Access, Allocation, Error, KeyFrom, Unreadable};

/// The longest topic name that brokers accept. `GROUP_MAX` is the limit for groups.
pub(crate) const TOPIC_MAX: usize = 127;
pub(crate) const GROUP_MAX: usize = 120;
pub(crate) const RETRY_PREFIX: &str = "%RETRY%";

/// The configuration of a consumer group member.
///
/// Checked by [`RocketMqSource::new`](crate::RocketMqSource::new), before a thread or a connection
/// exists.
///
/// ```
/// use keylane_rocketmq::{Config, KeyFrom, RocketMqSource};
///
/// let config = Config::new(["127.0.0.1:9876"], "billing")
///     .subscribe("orders", "*")
///     .key(KeyFrom::FirstKey);
/// assert!(RocketMqSource::new(config).is_ok());
///
/// let error = RocketMqSource::new(Config::new(["127.0.0.1:9876"], "billing")).unwrap_err();
/// assert_eq!(error.to_string(), "subscribe: no topic; at least one is needed");
/// ```
#[derive(Debug, Clone)]
pub struct Config {
    pub(crate) name_servers: Vec<String>,
    pub(crate) group: String,
    pub(crate) access: Access,
    pub(crate) subscriptions: Vec<(String, Filter)>,
    pub(crate) retries: bool,
    pub(crate) allocation: Allocation,
    pub(crate) keys: KeyRules,
    pub(crate) unreadable: Unreadable,
    pub(crate) has_rare_matches: bool,
    pub(crate) client_id: Option<String>,
    pub(crate) pull_messages: usize,
    pub(crate) pull_bytes: usize,
    pub(crate) hold: Duration,
    pub(crate) check_every: Duration,
    pub(crate) call_timeout: Duration,
    pub(crate) heartbeat_every: Duration,
    pub(crate) rebalance_every: Duration,
    pub(crate) route_every: Duration,
    pub(crate) lock_lease: Duration,
    pub(crate) traces: bool,
    pub(crate) trace_topic: String,
    pub(crate) state_topic: Option<StateTopic>,
    pub(crate) handover_max_age: Duration,
}

#[derive(Debug, Clone)]
pub(crate) struct StateTopic {
    pub(crate) name: String,
    /// Whether a service shares the topic. See [`crate::service::share_state_topic`].
    pub(crate) is_of_service: bool,
}

impl Config {
    /// The trace topic that brokers create with `traceTopicEnable=true`, and that `mqadmin` reads
    /// by default.
    pub const TRACE_TOPIC: &str = "RMQ_SYS_TRACE_TOPIC";

    /// Configures a member of `group`. Each name server is `host:port`, or several separated by
    /// `;`.
    pub fn new<S: Into<String>>(
        name_servers: impl IntoIterator<Item = S>,
        group: impl Into<String>,
    ) -> Self {
        Self {
            name_servers: name_servers.into_iter().map(Into::into).collect(),
            group: group.into(),
            access: Access::new(),
            subscriptions: Vec::new(),
            retries: true,
            allocation: Allocation::default(),
            keys: KeyRules::default(),
            unreadable: Unreadable::default(),
            has_rare_matches: false,
            client_id: None,
            pull_messages: 1_024,
            pull_bytes: 256 * 1024,
            hold: Duration::from_secs(1),
            check_every: Duration::from_millis(900),
            call_timeout: Client::TIMEOUT,
            heartbeat_every: Duration::from_secs(30),
            rebalance_every: Duration::from_secs(20),
            route_every: Duration::from_secs(30),
            lock_lease: Duration::from_secs(30),
            traces: false,
            trace_topic: Self::TRACE_TOPIC.to_owned(),
            state_topic: None,
            // Long enough for a deployment, and for Kubernetes' longest restart backoff.
            handover_max_age: Duration::from_secs(600),
        }
    }

    /// Credentials and TLS. Default: none.
    #[must_use]
    pub fn access(mut self, access: Access) -> Self {
        self.access = access;
        self
    }

    /// Subscribes to all messages of a topic (`"*"` or `""`), or to those with one of these tags
    /// (`"a || b"`). A tag may contain letters, digits and any of `-_.:/`. For anything else, use
    /// [`subscribe_tags`](Self::subscribe_tags) or [`subscribe_sql`](Self::subscribe_sql).
    ///
    /// Tags are case-sensitive, and the group commits past the messages that do not match. Once a
    /// filter has skipped 1,000 messages without a match, health lists an error until its first one.
    ///
    /// All members of a group must have the same subscriptions. A mismatch is a health problem, but
    /// the members stay ready, so that a deploy can change them. A member pauses a topic while a
    /// newer member's filter may select messages that its own would skip.
    #[must_use]
    pub fn subscribe(mut self, topic: impl Into<String>, expression: impl Into<String>) -> Self {
        self.subscriptions.push((topic.into(), Filter::Expression(expression.into())));
        self
    }

    /// Subscribes to the messages with one of these tags, which may contain any character (`"v=2"`).
    #[must_use]
    pub fn subscribe_tags<S: Into<String>>(
        mut self,
        topic: impl Into<String>,
        tags: impl IntoIterator<Item = S>,
    ) -> Self {
        let tags = tags.into_iter().map(Into::into).collect();
        self.subscriptions.push((topic.into(), Filter::Tags(tags)));
        self
    }

    /// Subscribes to the messages whose properties match a SQL92 expression, such as
    /// `"amount > 100 AND TAGS = 'paid'"`. The committed offset advances past the other messages.
    ///
    /// The broker evaluates it, and needs `enablePropertyFilter=true`. An expression that the
    /// broker cannot parse stops the consumer before it reads the topic. A proxy does not validate
    /// it: there, an invalid expression matches every message.
    #[must_use]
    #[doc(alias = "bySql", alias = "SQL92")]
    pub fn subscribe_sql(mut self, topic: impl Into<String>, sql: impl Into<String>) -> Self {
        self.subscriptions.push((topic.into(), Filter::Sql(sql.into())));
        self
    }

    /// How queues are allocated to the group's members. Default: [`Allocation::Averagely`].
    #[must_use]
    pub fn allocation(mut self, allocation: Allocation) -> Self {
        self.allocation = allocation;
        self
    }

    /// Whether the group's retry topic (`%RETRY%group`) is read, too, as Java's consumers do.
    /// Default: yes.
    #[must_use]
    pub fn retries(mut self, read: bool) -> Self {
        self.retries = read;
        self
    }

    /// Where the key of a message comes from. Default: [`KeyFrom::ShardingKey`].
    #[must_use]
    pub fn key(mut self, key: KeyFrom) -> Self {
        self.keys.set_default(key);
        self
    }

    /// Overrides [`key`](Self::key) for one subscribed topic, and for its messages in the group's
    /// retry topic.
    #[must_use]
    pub fn topic_key(mut self, topic: impl Into<String>, key: KeyFrom) -> Self {
        self.keys.set(topic.into(), key);
        self
    }

    /// How a message with an unreadable body is handled. Default: [`Unreadable::Stop`].
    #[must_use]
    pub fn unreadable(mut self, unreadable: Unreadable) -> Self {
        self.unreadable = unreadable;
        self
    }

    /// Whether the filters are expected to match rarely. If so, a filter that has matched none of
    /// a thousand messages is not a problem in the consumer's health. Default: `false`.
    #[must_use]
    pub fn rare_matches(mut self, are_rare: bool) -> Self {
        self.has_rare_matches = are_rare;
        self
    }

    /// The member's client id. Default: a unique one that begins with the host's name.
    ///
    /// An id that is the same after a restart, such as a pod's name, lets a killed member take its
    /// own locks back at once instead of waiting until they expire.
    ///
    /// The id must be unique in the group. A second member with the same id is reported as a health
    /// problem. The second member cannot take the first member's locks, unless it starts while the
    /// first member is disconnected.
    #[must_use]
    pub fn client_id(mut self, client_id: impl Into<String>) -> Self {
        self.client_id = Some(client_id.into());
        self
    }

    /// Stores in this topic which messages are finished above the committed offsets, so that a stop
    /// or rebalance does not redeliver them. Default: none.
    ///
    /// Give each group its own topic, and use the same topic for all members of the group. A
    /// missing topic is created if the broker allows that; otherwise the log shows the `mqadmin`
    /// command. The source ignores this option while the topic is unavailable, or while the group
    /// has a member that does not use the topic. After a change of the filter or the
    /// [key](Self::key), the source also resumes at the committed offsets.
    ///
    /// The member appends `@state-` and a hash to its [client id](Self::client_id).
    #[must_use]
    pub fn state_topic(mut self, topic: impl Into<String>) -> Self {
        self.state_topic = Some(StateTopic { name: topic.into(), is_of_service: false });
        self
    }

    /// How long a record in the [state topic](Self::state_topic) is trusted. Default 10 min. A
    /// group that was stopped for longer resumes at its committed offsets, because another client
    /// may have replayed messages meanwhile.
    #[must_use]
    pub fn handover_max_age(mut self, age: Duration) -> Self {
        self.handover_max_age = age;
        self
    }

    /// How many messages one pull may return, 1 to 32,767. Default 1,024; a broker has a limit of
    /// its own (`maxTransferCountOnMessageInMemory`, 32 unless set). A lagging queue can have
    /// several pulls in flight, as long as their predicted responses together fit the engine's
    /// fetch limits.
    #[must_use]
    pub fn pull_messages(mut self, messages: usize) -> Self {
        self.pull_messages = messages;
        self
    }

    /// How many bytes a pull requests, and how many are decompressed at a time: 1 KiB to 8 MiB.
    /// Default 256 KiB. A broker may ignore this value and apply its own limit.
    #[must_use]
    pub fn pull_bytes(mut self, bytes: usize) -> Self {
        self.pull_bytes = bytes;
        self
    }

    /// The long-poll timeout: how long a broker may hold a pull that finds nothing, 100 ms to 60 s.
    /// Default 1 s. A new message ends the poll at once, but an offset reset does not: see
    /// [`check_every`](Self::check_every).
    ///
    /// Brokers expire long polls every 5 s, so one can last up to 5 s longer.
    #[doc(alias("long_poll"))]
    #[must_use]
    pub fn hold(mut self, hold: Duration) -> Self {
        self.hold = hold;
        self
    }

    /// How often the member checks whether an operator has reset the group's offsets, 50 ms to
    /// 10 min. Default 900 ms, so that a topic's reset is noticed within a second.
    ///
    /// A check costs one or two small requests. It covers each paused queue, and one idle queue of
    /// each topic and broker. A reset of only another idle queue is noticed when that queue's
    /// [long poll](Self::hold) ends, or after ten intervals.
    ///
    /// At the same interval, the member looks up the stored offset of one queue, to detect another
    /// consumer that commits without taking locks.
    #[must_use]
    pub fn check_every(mut self, interval: Duration) -> Self {
        self.check_every = interval;
        self
    }

    /// How long a call waits for its response, 50 ms to 60 s. Default 5 s. A pull also waits while
    /// its response is arriving, and an unlock for at least [`lock_lease`](Self::lock_lease).
    #[must_use]
    pub fn call_timeout(mut self, timeout: Duration) -> Self {
        self.call_timeout = timeout;
        self
    }

    /// The heartbeat interval, 50 ms to 60 s. Default 30 s; a
    /// broker expires a member after 120 s of silence.
    #[must_use]
    pub fn heartbeat_every(mut self, interval: Duration) -> Self {
        self.heartbeat_every = interval;
        self
    }

    /// How often the members are refreshed, 50 ms to 10 min. Default 20 s; a broker's change
    /// notification also triggers a refresh. A proxy sends no notifications, so its member list is
    /// polled twice a second.
    #[must_use]
    pub fn rebalance_every(mut self, interval: Duration) -> Self {
        self.rebalance_every = interval;
        self
    }

    /// How often the routes of topics are refreshed, 50 ms to 10 min. Default 30 s.
    #[must_use]
    pub fn route_every(mut self, interval: Duration) -> Self {
        self.route_every = interval;
        self
    }

    /// For how long a queue's lock is trusted after it was requested, 100 ms to 10 min. Default
    /// 30 s. It must be shorter than the broker's own expiry, 60 s unless the broker is set
    /// otherwise (`rocketmq.broker.rebalance.lockMaxLiveTime`).
    ///
    /// After a master change or a lost connection, the member acquires no new lock on that broker
    /// for this long. Use the same lease for all members.
    #[must_use]
    pub fn lock_lease(mut self, lease: Duration) -> Self {
        self.lock_lease = lease;
        self
    }

    /// Records each listener call in this topic, usually [`TRACE_TOPIC`](Self::TRACE_TOPIC), where
    /// `mqadmin queryMsgTraceById` finds it. Default: off.
    ///
    /// Tracing never delays consumption: records that cannot be sent are dropped, logged, and
    /// counted in [`trace_counters`](crate::RocketMqSource::trace_counters).
    #[must_use]
    #[doc(alias("enableMsgTrace", "customizedTraceTopic"))]
    pub fn message_trace(mut self, topic: impl Into<String>) -> Self {
        (self.traces, self.trace_topic) = (true, topic.into());
        self
    }

    /// Sets an option by its name in the Java client.
    ///
    /// # Errors
    ///
    /// The value is invalid, or the option is unknown.
    ///
    /// ```
    /// use keylane_rocketmq::Config;
    ///
    /// let config = Config::new(["127.0.0.1:9876"], "billing").set("pullBatchSize", "64").unwrap();
    /// let error = config.set("pullBatchSize", "many").unwrap_err();
    /// let expected = r#"option pullBatchSize: "many" is not a non-negative integer"#;
    /// assert_eq!(error.to_string(), expected);
    /// ```
    pub fn set(mut self, name: &str, value: &str) -> Result<Self, Error> {
        let number = || {
            value.trim().parse::<u32>().map_err(|_| {
                Error::configuration(format!(
                    "option {name}: {value:?} is not a non-negative integer"
                ))
            })
        };
        let ms = || number().map(|ms| Duration::from_millis(ms.into()));
        match name {
            "namesrvAddr" => {
                let name_servers = value.split(';').map(|server| server.trim().to_owned());
                Ok(Self { name_servers: name_servers.collect(), ..self })
            }
            "consumerGroup" => Ok(Self { group: value.to_owned(), ..self }),
            "pullBatchSize" => Ok(self.pull_messages(number()? as usize)),
            "pullBatchSizeInBytes" => Ok(self.pull_bytes(number()? as usize)),
            "heartbeatBrokerInterval" => Ok(self.heartbeat_every(ms()?)),
            "pollNameServerInterval" => Ok(self.route_every(ms()?)),
            "mqClientApiTimeout" => Ok(self.call_timeout(ms()?)),
            "brokerSuspendMaxTimeMillis" => Ok(self.hold(ms()?)),
            "enableMsgTrace" => match value.trim().parse() {
                Ok(traces) => Ok(Self { traces, ..self }),
                Err(_) => Err(Error::configuration(format!(
                    "option {name}: {value:?} is neither true nor false"
                ))),
            },
            "customizedTraceTopic" => Ok(Self { trace_topic: value.to_owned(), ..self }),
            "accessKey" => {
                self.access.set_access_key(value);
                Ok(self)
            }
            "secretKey" => {
                self.access.set_secret_key(value);
                Ok(self)
            }
            "securityToken" => Ok(Self { access: self.access.security_token(value), ..self }),
            "useTLS" | "tls.enable" if value.trim() == "false" => Ok(self),
            _ if name == "useTLS" || name.starts_with("tls.") => Err(Error::configuration(
                format!("option {name}: TLS is set up by Config::access, with the feature `tls`"),
            )),
            _ => Err(Error::configuration(format!(
                "option {name} is not known; known are namesrvAddr, consumerGroup, pullBatchSize, \
                 pullBatchSizeInBytes, heartbeatBrokerInterval, pollNameServerInterval, \
                 mqClientApiTimeout, brokerSuspendMaxTimeMillis, accessKey, secretKey, \
                 securityToken, enableMsgTrace, customizedTraceTopic"
            ))),
        }
    }

    pub(crate) fn validate(&self) -> Result<(), Error> {
        parse_name_servers(&self.name_servers)?;
        check_name("group", &self.group, GROUP_MAX)?;
        if self.subscriptions.is_empty() {
            return Err(Error::configuration("subscribe: no topic; at least one is needed"));
        }
        for (index, (topic, filter)) in self.subscriptions.iter().enumerate() {
            check_name("topic", topic, TOPIC_MAX)?;
            if self.subscriptions[..index].iter().any(|(known, _)| known == topic) {
                let error = format!("subscribe: topic {topic:?} is listed twice");
                return Err(Error::configuration(error));
            }
            filter.validate(topic)?;
        }
        let is_subscribed = |topic: &str| self.subscriptions.iter().any(|(name, _)| name == topic);
        if let Some((topic, _)) = self.keys.overrides().find(|(topic, _)| !is_subscribed(topic)) {
            let error = format!("topic_key: topic {topic:?} is not subscribed");
            return Err(Error::configuration(error));
        }
        if self.traces {
            check_name("message_trace: topic", &self.trace_topic, TOPIC_MAX)?;
        }
        if let Some(StateTopic { name, .. }) = &self.state_topic {
            check_name("state_topic", name, TOPIC_MAX)?;
            if *name == self.retry_topic() || is_subscribed(name) {
                return Err(Error::configuration(format!(
                    "state_topic {name:?}: it must not be a consumed topic"
                )));
            }
        }
        if self.client_id.as_deref().is_some_and(|id| id.is_empty() || !is_plain(id)) {
            return Err(Error::configuration("client_id: empty, or with control characters"));
        }
        within("pull_messages", self.pull_messages, 1, 32_767)?;
        within("pull_bytes", self.pull_bytes, 1024, 8 * 1024 * 1024)?;
        let (ms, seconds) = (Duration::from_millis, Duration::from_secs);
        within("hold", self.hold, ms(100), seconds(60))?;
        within("check_every", self.check_every, ms(50), seconds(600))?;
        within("call_timeout", self.call_timeout, ms(50), seconds(60))?;
        within("heartbeat_every", self.heartbeat_every, ms(50), seconds(60))?;
        within("rebalance_every", self.rebalance_every, ms(50), seconds(600))?;
        within("route_every", self.route_every, ms(50), seconds(600))?;
        within("lock_lease", self.lock_lease, ms(100), seconds(600))
    }

    pub(crate) fn retry_topic(&self) -> String {
        retry_topic(&self.group)
    }
}

/// Returns the name of the group's retry topic, which receives messages to retry or to dead-letter.
pub(crate) fn retry_topic(group: &str) -> String {
    format!("{RETRY_PREFIX}{group}")
}

pub(crate) fn check_name(what: &str, name: &str, longest: usize) -> Result<(), Error> {
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"%|-_".contains(&byte);
    if name.is_empty() || name.len() > longest || !name.bytes().all(allowed) {
        return Err(Error::configuration(format!(
            "{what} {name:?}: 1 to {longest} letters, digits or any of % | - _ are allowed"
        )));
    }
    Ok(())
}

fn within<T: PartialOrd + std::fmt::Debug>(
    option: &str,
    value: T,
    min: T,
    max: T,
) -> Result<(), Error> {
    if value < min || value > max {
        let error = format!("{option}: {value:?} is not within {min:?} to {max:?}");
        return Err(Error::configuration(error));
    }
    Ok(())
}

#[cfg(test)]
mod tests;
