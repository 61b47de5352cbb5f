//! The producer's builder, and its defaults for librdkafka.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::RwLock;
use rdkafka::ClientConfig;
use rdkafka::config::RDKafkaLogLevel;

use super::client::{Deliveries, ErasedProducer, FirstFailure, Observers, start};
use super::{KafkaProducer, Shared, Sibling, idempotence};
use crate::config::check_servers;
use crate::native::Partitioner;
use crate::outputs::tally::Tally;
use crate::properties::{ClientProperties, Properties, check_no_nul, config_error};
use crate::token::{TokenResult, Tokens};
use crate::transactions::{Activity, DEBUG_CONTEXTS};
use crate::{Error, event_hubs};

/// Producer properties that users cannot set, each with the reason.
pub(crate) const OWNED: &[(&str, &str)] = &[
    ("bootstrap.servers", "the servers are the argument of KafkaProducer::builder"),
    ("metadata.broker.list", "the servers are the argument of KafkaProducer::builder"),
    ("transactional.id", "it is the second argument of KafkaSourceBuilder::outputs"),
    ("log.queue", "librdkafka's log goes to the `log` crate"),
    ("statistics.interval.ms", "librdkafka's statistics are not collected"),
];

/// Properties that differ from librdkafka's defaults, unless the user sets them.
const DEFAULTS: &[(&str, &str)] = &[
    ("client.id", "keylane"),
    // Idempotence keeps each key's order and prevents duplicates when a request is retried.
    ("enable.idempotence", "true"),
    // Match the Java producer: partition by murmur2 of the key, or randomly without a key.
    ("partitioner", "murmur2_random"),
    // A caller waits for its message, so a linger would add to each call. Messages still share a
    // request if they arrive while the connection is busy.
    ("linger.ms", "0"),
    // Leave the size limit to the topic. librdkafka's default of 1,000,000 is below the defaults of
    // both the Java producer and topics. `batch.size` still limits batches.
    ("message.max.bytes", "1000000000"),
];

/// The linger for a stream of messages that nobody waits for singly. It is librdkafka's default.
pub(crate) const BULK_LINGER: (&str, &str) = ("linger.ms", "5");

/// For outputs, a message that a topic with default settings would refuse is rejected locally.
const OUTPUT_BYTES_MAX: (&str, &str) = ("message.max.bytes", "1000000");

/// Additional defaults for a transactional producer.
const TRANSACTIONAL: &[(&str, &str)] = &[
    // Readers wait this long for the transaction of a crashed process.
    ("transaction.timeout.ms", "10000"),
    OUTPUT_BYTES_MAX,
    // A transaction that closely follows another is refused until the coordinator has finished that
    // one, which takes milliseconds. The backoff doubles with each retry.
    ("retry.backoff.ms", "10"),
];

/// librdkafka's default for `batch.size`.
const BATCH_BYTES: usize = 1_000_000;

/// An upper bound on a message's size in addition to its key, payload and headers.
const OVERHEAD: usize = 1_000;

/// How long a message is retried. A listener's message that is stored after its member has lost the
/// partition can overtake those of the next owner, so this is well below the session timeout (45 s).
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(10);

/// The same for `send_all`. A broker's quota stalls a fast producer for up to 11 s at a time, and a
/// crashed broker's partitions have no leader for about as long.
const BULK_TIMEOUT: Duration = Duration::from_secs(30);

/// How long an unknown topic is taken for a new one. It is below [`MESSAGE_TIMEOUT`], so that a send
/// fails with the topic's error instead of a timeout.
const PROPAGATION_MAX: (&str, &str) = ("topic.metadata.propagation.max.ms", "5000");

/// Builds a [`KafkaProducer`].
#[derive(Debug, Clone)]
pub struct KafkaProducerBuilder {
    servers: String,
    properties: Properties,
}

impl KafkaProducerBuilder {
    pub(crate) fn new(servers: String, properties: Properties) -> Self {
        Self { servers, properties }
    }

