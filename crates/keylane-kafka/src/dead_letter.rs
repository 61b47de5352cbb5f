//! A sink that writes dead letters to a Kafka topic.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::sync_channel;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use keylane_source::{Ack, DeadLetter, DeadLetterSink, Headers, Message, SourceError};

use self::compaction::Compaction;
use crate::producer::{KafkaProducer, KafkaProducerBuilder, NotStored, Record, Sibling};

mod compaction;

/// A dead letter of this size or more is sent alone, because a topic rejects an oversized batch as
/// a whole.
const LARGE: usize = 64 * 1024;

/// The minimum delay between dead-lettering a message to a retry topic and writing it back to that
/// topic again.
const RETRY_DELAY_MIN: Duration = Duration::from_secs(1);

/// The longest wait for the topic's cleanup policy. A lookup delays all letters, once a minute.
const LOOKUP_TIMEOUT_MAX: Duration = Duration::from_secs(10);

/// Writes dead letters to a topic: key, payload and headers unchanged, plus the headers
/// `keylane-origin-topic`, `keylane-origin-partition`, `keylane-origin-offset`, `keylane-attempts`,
/// `keylane-origin-timestamp`, `keylane-given-up-at` (all as text) and `keylane-reason`, and the
/// [routing key and tenant](DeadLetter::label_headers). Headers of these names from an earlier
/// dead-lettering are kept, and come first.
///
/// A dead letter is acknowledged when all in-sync replicas have stored it, whatever the producer's
/// `acks`; only then is the message finished. Its timestamp is the current time, so that the
/// topic's retention counts from then.
///
/// A dead letter that exceeds the topic's `max.message.bytes` is compressed. If it still does not
/// fit, it is rejected permanently, and the engine's option `refused_letters` applies.
///
/// A compacted topic would keep only the last dead letter of each key, so sends fail and are retried
/// until its `cleanup.policy` is `delete`. This check needs the permission `DescribeConfigs`.
///
/// The consumer's subscription patterns omit this topic, unless it is a
/// [retry topic](Self::retry_topic). A dead letter that was read from this very topic is rejected
/// permanently, because it would loop.
#[doc(alias("dlq"))]
pub struct KafkaDeadLetters {
    producer: KafkaProducer,
    topic: String,
    close_timeout: Duration,
    is_retry_topic: bool,
    compaction: Compaction,
    /// Sends the dead letters that are too large for `producer`.
    compressing: Sibling,
    /// Whether each dead letter is sent in its own batch. Set once the topic has rejected a batch
    /// of small dead letters as too large.
    one_by_one: Arc<AtomicBool>,
}

impl KafkaDeadLetters {
    /// Creates a sink that writes to `topic`.
    pub fn new(producer: KafkaProducer, topic: impl Into<String>) -> Self {
        let close_timeout = Duration::from_secs(5);
        let one_by_one = Arc::new(AtomicBool::new(false));
        Self {
            producer,
            topic: topic.into(),
            close_timeout,
            is_retry_topic: false,
            compaction: Compaction::default(),
            compressing: Sibling::default(),
            one_by_one,
        }
    }

    /// Lets the consumer of a retry topic write back to that topic, provided that it delays messages
    /// by at least a second. Default: `false`, which rejects such a dead letter as a loop.
    #[must_use]
    pub fn retry_topic(mut self, is_retry_topic: bool) -> Self {
        self.is_retry_topic = is_retry_topic;
        self
    }

    /// How long closing waits for dead letters in flight; the rest are reported as failed. Default
    /// 5 s.
    #[must_use]
    pub fn close_timeout(mut self, timeout: Duration) -> Self {
        self.close_timeout = timeout;
        self
    }
}

impl KafkaDeadLetters {
    /// Whether `message` was read from this sink's topic, and would circulate indefinitely if
    /// written back.
    fn is_looping(&self, message: &Message) -> bool {
        let header = message.headers().last(DeadLetter::GIVEN_UP_AT).flatten();
        let Some(header) = header.filter(|_| message.queue().topic() == self.topic) else {
            return false;
        };
        let given_up = str::from_utf8(header).ok().and_then(|ms| ms.parse().ok());
        let age = given_up.map(|ms| unix_time().saturating_sub(Duration::from_millis(ms)));
        !(self.is_retry_topic && age.is_some_and(|age| age >= RETRY_DELAY_MIN))
    }

    fn is_compacted(&mut self) -> bool {
        self.compaction.check(Instant::now(), || {
            let timeout = self.close_timeout.min(LOOKUP_TIMEOUT_MAX);
            let policy = self.producer.topic_setting(&self.topic, "cleanup.policy", timeout);
            policy.ok().map(|policy| policy.contains("compact"))
        })
    }

    /// Enqueues the dead letter. The callback gets the delivery result.
    fn enqueue(
        &self,
        producer: &KafkaProducer,
        letter: &DeadLetter,
        on_delivery: impl FnOnce(Result<(), NotStored>) + Send + 'static,
    ) {
        let headers = headers_of(letter);
        let mut record = Record::to(&self.topic).headers(&headers);
        if let Some(key) = letter.message.key() {
            record = record.key(key);
        }
        if let Some(payload) = letter.message.payload() {
            record = record.payload(payload);
        }
        producer.replace_if_failed();
        producer.send_with_callback(record, on_delivery);
    }

