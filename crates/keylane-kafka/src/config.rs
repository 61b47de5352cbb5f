//! The source's builder and options, which are validated before any thread or connection exists.
//!
//! Users can set any librdkafka property except those in `OWNED`, which this crate manages.

use std::ops::RangeInclusive;
use std::time::Duration;

use keylane_source::{ProblemReporter, SeekTo};
use rdkafka::ClientConfig;

use crate::properties::{Properties, check_no_nul};
use crate::source::check_poll_interval;
use crate::token::Tokens;
use crate::{ClientProperties, Error, KafkaSource, TokenResult, connections, event_hubs};
pub(crate) use outputs::OutputSettings;
use outputs::Outputs;
pub(crate) use prefetch::Prefetch;

mod outputs;
mod prefetch;

/// Consumer properties that users cannot set, each with the reason.
pub(crate) const OWNED: &[(&str, &str)] = &[
    ("bootstrap.servers", SERVERS),
    ("metadata.broker.list", SERVERS),
    ("group.id", "the group is the second argument of KafkaSource::builder"),
    ("enable.auto.commit", COMMITS),
    ("auto.commit.enable", COMMITS),
    ("auto.commit.interval.ms", COMMITS),
    ("enable.auto.offset.store", COMMITS),
    ("offset.store.method", COMMITS),
    (
        "auto.offset.reset",
        "the start position is set by the consumer's start_from and out_of_range",
    ),
    ("enable.partition.eof", "commits need partition EOF events to pass trailing gaps"),
    ("log.queue", "librdkafka's log goes to the `log` crate"),
    ("statistics.interval.ms", "librdkafka's statistics are not collected"),
];

const SERVERS: &str = "the servers are the first argument of the builder";
const COMMITS: &str = "the engine commits finished messages itself";

/// Properties that differ from librdkafka's defaults, unless the user sets them.
const DEFAULTS: &[(&str, &str)] = &[
    // As in Java's client. A broker does not check a batch when it serves it.
    ("check.crcs", "true"),
    ("client.id", "keylane"),
    // librdkafka has one fetch in flight per broker. A fetch that waits at the end of a partition
    // delays the broker's other partitions for up to this many milliseconds.
    ("fetch.wait.max.ms", "100"),
    // Log why a broker disconnects, for example because it expects TLS.
    ("log.connection.close", "true"),
    // The limit for prefetched messages, across all partitions.
    ("queued.max.messages.kbytes", "16384"),
];

/// Properties that always have these values.
pub(crate) const FIXED: &[(&str, &str)] = &[
    ("enable.auto.commit", "false"),
    ("enable.auto.offset.store", "false"),
    ("auto.offset.reset", "error"),
    ("enable.partition.eof", "true"),
    ("log.queue", "true"),
];

/// The default session timeout of both group protocols.
const SESSION_MS: u64 = 45_000;
pub(crate) const SESSION_DEFAULT: Duration = Duration::from_millis(SESSION_MS);
pub(crate) const SESSION_ALLOWED: RangeInclusive<Duration> =
    Duration::from_secs(1)..=Duration::from_secs(24 * 3_600);

/// The brokers' default for `offset.metadata.max.bytes`.
const METADATA_MAX: usize = 4_096;

/// Which partitions a source reads.
#[derive(Debug, Clone)]
pub(crate) enum Topics {
    /// The group assigns the partitions of these topics. Patterns begin with `^`.
    Subscribe(Vec<String>),
    /// Exactly these partitions, without group membership.
    Assign(Vec<(String, u32)>),
}

/// Builds a [`KafkaSource`].
#[derive(Debug, Clone)]
pub struct KafkaSourceBuilder {
    servers: String,
    group: String,
    topics: Vec<Topics>,
    properties: Properties,
    headers: bool,
    metadata_max: Option<usize>,
    revoke_bound: Option<Duration>,
    broker_session_timeout: Option<Duration>,
    outputs: Outputs,
    default_start: SeekTo,
    requires_offsets: bool,
    uses_group: bool,
}