    /// Sets a librdkafka property. These defaults differ from librdkafka's: `enable.idempotence` is
    /// `true`, `partitioner` is `murmur2_random` (as in the Java client), `message.max.bytes` is
    /// 1000000000 (so the topic's limit applies), `linger.ms` is 0 (5 for `send_all`),
    /// `message.timeout.ms` is 10000 (30000 for `send_all`) plus any `linger.ms` that you set,
    /// `topic.metadata.propagation.max.ms` is 5000, and `client.id` is `keylane`.
    ///
    /// Unless `enable.idempotence` is set explicitly, `acks=0`, `acks=1` or `retries=0` turns
    /// idempotence off, with a warning.
    #[must_use]
    pub fn set(mut self, property: impl Into<String>, value: impl Into<String>) -> Self {
        self.properties.set(property.into(), value.into());
        self
    }

    /// Like [`set`](Self::set), but if the property is already set under an alias, overwrites that
    /// entry.
    pub(crate) fn replace(self, property: &str, value: &str) -> Self {
        let name = self.properties.find(property).map_or(property, |(name, _)| name).to_owned();
        self.set(name, value)
    }

    /// Like [`set`](Self::set), unless the property is already set under any alias.
    pub(crate) fn set_default(self, property: &str, value: &str) -> Self {
        if self.properties.find(property).is_some() { self } else { self.set(property, value) }
    }

    pub(super) fn has_weak_acks(&self) -> bool {
        idempotence::weak_acks(&self.properties).is_some()
    }

    /// Replaces weak `acks`. Idempotence stays off, because the broker may not allow it.
    pub(super) fn with_all_acks(self) -> Self {
        self.replace("acks", "all")
            .set_default("enable.idempotence", "false")
            .set_default(idempotence::IN_FLIGHT, "1")
    }

    pub(crate) fn partitioner(&self) -> Partitioner {
        Partitioner::named(self.properties.find("partitioner").map_or("", |(_, name)| name))
    }

    pub(crate) fn compresses(&self) -> bool {
        let codec = self.properties.find("compression.type");
        codec.is_some_and(|(_, codec)| !codec.eq_ignore_ascii_case("none"))
    }

    pub(crate) fn batch_bytes(&self) -> usize {
        self.properties
            .get("batch.size")
            .and_then(|bytes| bytes.parse().ok())
            .unwrap_or(BATCH_BYTES)
    }

    /// Lowers `batch.size` to a quarter, and returns the new value.
    pub(crate) fn shrink_batches(&mut self) -> usize {
        let bytes = self.batch_bytes().min(BATCH_BYTES).div_ceil(4);
        self.properties.set("batch.size".to_owned(), bytes.to_string());
        bytes
    }

    /// Configures the producer for single messages that are too large without compression. A
    /// topic's limit applies after compression, so their original producer may have compressed them.
    pub(crate) fn compressing(self) -> Self {
        self.replace("linger.ms", "0")
            .replace("compression.type", "zstd")
            .replace("compression.level", "12")
    }

    /// Sets the producer properties of a `client.properties` file; a later [`set`](Self::set) overrides
    /// them. The file's servers are used only if the builder's argument was empty.
    #[must_use]
    pub fn properties(mut self, file: &ClientProperties) -> Self {
        if self.servers.is_empty() {
            self.servers.extend(file.servers());
        }
        file.producer().fold(self, |builder, (name, value)| builder.set(name, value))
    }

    /// Validates the configuration and creates the client.
    ///
    /// # Errors
    ///
    /// Fails if a property is invalid. The error names it and the allowed values, and never shows a
    /// value that may be secret.
    pub fn build(self) -> Result<KafkaProducer, Error> {
        self.start(&self.plain_config()?, Observers::default())
    }

    /// Configures the producer for `send_all`. librdkafka has no timeout per message.
    pub(super) fn for_bulks(self) -> Self {
        self.with_default_timeout(BULK_TIMEOUT).set_default(BULK_LINGER.0, BULK_LINGER.1)
    }

