//! A producer that partitions by key. It is used for dead letters, outputs, filling topics and
//! examples.

use std::ffi::{CString, c_int};
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use keylane_source::{Output, QueueId, SourceError};
use parking_lot::RwLock;
use rdkafka::error::{KafkaError, RDKafkaErrorCode};

use crate::acl;
use crate::config::is_topic_name;
use crate::native::Code;
use crate::properties::{Properties, check_no_nul};
use crate::transactions::{Failure, Step};

mod builder;
mod bulk;
mod client;
pub(crate) mod groups;
mod idempotence;
mod receipt;
mod record;
mod sibling;

pub use builder::KafkaProducerBuilder;
pub(crate) use builder::{BULK_LINGER, OWNED};
pub use bulk::Bulk;
use client::{Delivery, ErasedProducer, FirstFailure, Observers, Undelivered, record_failure};
use receipt::Receipt;
pub use record::Record;
use record::raw_record;
pub(crate) use sibling::Sibling;

/// How long a send waits for space in the producer's queue.
const ROOM_TIMEOUT: Duration = Duration::from_secs(30);

/// How long the creation of a topic may take.
const CREATE_TIMEOUT: Duration = Duration::from_secs(30);

/// Writes messages to topics; a key's messages go to one partition and keep their order.
///
/// A key goes to the same partition as with Java's producer. A background thread sends the
/// messages.
///
/// | to send | use |
/// | --- | --- |
/// | one message | [`send`](Self::send) |
/// | one message from async code | [`send_async`](Self::send_async) |
/// | many messages | [`send_all`](Self::send_all) |
///
/// Each of them succeeds only once the broker has stored the messages. Clones share their
/// connections.
#[derive(Clone)]
pub struct KafkaProducer {
    shared: Arc<Shared>,
}

struct Shared {
    /// It is replaced after a fatal error.
    client: RwLock<Arc<dyn ErasedProducer>>,
    first_failure: FirstFailure,
    builder: KafkaProducerBuilder,
    /// Sends the messages of `send_all`.
    bulks: Sibling,
}