/// The source's options, other than librdkafka's configuration.
#[derive(Debug, Clone)]
pub(crate) struct Options {
    pub(crate) group: String,
    /// `false` for a reader that neither commits nor starts at the group's offsets.
    pub(crate) uses_group: bool,
    pub(crate) topics: Topics,
    /// The start position from `auto.offset.reset` in a properties file.
    pub(crate) default_start: SeekTo,
    /// Whether that property is `none`, and the consumer sets no start position.
    pub(crate) requires_offsets: bool,
    pub(crate) headers: bool,
    pub(crate) metadata_max: usize,
    /// The minimum time between the response to a commit request and the next request.
    pub(crate) commit_pause: Duration,
    /// How long a revoke waits by default. The engine can extend the wait up to `revoke_max`.
    pub(crate) revoke_bound: Duration,
    pub(crate) revoke_max: Duration,
    /// The name of the setting with which the user can raise `revoke_max`.
    pub(crate) revoke_setting: &'static str,
    /// How long the coordinator keeps a member that sends no heartbeats. With KIP-848, it is
    /// updated from the broker's setting.
    pub(crate) session: Duration,
    pub(crate) broker_session_timeout: Option<Duration>,
    pub(crate) poll_interval: Duration,
    /// How often to wake librdkafka for timely heartbeats. `None` if its 1 s timer is enough.
    pub(crate) nudge_every: Option<Duration>,
    pub(crate) fetch_wait: Duration,
    pub(crate) socket_timeout: Duration,
    /// The highest syslog level of the lines that are passed on to the `log` crate.
    pub(crate) log_level: i32,
    /// The longest time that `poll` sleeps without polling librdkafka.
    pub(crate) park_max: Duration,
    pub(crate) read_committed: bool,
    pub(crate) servers: String,
    /// Whether the group uses KIP-848, where the broker assigns the partitions.
    pub(crate) new_protocol: bool,
    pub(crate) has_rack_refresh: bool,
    pub(crate) prefetch: Prefetch,
    pub(crate) properties: Properties,
    pub(crate) problems: ProblemReporter,
}

impl KafkaSourceBuilder {
    pub(crate) fn new(servers: String, group: String) -> Self {
        let (topics, properties) = (Vec::new(), Properties::default());
        Self {
            servers,
            group,
            topics,
            properties,
            headers: true,
            metadata_max: None,
            revoke_bound: None,
            broker_session_timeout: None,
            outputs: Outputs::default(),
            default_start: SeekTo::Earliest,
            requires_offsets: false,
            uses_group: true,
        }
    }

    /// Joins the group, and reads the assigned partitions of these topics.
    ///
    /// Partitions that are added to a topic later are found at the next refresh of metadata
    /// (`topic.metadata.refresh.interval.ms`, default 20 s).
    #[must_use]
    pub fn subscribe<T: Into<String>>(mut self, topics: impl IntoIterator<Item = T>) -> Self {
        self.topics.push(Topics::Subscribe(topics.into_iter().map(Into::into).collect()));
        self
    }

    /// Subscribes to every topic that matches a regular expression, which must start with `^`.
    ///
    /// The classic protocol matches a prefix of the name, and KIP-848 the whole name: `^orders` includes
    /// `orders-eu` only in the former. End the pattern with `$` or `.*` to get the same topics in
    /// both.
    ///
    /// The pattern omits the topic of the consumer's [dead letters](crate::KafkaDeadLetters).
    #[must_use]
    pub fn subscribe_pattern(mut self, pattern: impl Into<String>) -> Self {
        self.topics.push(Topics::Subscribe(vec![pattern.into()]));
        self
    }

    /// Reads exactly these `(topic, partition)` pairs without joining the group, which is used only
    /// for commits. The partitions are revoked and assigned again only if the client has to be
    /// replaced.
    #[must_use]
    pub fn assign<T: Into<String>>(
        mut self,
        partitions: impl IntoIterator<Item = (T, u32)>,
    ) -> Self {
        let all = partitions.into_iter().map(|(topic, partition)| (topic.into(), partition));
        self.topics.push(Topics::Assign(all.collect()));
        self
    }