    /// Limits how long a message is retried after its linger, even if the user has set a longer time.
    pub(crate) fn with_timeout_max(self, timeout: Duration) -> Self {
        let most = (timeout + self.linger()).as_millis();
        let set = self.properties.find("message.timeout.ms").and_then(|(_, ms)| ms.parse().ok());
        // For librdkafka, zero is no limit.
        let timeout_ms = set.filter(|ms| (1..most).contains(ms)).unwrap_or(most);
        self.replace("message.timeout.ms", &timeout_ms.to_string())
    }

    fn with_default_timeout(self, timeout: Duration) -> Self {
        let timeout_ms = (timeout + self.linger()).as_millis().to_string();
        self.set_default("message.timeout.ms", &timeout_ms)
    }

    pub(super) fn plain_config(&self) -> Result<ClientConfig, Error> {
        let builder = self.clone().with_default_timeout(MESSAGE_TIMEOUT);
        let mut config =
            builder.set_default(PROPAGATION_MAX.0, PROPAGATION_MAX.1).client_config()?;
        idempotence::reconcile(&self.properties, &mut config, false);
        Ok(config)
    }

    /// Returns the `linger.ms` that the user has set, or zero.
    pub(super) fn linger(&self) -> Duration {
        let set = self.properties.find("linger.ms").and_then(|(_, ms)| ms.parse::<f32>().ok());
        // librdkafka rejects a value above 15 minutes, with an error that names the property.
        let seconds = set.map_or(0.0, |ms| ms.clamp(0.0, 900_000.0) / 1_000.0);
        Duration::try_from_secs_f32(seconds).unwrap_or_default()
    }

    fn start(&self, config: &ClientConfig, observers: Observers) -> Result<KafkaProducer, Error> {
        let first_failure = Arc::default();
        let client = RwLock::new(self.start_client(config, &first_failure, observers)?);
        Ok(KafkaProducer {
            shared: Arc::new(Shared {
                client,
                first_failure,
                builder: self.clone(),
                bulks: Sibling::default(),
            }),
        })
    }

    pub(super) fn start_client(
        &self,
        config: &ClientConfig,
        first_failure: &FirstFailure,
        observers: Observers,
    ) -> Result<Arc<dyn ErasedProducer>, Error> {
        let is_idempotent = config.get("enable.idempotence").is_some_and(idempotence::is_enabled);
        let properties = self.properties.for_client(&self.servers)?;
        let inner = match properties.tokens() {
            None => start::<false>(
                config,
                Deliveries::new(first_failure, &properties, is_idempotent, observers),
            ),
            Some(_) => start::<true>(
                config,
                Deliveries::new(first_failure, &properties, is_idempotent, observers),
            ),
        };
        inner.map(Arc::from).map_err(|error| {
            let error = Error::new(format!("create the Kafka producer: {}", config_error(&error)));
            self.properties.name_files(error)
        })
    }

    /// Authenticates with OAUTHBEARER, like
    /// [`KafkaSourceBuilder::oauth_token`](crate::KafkaSourceBuilder::oauth_token). The function is
    /// called on the producer's thread.
    #[must_use]
    pub fn oauth_token(mut self, next: impl Fn() -> TokenResult + Send + Sync + 'static) -> Self {
        self.properties.set_tokens(Tokens::new(next));
        self
    }

    /// Creates a transactional producer with this transactional id.
    pub(crate) fn build_transactional(
        &self,
        id: &str,
        activity: &Arc<Activity>,
    ) -> Result<KafkaProducer, Error> {
        check_no_nul("the transactional id", id)?;
        let mut config = self.transactional_config()?;
        idempotence::reconcile(&self.properties, &mut config, true);
        config.set("transactional.id", id);
        let contexts = config.get("debug").into_iter().chain([DEBUG_CONTEXTS]);
        let contexts: Vec<_> = contexts.filter(|context| !context.is_empty()).collect();
        config.set("debug", contexts.join(",")).set_log_level(RDKafkaLogLevel::Debug);
        config.set("log.connection.close", "true"); // The only sign that a request was resent.
        self.start(&config, Observers { activity: Some(Arc::clone(activity)), tally: None })
    }