    /// Sends the dead letter in its own batch, and waits for the result. A rejection then concerns
    /// only this dead letter.
    fn send_alone(&self, producer: &KafkaProducer, letter: &DeadLetter) -> Result<(), NotStored> {
        // Ignore the error, which concerns other dead letters.
        _ = producer.wait_until_idle(self.close_timeout);
        let (sender, receiver) = sync_channel(1);
        self.enqueue(producer, letter, move |result| _ = sender.send(result));
        receiver.recv_timeout(self.close_timeout).unwrap_or_else(|_| {
            let text = format!("store a dead letter in {}: no response yet", self.topic);
            Err(NotStored { error: SourceError::retryable(text), too_large: false })
        })
    }

    /// Sends a dead letter alone, and compresses it if it is too large otherwise.
    fn send_large(&self, letter: &DeadLetter) -> Result<(), SourceError> {
        let sent = match self.send_alone(&self.producer, letter) {
            Err(refusal) if refusal.too_large => {
                let compressing =
                    self.compressing.get(&self.producer, KafkaProducerBuilder::compressing)?;
                self.send_alone(&compressing, letter)
            }
            sent => sent,
        };
        sent.map_err(|refusal| match refusal.too_large {
            true => SourceError::fatal(format!(
                "a dead letter of {} bytes does not fit into {} even if it is compressed; raise the \
                 topic's max.message.bytes",
                letter.message.size(),
                self.topic
            ))
            .caused_by(refusal.error),
            false => refusal.error,
        })
    }
}

fn acknowledge(ack: Ack, result: Result<(), SourceError>) {
    match result {
        Ok(()) => ack.done(),
        Err(error) => ack.failed(error),
    }
}

impl DeadLetterSink for KafkaDeadLetters {
    fn send(&mut self, letter: DeadLetter, ack: Ack) {
        if self.is_looping(&letter.message) {
            return ack.failed(SourceError::fatal(format!(
                "dead-letter loop: this consumer reads its own dead-letter topic {:?}; exclude that \
                 topic from its subscription",
                self.topic
            )));
        }
        if let Err(error) = self.producer.require_all_acks() {
            return ack.failed(error);
        }
        if self.is_compacted() {
            return ack.failed(SourceError::retryable(format!(
                "the dead-letter topic {} is compacted, so it would keep only the last letter of each \
                 key; set its cleanup.policy to delete",
                self.topic
            )));
        }
        if letter.message.size() >= LARGE || self.one_by_one.load(Ordering::Relaxed) {
            return acknowledge(ack, self.send_large(&letter));
        }
        let one_by_one = Arc::clone(&self.one_by_one);
        self.enqueue(&self.producer, &letter, move |result| match result {
            Err(refusal) if refusal.too_large => {
                one_by_one.store(true, Ordering::Relaxed);
                let text = "a batch of dead letters is too large: sending them one by one";
                ack.failed(SourceError::retryable(text).caused_by(refusal.error));
            }
            result => acknowledge(ack, result.map_err(|refusal| refusal.error)),
        });
    }

    fn topic(&self) -> Option<&str> {
        (!self.is_retry_topic).then_some(&self.topic)
    }

    fn close(&mut self) {
        if let Err(count) = self.producer.wait_until_idle(self.close_timeout) {
            // Only log the error: each unsent dead letter's `Ack` reports a failure when the
            // producer is dropped.
            log::warn!(
                "close the dead-letter topic {}: {count} letters are still in flight",
                self.topic
            );
        }
    }
}

fn headers_of(letter: &DeadLetter) -> Headers {
    let message = &letter.message;
    let queue = message.queue();
    let own = [
        (DeadLetter::ORIGIN_TOPIC, queue.topic().to_owned()),
        (DeadLetter::ORIGIN_PARTITION, queue.index().to_string()),
        (DeadLetter::ORIGIN_OFFSET, message.offset().to_string()),
        (DeadLetter::ATTEMPTS, letter.attempts.to_string()),
        (DeadLetter::REASON, letter.reason.to_string()),
        (DeadLetter::GIVEN_UP_AT, unix_time().as_millis().to_string()),
    ];
    let own = own
        .into_iter()
        .chain(letter.label_headers())
        .chain([(DeadLetter::ORIGIN_TIMESTAMP, message.timestamp_ms().unwrap_or(-1).to_string())])
        .map(|(name, value)| (Bytes::from_static(name.as_bytes()), Some(Bytes::from(value))));
    let kept = message
        .headers()
        .iter()
        .map(|(name, value)| (Bytes::copy_from_slice(name), value.map(Bytes::copy_from_slice)));
    kept.chain(own).collect()
}

fn unix_time() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

impl fmt::Debug for KafkaDeadLetters {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KafkaDeadLetters").field("topic", &self.topic).finish_non_exhaustive()
    }
}