    /// Sets a property of librdkafka (see its CONFIGURATION.md). The last value of a name wins.
    ///
    /// These defaults differ from librdkafka's:
    ///
    /// - `check.crcs` is `true`, and `client.id` is `keylane`.
    /// - `fetch.queue.backoff.ms` is 1 and at most 10, and `queued.min.messages` is at most 256. The
    ///   source buffers messages itself, and decides after each large response what to fetch next.
    ///
    /// - `fetch.max.bytes` is a sixteenth of the prefetch limit. Larger messages are still fetched.
    ///
    /// - `fetch.wait.max.ms` is 100, because a fetch that waits at the end of one partition blocks
    ///   the broker's other partitions.
    ///
    /// - `heartbeat.interval.ms` is limited to a quarter of `session.timeout.ms`, even if you set it.
    ///
    /// - `log.connection.close` is `true`, so that a disconnect has a reason.
    ///
    /// - `metadata.recovery.strategy` is `none`, because librdkafka's rebootstrap can deadlock a
    ///   consumer. Unless you set it, the source returns to the bootstrap servers itself.
    ///
    /// - `queued.max.messages.kbytes` is 16384. It limits prefetching across all partitions; the
    ///   source buffers three to five times as much during a catch-up.
    ///
    /// As in librdkafka, `isolation.level` is `read_committed`.
    ///
    /// # Errors
    ///
    /// [`build`](Self::build) rejects unknown properties, those that this crate manages (commits,
    /// offset reset, partition EOF, statistics) under any alias, and a property that is set under
    /// two aliases.
    #[must_use]
    pub fn set(mut self, property: impl Into<String>, value: impl Into<String>) -> Self {
        let property = property.into();
        let value = value.into();
        self.outputs.share(&property, &value);
        self.properties.set(property, value);
        self
    }

    /// Sets the consumer properties of a `client.properties` file; a later [`set`](Self::set) overrides
    /// them. The file's servers and group are used only if the builder's argument was empty.
    #[must_use]
    pub fn properties(mut self, file: &ClientProperties) -> Self {
        if self.servers.is_empty() {
            self.servers.extend(file.servers());
        }
        if self.group.is_empty() {
            self.group.extend(file.group());
        }
        if file.start().is_some() || file.requires_offsets() {
            self.default_start = file.start().unwrap_or(SeekTo::Earliest);
            self.requires_offsets = file.requires_offsets();
        }
        for (name, value) in file.producer() {
            self.outputs.share(name, value);
        }
        file.consumer().fold(self, |builder, (name, value)| builder.set(name, value))
    }

    /// Authenticates with OAUTHBEARER, using tokens from this function. It is called on its own
    /// thread, and again before each token expires. Set `security.protocol` to `sasl_ssl`.
    ///
    /// Tokens of an OIDC provider need no function: set `sasl.oauthbearer.method` to `oidc`, with the
    /// feature `oidc`.
    ///
    /// ```no_run
    /// use keylane_kafka::{KafkaSource, OauthToken};
    /// # fn signed() -> Result<(String, std::time::SystemTime), std::io::Error> {
    /// #     Ok((String::new(), std::time::SystemTime::now()))
    /// # }
    ///
    /// let source = KafkaSource::builder("b-1.example.amazonaws.com:9098", "billing")
    ///     .subscribe(["orders"])
    ///     .set("security.protocol", "sasl_ssl")
    ///     .oauth_token(|| {
    ///         let (token, expires_at) = signed()?;
    ///         Ok(OauthToken::new(token, expires_at))
    ///     });
    /// ```
    #[must_use]
    pub fn oauth_token(mut self, next: impl Fn() -> TokenResult + Send + Sync + 'static) -> Self {
        self.properties.set_tokens(Tokens::new(next));
        self
    }