    /// Creates a producer for outputs without transactions, which stores nothing behind a refused
    /// message.
    pub(crate) fn build_gapless(
        &self,
        activity: &Arc<Activity>,
        tally: &Arc<Tally>,
    ) -> Result<KafkaProducer, Error> {
        // The engine's budget bounds the outputs, so enqueueing them never has to wait.
        let builder = self
            .clone()
            .set_default(OUTPUT_BYTES_MAX.0, OUTPUT_BYTES_MAX.1)
            .set_default(PROPAGATION_MAX.0, PROPAGATION_MAX.1)
            .replace("queue.buffering.max.messages", "0")
            .replace("queue.buffering.max.kbytes", &i32::MAX.to_string());
        let builder =
            if self.properties.get("enable.idempotence").is_none_or(idempotence::is_enabled) {
                builder.replace("enable.gapless.guarantee", "true")
            } else {
                builder.replace("acks", "all").replace(idempotence::IN_FLIGHT, "1")
            };
        let mut config = builder.client_config()?;
        idempotence::reconcile(&builder.properties, &mut config, true);
        let activity = Some(Arc::clone(activity));
        builder.start(&config, Observers { activity, tally: Some(Arc::clone(tally)) })
    }

    /// Returns the size of the largest output that the producer accepts.
    pub(crate) fn output_max(&self) -> Result<usize, Error> {
        let native = self.transactional_config()?.create_native_config();
        let most = native.and_then(|config| config.get("message.max.bytes"));
        let most = most.map_err(|error| Error::new(config_error(&error)))?;
        Ok(most.parse::<usize>().unwrap_or(usize::MAX).saturating_sub(OVERHEAD))
    }

    pub(crate) fn transaction_timeout(&self) -> Duration {
        let set = self.properties.get("transaction.timeout.ms").and_then(|ms| ms.parse().ok());
        Duration::from_millis(set.unwrap_or(10_000))
    }

    fn transactional_config(&self) -> Result<ClientConfig, Error> {
        let mut config = self.client_config()?;
        let set = self.properties.config(TRANSACTIONAL, &[]);
        for (name, _) in TRANSACTIONAL {
            if let Some(value) = set.get(name) {
                config.set(*name, value);
            }
        }
        // Close idle connections early. A producer may be replaced while it waits for a group
        // coordinator (see `transactions::offsets`), and it then terminates only when a connection
        // opens or closes. The idle limit is the transaction timeout plus the 2 s of jitter that
        // librdkafka may subtract. So the limit never interrupts a running transaction.
        if self.properties.get("connections.max.idle.ms").is_none() {
            let idle_ms = (self.transaction_timeout().as_millis() + 2_000).min(i32::MAX as u128);
            config.set("connections.max.idle.ms", idle_ms.to_string());
        }
        Ok(config)
    }

    pub(crate) fn client_config(&self) -> Result<ClientConfig, Error> {
        check_servers(&self.servers)?;
        self.properties.check(OWNED)?;
        let mut defaults = DEFAULTS.to_vec();
        if event_hubs::is_named_by(&self.servers) {
            defaults.extend(event_hubs::PRODUCER_DEFAULTS);
        }
        let mut config = self.properties.config(&defaults, &[]);
        config.set("bootstrap.servers", &self.servers);
        crate::connections::limit_idleness(&mut config, Duration::ZERO);
        // Dead letters and redrives need a delivery report for successful messages too.
        if config.get("delivery.report.only.error").is_some() {
            config.set("delivery.report.only.error", "false");
        }
        Ok(config)
    }
}
