//! A producer that partitions by key. It is used for dead letters, outputs, filling topics and
//! examples.

use std::ffi::{CString, c_int};
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use keylane_source::{QueueId, SourceError};
use parking_lot::{Mutex, RwLock};
use rdkafka::ClientConfig;
use rdkafka::config::RDKafkaLogLevel;
use rdkafka::error::{KafkaError, RDKafkaErrorCode};

use crate::config::{check_servers, is_topic_name};
use crate::native::Code;
use crate::properties::{ClientProperties, Properties, check_no_nul, config_error};
use crate::token::{TokenResult, Tokens};
use crate::transactions::{Activity, DEBUG_CONTEXTS, Failure, Step};
use crate::{Error, acl, event_hubs};

mod client;
mod failures;
pub(crate) mod groups;
mod idempotence;
mod receipt;
mod record;

use client::{Deliveries, Delivery, ErasedProducer, start};
use failures::{Failed, Failures, Sender};
use receipt::Receipt;
pub use record::Record;
use record::raw_record;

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
    ("linger.ms", "5"),
    // Leave the size limit to the topic. librdkafka's default of 1,000,000 is below the defaults of
    // both the Java producer and topics. `batch.size` still limits batches.
    ("message.max.bytes", "1000000000"),
];

/// Additional defaults for a transactional producer. An abandoned transaction times out soon, and a
/// message that a topic would reject as too large is rejected locally.
const TRANSACTIONAL: &[(&str, &str)] =
    &[("transaction.timeout.ms", "10000"), ("message.max.bytes", "1000000")];

/// An upper bound on a message's size in addition to its key, payload and headers.
const OVERHEAD: usize = 1_000;

/// How long a send waits for space in the producer's queue.
const ROOM_TIMEOUT: Duration = Duration::from_secs(30);

/// A longer timeout could overflow an `Instant`.
const WAIT_MAX: Duration = Duration::from_secs(365 * 24 * 3_600);

/// How long the creation of a topic may take.
const CREATE_TIMEOUT: Duration = Duration::from_secs(30);

/// Builds a [`KafkaProducer`].
#[derive(Debug, Clone)]
pub struct KafkaProducerBuilder {
    servers: String,
    properties: Properties,
}