    /// Limits how long a rebalance waits for running calls and the last commit, before the partition
    /// is reported as lost. It must be below `max.poll.interval.ms`.
    ///
    /// Default: as long as the engine requests, up to 90 % of that property.
    /// librdkafka fetches no partition while the rebalance waits.
    #[must_use]
    pub fn revoke_bound(mut self, bound: Duration) -> Self {
        self.revoke_bound = Some(bound);
        self
    }

    /// With KIP-848, sets the broker's `group.consumer.session.timeout.ms`, from 1 s to 24 h. Set
    /// it if the client lacks the ACL DescribeConfigs to read the group's configuration. If the
    /// client can read it, the shorter of the two values applies. With neither value, the source
    /// assumes 45 s and logs a warning.
    ///
    /// No call starts once the coordinator has accepted no heartbeat for this long, or for
    /// `max.poll.interval.ms` if that is shorter; it must be at least half of this timeout. If the
    /// broker's real timeout is shorter than this value, calls can start after another member has
    /// taken over. If the real timeout is longer, a static restart and `stop_at_end` wait too
    /// briefly for a killed member. The classic protocol uses the property `session.timeout.ms`,
    /// and rejects this option.
    #[must_use]
    pub fn broker_session_timeout(mut self, timeout: Duration) -> Self {
        self.broker_session_timeout = Some(timeout);
        self
    }

    /// Whether message headers are read. Default: true.
    ///
    /// librdkafka allocates memory to parse headers, even if a message has none, so turning this
    /// off saves CPU time on small messages. [`Message::headers`](keylane_source::Message::headers)
    /// is then empty, and dead letters lose the original headers.
    #[must_use]
    pub fn headers(mut self, read: bool) -> Self {
        self.headers = read;
        self
    }

    /// The size limit of commit metadata, in characters. Default 4,096, like the broker's
    /// `offset.metadata.max.bytes`, and 1,024 on Azure Event Hubs. The source lowers the limit if
    /// the broker rejects metadata as too long.
    ///
    /// The engine lists finished messages above the committed offset there, so that a restart does
    /// not redeliver them. The last 32 characters identify the topic and its messages, so that
    /// none is skipped after a recreation or a truncation. A limit of 0 disables both.
    #[must_use]
    pub fn metadata_max(mut self, characters: usize) -> Self {
        self.metadata_max = Some(characters);
        self
    }

    /// Opens fixed partitions without looking up the group's offsets, which would need an ACL.
    pub(crate) fn without_committed_offsets(mut self) -> Self {
        self.uses_group = false;
        self
    }

    /// Returns a read-only copy of these settings, for reading only these partitions.
    pub(crate) fn outside_group(&self, partitions: Vec<(String, u32)>) -> Self {
        let topics = vec![Topics::Assign(partitions)];
        let mut builder = Self { topics, uses_group: false, ..self.clone() };
        drop(builder.take_outputs());
        builder.set("allow.auto.create.topics", "false")
    }

    /// Validates the configuration and creates the client, which joins the group when it is polled.
    ///
    /// # Errors
    ///
    /// Fails if a property or argument is invalid. The error names it and the allowed values, and
    /// never shows a value that may be secret.
    pub fn build(mut self) -> Result<KafkaSource, Error> {
        let outputs = self.take_outputs();
        let mut options = self.options()?;
        options.properties = self.properties.for_client(&self.servers)?;
        let tokens = options.properties.tokens();
        let outputs = outputs(&options);
        let opened = KafkaSource::open(&self.client_config(), options, tokens, outputs);
        opened.map_err(|error| self.properties.name_files(error))
    }