impl KafkaProducer {
    /// Returns a builder for a producer that connects to `servers` (`host:port[,host:port...]`).
    pub fn builder(servers: impl Into<String>) -> KafkaProducerBuilder {
        KafkaProducerBuilder::new(servers.into(), Properties::default())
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

    /// Sends a message, and waits until the broker has stored it. Concurrent calls share requests,
    /// and each gets the result of its own message.
    ///
    /// # Errors
    ///
    /// The message was refused, or not confirmed within `message.timeout.ms` (10 s). In the latter
    /// case the broker may have received it, but the producer does not send it again.
    ///
    /// The error is fatal if the message is invalid or too large. The broker refuses whole batches,
    /// so keep the property `batch.size` (1 MB) below the topic's `max.message.bytes`: otherwise a
    /// small message can get that error too.
    #[doc(alias("send_sync", "send_blocking", "send_and_wait"))]
    pub fn send(&self, record: Record<'_>) -> Result<(), SourceError> {
        self.send_with_receipt(record, Instant::now() + ROOM_TIMEOUT).wait()
    }

    /// Sends the messages that `fill` pushes, without waiting for each, and then waits until the
    /// broker has stored them all.
    ///
    /// ```no_run
    /// use keylane_kafka::{KafkaProducer, Record};
    ///
    /// let producer = KafkaProducer::builder("localhost:9092").build()?;
    /// producer.send_all(|bulk| {
    ///     for number in 0..100_000 {
    ///         let key = format!("account-{}", number % 100);
    ///         bulk.push(Record::to("orders").key(key.as_bytes()).payload(b"5.00"))?;
    ///     }
    ///     Ok(())
    /// })?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Returns the first error of a message, as for [`send`](Self::send), or else that of `fill`.
    /// A message's default timeout is 30 s here. After an error, other messages may have been stored,
    /// including later ones, but none is still being sent.
    #[doc(alias("flush", "send_batch"))]
    pub fn send_all(
        &self,
        fill: impl FnOnce(&mut Bulk<'_>) -> Result<(), Box<dyn std::error::Error + Send + Sync>>,
    ) -> Result<(), SourceError> {
        let producer = self.shared.bulks.get(self, KafkaProducerBuilder::for_bulks)?;
        producer.replace_if_failed();
        let mut bulk = Bulk::new(&producer, self.shared.builder.linger());
        let filled = fill(&mut bulk);
        bulk.finish()?;
        filled.map_err(|error| match error.downcast::<SourceError>() {
            Ok(error) => *error,
            Err(error) => SourceError::fatal(format!("prepare messages to send: {error}")),
        })
    }

    /// Enqueues a message at once, and returns a future that completes when the broker has stored
    /// it. The future works on any runtime. Dropping it does not withdraw the message.
    ///
    /// # Errors
    ///
    /// As for [`send`](Self::send). If the producer's queue is full, the future fails at once with
    /// a retryable error.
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

    /// Enqueues outputs, blocking for up to 30 s while the producer's queue is full. Their delivery
    /// reports are numbered from `first_number`, and [`take_failure`](Self::take_failure) returns a
    /// failed one.
    pub(crate) fn send_outputs(&self, outputs: &[Output], first_number: usize) -> Result<(), Code> {
        let Err((index, code)) = self.client().enqueue(outputs, first_number, ROOM_TIMEOUT) else {
            return Ok(());
        };
        // librdkafka has its own size limit, which also counts the framing of each header.
        let text = format!("send to {}: {code}", outputs[index].topic());
        record_failure(&self.shared.first_failure, text, first_number + index, Some(code));
        Err(code)
    }

    /// Fails every message that has no result yet, without waiting. The broker may still store
    /// those that it has received.
    pub(crate) fn purge(&self) {
        self.client().purge();
    }

    /// Waits until the lines that librdkafka has logged so far are handled. No message may be in
    /// flight.
    pub(crate) fn await_log(&self, timeout: Duration) {
        let deadline = Instant::now() + timeout;
        // librdkafka's count includes the events that wait for a poll.
        while self.client().in_flight_count() > 0 && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    /// Enqueues a message, blocking for up to 30 s while the producer's queue is full. The callback
    /// gets the delivery result, and must not block.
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
        if let Err((error, delivery)) = self.enqueue(record, Delivery::new(on_delivery), room_until)
        {
            delivery.report(Err(error));
        }
    }

    /// Waits until every message has its delivery result, or for at most `timeout`. The error is the
    /// number of messages that are still in flight.
    pub(crate) fn wait_until_idle(&self, timeout: Duration) -> Result<(), i32> {
        let client = self.client();
        client.flush(timeout).map_err(|_| client.in_flight_count())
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

    /// Replaces this handle by a producer with `acks=all`, if it has a weaker setting. Other handles
    /// keep theirs.
    pub(crate) fn require_all_acks(&mut self) -> Result<(), SourceError> {
        if self.shared.builder.has_weak_acks() {
            let durable = self.shared.builder.clone().with_all_acks().build();
            *self = durable.map_err(|error| SourceError::retryable(error.to_string()))?;
        }
        Ok(())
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
        let Shared { client, first_failure, builder, .. } = &*self.shared;
        let mut client = client.write();
        if !Arc::ptr_eq(&client, &failed) {
            return; // Another thread has replaced it.
        }
        let config = builder.plain_config();
        match config
            .and_then(|config| builder.start_client(&config, first_failure, Observers::default()))
        {
            Ok(next) => *client = next,
            Err(error) => log::warn!("replace the Kafka producer after a fatal error: {error}"),
        }
    }

    /// Performs one step of a transaction.
    pub(crate) fn step(&self, step: Step<'_>) -> Result<(), Failure> {
        self.client().step(step)
    }

    pub(crate) fn has_failure(&self) -> bool {
        self.shared.first_failure.lock().is_some()
    }

    /// Returns whether a topic has refused a batch of outputs for its content.
    pub(crate) fn has_refusal(&self) -> bool {
        self.shared.first_failure.lock().as_ref().is_some_and(|first| !first.refused.is_empty())
    }

    pub(crate) fn has_fatal_error(&self) -> bool {
        self.client().has_fatal_error()
    }

    /// Returns the first delivery failure of an output since the last call.
    pub(crate) fn take_failure(&self) -> Option<Undelivered> {
        self.shared.first_failure.lock().take()
    }

    fn client(&self) -> Arc<dyn ErasedProducer> {
        Arc::clone(&self.shared.client.read())
    }

    fn enqueue(
        &self,
        record: Record<'_>,
        mut delivery: Delivery,
        room_until: Instant,
    ) -> Result<(), (NotStored, Delivery)> {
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