impl KafkaProducerBuilder {
    /// Sets a librdkafka property. These defaults differ from librdkafka's: `enable.idempotence` is
    /// `true`, `partitioner` is `murmur2_random` (as in the Java client), `message.max.bytes` is
    /// 1000000000 (so the topic's limit applies), and `client.id` is `keylane`.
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
        self.start(&self.plain_config()?, None)
    }

    fn plain_config(&self) -> Result<ClientConfig, Error> {
        let mut config = self.client_config()?;
        idempotence::reconcile(&self.properties, &mut config, false);
        Ok(config)
    }

    fn start(
        &self,
        config: &ClientConfig,
        activity: Option<Arc<Activity>>,
    ) -> Result<KafkaProducer, Error> {
        let failures = Arc::default();
        let client = RwLock::new(self.start_client(config, &failures, activity)?);
        Ok(KafkaProducer { shared: Arc::new(Shared { client, failures, builder: self.clone() }) })
    }

    fn start_client(
        &self,
        config: &ClientConfig,
        failures: &Arc<Mutex<Failures>>,
        activity: Option<Arc<Activity>>,
    ) -> Result<Arc<dyn ErasedProducer>, Error> {
        let idempotence = config.get("enable.idempotence").unwrap_or_default().to_lowercase();
        let is_idempotent = matches!(idempotence.trim(), "true" | "t" | "1");
        let properties = self.properties.for_client(&self.servers)?;
        let inner = match properties.tokens() {
            None => start::<false>(
                config,
                Deliveries::new(failures, &properties, is_idempotent, activity),
            ),
            Some(_) => start::<true>(
                config,
                Deliveries::new(failures, &properties, is_idempotent, activity),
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
        if id.is_empty() {
            return Err(Error::new("the transactional id is empty: name this instance"));
        }
        check_no_nul("the transactional id", id)?;
        let mut config = self.transactional_config()?;
        idempotence::reconcile(&self.properties, &mut config, true);
        config.set("transactional.id", id);
        let contexts = config.get("debug").into_iter().chain([DEBUG_CONTEXTS]);
        let contexts: Vec<_> = contexts.filter(|it| !it.is_empty()).collect();
        config.set("debug", contexts.join(",")).set_log_level(RDKafkaLogLevel::Debug);
        config.set("log.connection.close", "true"); // The only sign that a request was resent.
        self.start(&config, Some(Arc::clone(activity)))
    }

    /// Returns the size of the largest output that a transactional producer accepts.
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

/// Writes messages to topics; a key's messages go to one partition and keep their order.
///
/// A key goes to the same partition as with Java's producer. A background thread sends the
/// messages.
///
/// | to send | use |
/// | --- | --- |
/// | from a blocking listener | [`send_and_wait`](Self::send_and_wait) |
/// | from an async listener | [`send_async`](Self::send_async) |
/// | many messages from one thread | [`send`](Self::send), and then [`flush`](Self::flush) |
///
/// Clones share one client. Dropping the last clone discards the messages that are still unsent.
#[derive(Clone)]
pub struct KafkaProducer {
    shared: Arc<Shared>,
}

struct Shared {
    /// It is replaced after a fatal error.
    client: RwLock<Arc<dyn ErasedProducer>>,
    failures: Arc<Mutex<Failures>>,
    builder: KafkaProducerBuilder,
}

impl KafkaProducer {
    /// Returns a builder for a producer that connects to `servers` (`host:port[,host:port...]`).
    pub fn builder(servers: impl Into<String>) -> KafkaProducerBuilder {
        KafkaProducerBuilder { servers: servers.into(), properties: Properties::default() }
    }

    /// Creates a topic with this many partitions and the broker's default replication factor.
    /// Returns `false` if the topic already exists, and leaves it unchanged. Times out after 30 s.
    ///
    /// # Errors
    ///
    /// The error is retryable if the request timed out, and fatal if the broker rejected it, for
    /// example for an invalid name.
    pub fn create_topic(&self, name: &str, partitions: u32) -> Result<bool, SourceError> {
        let failed = |text: &str| format!("create topic {name:?}: {text}");
        let topic = CString::new(name).map_err(|_| SourceError::fatal(failed("not a name")))?;
        let count = c_int::try_from(partitions).ok().filter(|count| *count > 0);
        let count = count.ok_or_else(|| {
            SourceError::fatal(failed(&format!("it cannot have {partitions} partitions")))
        })?;
        match self.client().create_topic(&topic, count) {
            Ok(()) => Ok(true),
            Err((Code::TOPIC_EXISTS, _)) => Ok(false),
            Err((code, text)) if code.is_connection_error() => {
                Err(SourceError::retryable(failed(&text)))
            }
            Err((code, text)) => {
                Err(SourceError::fatal(failed(&text) + &acl::to_create(code, name)))
            }
        }
    }

    /// Sends a message, and waits until the broker has stored it, or for at most `timeout`.
    /// Concurrent calls share requests, and each gets the result of its own message.
    ///
    /// # Errors
    ///
    /// The message was refused or not confirmed in time; in the latter case it may still be stored.
    /// The error is fatal if the message is invalid or too large. The broker refuses whole batches,
    /// so keep the property `batch.size` (1 MB) below the topic's `max.message.bytes`: otherwise a
    /// small message can get that error too.
    #[doc(alias("send_sync", "send_blocking"))]
    pub fn send_and_wait(&self, record: Record<'_>, timeout: Duration) -> Result<(), SourceError> {
        let deadline = Instant::now() + timeout.min(WAIT_MAX);
        self.send_with_receipt(record, deadline).wait_until(deadline).unwrap_or_else(|| {
            let text = format!("send to {}: not confirmed within {timeout:?}", record.topic);
            Err(SourceError::retryable(text))
        })
    }

    /// Enqueues a message at once, and returns a future that completes when the broker has stored
    /// it. The future works on any runtime. Dropping it does not withdraw the message.
    ///
    /// # Errors
    ///
    /// As for [`send_and_wait`](Self::send_and_wait), with the property `message.timeout.ms`
    /// (5 minutes by default) as the timeout. If the producer's queue is full, the future fails at
    /// once with a retryable error.
    pub fn send_async(
        &self,
        record: Record<'_>,
    ) -> impl Future<Output = Result<(), SourceError>> + Send + use<> {
        let receipt = self.send_with_receipt(record, Instant::now());
        let producer = self.clone();
        async move {
            let result = std::future::poll_fn(|context| receipt.poll(context)).await;
            drop(producer); // Dropping it earlier could discard the message.
            result
        }
    }

    fn send_with_receipt(&self, record: Record<'_>, room_until: Instant) -> Arc<Receipt> {
        self.replace_if_failed();
        let (receipt, reporter) = Receipt::new();
        self.enqueue_with_callback(record, room_until, move |result| {
            reporter.report(result.map_err(|refusal| refusal.error));
        });
        receipt
    }

    /// Enqueues the message, blocking for up to 30 s while the producer's queue is full.
    /// [`flush`](Self::flush) reports delivery failures.
    ///
    /// # Errors
    ///
    /// The message was not enqueued. The error is retryable if the queue stayed full.
    pub fn send(&self, record: Record<'_>) -> Result<(), SourceError> {
        let delivery = Delivery { sender: Sender::current(), ..Delivery::default() };
        let enqueued = self.enqueue(record, delivery, Instant::now() + ROOM_TIMEOUT);
        enqueued.map_err(|(refused, _)| refused.error)
    }

    /// Like [`send`](Self::send), but passes the delivery result to a callback, which must not
    /// block.
    pub(crate) fn send_with_callback(
        &self,
        record: Record<'_>,
        on_delivery: impl FnOnce(Result<(), NotStored>) + Send + 'static,
    ) {
        self.enqueue_with_callback(record, Instant::now() + ROOM_TIMEOUT, on_delivery);
    }

    fn enqueue_with_callback(
        &self,
        record: Record<'_>,
        room_until: Instant,
        on_delivery: impl FnOnce(Result<(), NotStored>) + Send + 'static,
    ) {
        let mut delivery = Delivery::default();
        *delivery.on_delivery.get_mut() = Some(Box::new(on_delivery));
        if let Err((error, delivery)) = self.enqueue(record, delivery, room_until)
            && let Some(on_delivery) = delivery.on_delivery.into_inner()
        {
            on_delivery(Err(error));
        }
    }

    /// Waits until everything that was sent is stored, or for at most `timeout`.
    ///
    /// A failure of [`send`](Self::send) is reported to the thread that sent the message, and to
    /// the thread that flushes first. So a flush can fail because of another thread's message, and
    /// a task that changes threads between its send and its flush can miss its own failure.
    /// Listeners should use [`send_and_wait`](Self::send_and_wait) or
    /// [`send_async`](Self::send_async) instead.
    ///
    /// # Errors
    ///
    /// Returns a retryable error if messages are still in flight, or if any were rejected or not
    /// confirmed since the last flush. The error gives the number of failed messages, and describes
    /// the first failure.
    pub fn flush(&self, timeout: Duration) -> Result<(), SourceError> {
        let flushed = self.client().flush(timeout);
        let failed = self.shared.failures.lock().take(&Sender::current());
        if let Some(Failed { count, first }) = failed {
            let text = format!("{count} messages were not stored, the first: {first}");
            return Err(SourceError::retryable(text));
        }
        flushed.map_err(|error| {
            let open = self.client().in_flight_count();
            SourceError::retryable(format!("flush: {open} messages are still in flight"))
                .caused_by(error)
        })
    }

    /// Returns a topic's number of partitions, or the error that prevents writing to it. Returns
    /// `None` if the topic's state cannot be determined now.
    pub(crate) fn partition_count(
        &self,
        topic: &str,
        timeout: Duration,
    ) -> Option<Result<u32, Code>> {
        if !is_topic_name(topic) {
            return Some(Err(Code::INVALID_TOPIC)); // rdkafka would panic.
        }
        let metadata = self.client().metadata(topic, timeout).ok()?;
        let topic = metadata.topics().first()?;
        match topic.error().map(Code::from) {
            None => u32::try_from(topic.partitions().len()).ok().map(Ok),
            Some(code) => code.rejects_topic().then_some(Err(code)),
        }
    }

    /// Returns a partition's first offset and its last stable offset.
    pub(crate) fn watermarks(&self, queue: QueueId, timeout: Duration) -> Result<(i64, i64), Code> {
        self.client().watermarks(queue, timeout)
    }

    /// Returns the offset at which a seek to `to` would continue.
    pub(crate) fn locate(
        &self,
        queue: QueueId,
        to: keylane_source::SeekTo,
        timeout: Duration,
    ) -> Result<i64, Code> {
        self.client().locate(queue, to, timeout)
    }

    pub(crate) fn topic_setting(
        &self,
        topic: &str,
        name: &str,
        timeout: Duration,
    ) -> Result<String, Code> {
        self.client().topic_setting(topic, name, timeout)
    }

    /// Replaces the client after a fatal librdkafka error, which makes every send fail. One cause
    /// is a broker that has lost acknowledged messages. Do not use this for a transactional
    /// producer.
    pub(crate) fn replace_if_failed(&self) {
        let failed = self.client();
        // Keep the old producer until it has reported the result of every message.
        if !failed.has_fatal_error() || failed.flush(Duration::ZERO).is_err() {
            return;
        }
        let Shared { client, failures, builder } = &*self.shared;
        let mut client = client.write();
        if !Arc::ptr_eq(&client, &failed) {
            return; // Another thread has replaced it.
        }
        match builder.plain_config().and_then(|it| builder.start_client(&it, failures, None)) {
            Ok(next) => *client = next,
            Err(error) => log::warn!("replace the Kafka producer after a fatal error: {error}"),
        }
    }

    /// Performs one step of a transaction.
    pub(crate) fn step(&self, step: Step<'_>) -> Result<(), Failure> {
        self.client().step(step)
    }

    pub(crate) fn has_failure(&self) -> bool {
        self.shared.failures.lock().has_unreported()
    }

    /// Returns the first delivery failure since the last call or flush, and clears all recorded
    /// failures.
    pub(crate) fn take_failure(&self) -> Option<String> {
        self.shared.failures.lock().clear().map(|failed| failed.first)
    }

    fn client(&self) -> Arc<dyn ErasedProducer> {
        Arc::clone(&self.shared.client.read())
    }

    fn enqueue(
        &self,
        record: Record<'_>,
        delivery: Delivery,
        room_until: Instant,
    ) -> Result<(), (NotStored, Box<Delivery>)> {
        let mut delivery = Box::new(delivery);
        let topic = record.topic;
        if check_no_nul("the topic", topic).is_err() || topic.is_empty() {
            let error = SourceError::fatal(format!("send to {topic:?}: not a topic"));
            return Err((NotStored { error, too_large: false }, delivery));
        }
        let client = self.client();
        loop {
            match client.send(raw_record(record, delivery)) {
                Ok(()) => return Ok(()),
                Err((KafkaError::MessageProduction(RDKafkaErrorCode::QueueFull), refused))
                    if Instant::now() < room_until =>
                {
                    delivery = refused;
                    // The producer's thread frees queue space by handling delivery reports. Polling
                    // here speeds that up.
                    client.poll(Duration::from_millis(10));
                }
                Err((error, refused)) => {
                    let refusal =
                        NotStored::new(format!("send to {topic}"), topic, client.root_cause(error));
                    return Err((refusal, refused));
                }
            }
        }
    }
}

impl fmt::Debug for KafkaProducer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("KafkaProducer")
    }
}

/// Why a message was not stored. The error is fatal if a retry cannot succeed.
pub(crate) struct NotStored {
    pub(crate) error: SourceError,
    /// Whether the message, or its batch, exceeds the topic's size limit.
    pub(crate) too_large: bool,
}

impl NotStored {
    fn new(doing: String, topic: &str, cause: KafkaError) -> Self {
        use RDKafkaErrorCode as Code;
        let code = cause.rdkafka_error_code();
        let too_large = code == Some(Code::MessageSizeTooLarge);
        let never = matches!(
            code,
            Some(
                Code::MessageSizeTooLarge
                    | Code::InvalidRecord
                    | Code::InvalidTimestamp
                    | Code::InvalidTopic
                    | Code::UnsupportedForMessageFormat
            )
        );
        let acl = code.map(|code| acl::to_produce(crate::native::Code::of(code), topic));
        if let Some(acl) = acl.filter(|acl| !acl.is_empty()) {
            return Self {
                error: SourceError::retryable(format!("{doing}: {cause}{acl}")),
                too_large,
            };
        }
        let error = if never { SourceError::fatal(doing) } else { SourceError::retryable(doing) };
        Self { error: error.caused_by(cause), too_large }
    }
}