    pub(crate) fn options(&self) -> Result<Options, Error> {
        check_servers(&self.servers)?;
        if self.group.is_empty() {
            return Err(Error::new("the group is empty: commits need a group.id"));
        }
        check_no_nul("the group", &self.group)?;
        self.properties.check(OWNED)?;
        let (revoke_bound, revoke_max, revoke_setting) = self.checked_revoke_bounds()?;
        let (session, poll_interval) =
            (self.session()?, self.limit("max.poll.interval.ms", 300_000)?);
        let (topics, new_protocol) = (self.topics()?, self.has("group.protocol", "consumer"));
        let is_classic = !new_protocol && matches!(topics, Topics::Subscribe(_));
        if new_protocol && matches!(topics, Topics::Subscribe(_)) {
            check_poll_interval(poll_interval, session)?;
        }
        let log_level = self.number("log_level").unwrap_or(6);
        let millis =
            |name, default: u32| Duration::from_millis(self.number(name).unwrap_or(default).into());
        let (metadata_max, commit_pause) = match event_hubs::is_named_by(&self.servers) {
            true => (event_hubs::METADATA_MAX, event_hubs::COMMIT_PAUSE),
            false => (METADATA_MAX, Duration::ZERO),
        };
        Ok(Options {
            group: self.group.clone(),
            uses_group: self.uses_group,
            prefetch: Prefetch::of(&self.properties),
            topics,
            default_start: self.default_start,
            requires_offsets: self.requires_offsets,
            headers: self.headers,
            metadata_max: self.metadata_max.unwrap_or(metadata_max),
            commit_pause,
            revoke_bound,
            revoke_max,
            revoke_setting,
            session,
            broker_session_timeout: self.broker_session_timeout,
            poll_interval,
            nudge_every: (is_classic && session < Duration::from_secs(8)).then(|| session / 16),
            fetch_wait: millis("fetch.wait.max.ms", 100),
            socket_timeout: millis("socket.timeout.ms", 60_000),
            log_level: if self.properties.get("debug").is_some() { 7 } else { log_level },
            park_max: (poll_interval / 4).min(Duration::from_secs(1)),
            read_committed: !self.has("isolation.level", "read_uncommitted"),
            servers: self.servers.clone(),
            new_protocol,
            has_rack_refresh: self.has_rack_refresh(),
            properties: self.properties.clone(),
            problems: ProblemReporter::default(),
        })
    }

    fn topics(&self) -> Result<Topics, Error> {
        let mut topics = match &self.topics[..] {
            [] => return Err(Error::new("nothing to read: call subscribe or assign")),
            [one] => one.clone(),
            all => merge_subscriptions(all)?,
        };
        match &topics {
            Topics::Subscribe(names) if !names.is_empty() => {
                names.iter().try_for_each(|name| check_topic(name))?;
            }
            Topics::Assign(partitions) if !partitions.is_empty() => {
                for (topic, partition) in partitions {
                    check_topic(topic)?;
                    if i32::try_from(*partition).is_err() {
                        let text =
                            format!("partition {partition} of {topic}: must be within 0..=2^31-1");
                        return Err(Error::new(text));
                    }
                }
            }
            _ => return Err(Error::new("nothing to read: the list of topics is empty")),
        }
        if let Topics::Assign(partitions) = &mut topics {
            // librdkafka rejects a list with a duplicate.
            partitions.sort_unstable();
            partitions.dedup();
        }
        Ok(topics)
    }

    fn session(&self) -> Result<Duration, Error> {
        match (self.broker_session_timeout, self.has("group.protocol", "consumer")) {
            (None, true) => Ok(SESSION_DEFAULT),
            (None, false) => self.limit("session.timeout.ms", SESSION_MS),
            (Some(timeout), true) if SESSION_ALLOWED.contains(&timeout) => Ok(timeout),
            (Some(timeout), true) => Err(Error::new(format!(
                "broker_session_timeout is {timeout:?}: expected 1 s to 24 h"
            ))),
            (Some(_), false) => Err(Error::new(
                "broker_session_timeout needs group.protocol=consumer: set session.timeout.ms",
            )),
        }
    }

    fn checked_revoke_bounds(&self) -> Result<(Duration, Duration, &'static str), Error> {
        // librdkafka keeps sending heartbeats while a revoke waits, so the session is no limit.
        const SETTING: &str = "max.poll.interval.ms";
        let limit = self.limit(SETTING, 300_000)?;
        match self.revoke_bound {
            None => Ok(((limit / 2).min(Duration::from_secs(10)), limit / 10 * 9, SETTING)),
            Some(bound) if bound < limit => Ok((bound, bound, "revoke_bound")),
            Some(bound) => Err(Error::new(format!(
                "revoke_bound is {bound:?}: it must be below {SETTING}, which is {limit:?}"
            ))),
        }
    }

    /// Whether the source refreshes metadata itself, to avoid rebalances while a broker is down.
    fn has_rack_refresh(&self) -> bool {
        self.properties.get("client.rack").is_some_and(|rack| !rack.is_empty())
            && self.properties.get(connections::REFRESH).is_none()
            && !self.has("group.protocol", "consumer")
            && matches!(self.topics.first(), Some(Topics::Subscribe(_)))
    }

    /// Whether a property has this value. Like librdkafka, the comparison ignores case.
    fn has(&self, name: &str, value: &str) -> bool {
        self.properties.get(name).is_some_and(|set| set.eq_ignore_ascii_case(value))
    }

    /// Parses a property as milliseconds. Only plain decimal numbers are accepted, because
    /// librdkafka also reads octal and hexadecimal, ignores trailing text, and truncates to 32
    /// bits.
    fn limit(&self, name: &str, default_ms: u64) -> Result<Duration, Error> {
        let Some(value) = self.properties.get(name) else {
            return Ok(Duration::from_millis(default_ms));
        };
        match value.parse::<u32>() {
            Ok(ms @ 1..=0x7fff_ffff) if value.starts_with(|digit| digit != '0' && digit != '+') => {
                Ok(Duration::from_millis(ms.into()))
            }
            _ => Err(Error::new(format!(
                "{name} is {value:?}: expected 1 to 2147483647 milliseconds"
            ))),
        }
    }

    fn number<T: std::str::FromStr>(&self, name: &str) -> Option<T> {
        self.properties.get(name)?.parse().ok()
    }

    pub(crate) fn client_config(&self) -> ClientConfig {
        let mut defaults = DEFAULTS.to_vec();
        if event_hubs::is_named_by(&self.servers) {
            defaults.extend(event_hubs::CLIENT_DEFAULTS);
        }
        let mut config = self.properties.config(&defaults, FIXED);
        config.set("bootstrap.servers", &self.servers).set("group.id", &self.group);
        // A join waits for the other members, for up to the poll interval.
        let join_max = self.limit("max.poll.interval.ms", 300_000).unwrap_or_default();
        connections::limit_idleness(&mut config, join_max);
        connections::refresh_often(&mut config, self.has_rack_refresh());
        // Cap the interval: a classic heartbeat is confirmed only when the next one is sent.
        let interval = self.limit("heartbeat.interval.ms", 3_000).ok();
        if let Some((interval, session)) = interval.zip(self.session().ok())
            && interval > session / 4
            && !self.has("group.protocol", "consumer")
        {
            config.set("heartbeat.interval.ms", (session / 4).as_millis().max(1).to_string());
        }
        config
    }
}

fn merge_subscriptions(all: &[Topics]) -> Result<Topics, Error> {
    let mut names = Vec::new();
    for topics in all {
        match topics {
            Topics::Subscribe(more) => names.extend(more.iter().cloned()),
            _ => {
                return Err(Error::new(
                    "subscribe and assign exclude each other, and assign is called once",
                ));
            }
        }
    }
    Ok(Topics::Subscribe(names))
}

fn check_topic(name: &str) -> Result<(), Error> {
    if name.is_empty() {
        return Err(Error::new("a topic's name is empty"));
    }
    check_no_nul("a topic's name", name)
}

pub(crate) fn is_topic_name(name: &str) -> bool {
    (1..=249).contains(&name.len()) && !name.contains('\0')
}

pub(crate) fn check_servers(servers: &str) -> Result<(), Error> {
    if servers.is_empty() {
        return Err(Error::new(
            "the list of servers is empty: host:port[,host:port...] is expected",
        ));
    }
    check_no_nul("the list of servers", servers)
}

#[cfg(test)]
mod tests;
