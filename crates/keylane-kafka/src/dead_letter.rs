//! A sink that writes dead letters to a Kafka topic.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::sync_channel;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use keylane_source::{Ack, DeadLetter, DeadLetterSink, Headers, Message, SourceError};

use crate::producer::{KafkaProducer, NotStored, Record};

/// A dead letter of this size or more is sent alone, because a topic rejects an oversized batch as
/// a whole.
const LARGE: usize = 64 * 1024;

/// The sink warns when it dead-letters a message that is older than this, because retention may
/// soon delete the dead letter. Kafka's default retention is seven days.
const OLD: Duration = Duration::from_secs(24 * 3_600);
const WARN_EVERY: Duration = Duration::from_secs(60);

/// The minimum delay between dead-lettering a message to a retry topic and writing it back to that
/// topic again.
const RETRY_DELAY_MIN: Duration = Duration::from_secs(1);

/// Writes dead letters to a topic: key, payload, timestamp and headers unchanged, plus the headers
/// `keylane-origin-topic`, `keylane-origin-partition`, `keylane-origin-offset`, `keylane-attempts`,
/// `keylane-origin-timestamp`, `keylane-given-up-at` (all as text) and `keylane-reason`, and the
/// [routing key and tenant](DeadLetter::label_headers). Headers of these names from an earlier
/// dead-lettering are kept, and come first.
///
/// A dead letter is acknowledged when the broker has stored it; only then is the message finished.
/// Retention counts from its timestamp: see [`fresh_timestamp`](Self::fresh_timestamp).
///
/// A dead letter that exceeds the topic's `max.message.bytes` is stored without its payload, with a
/// warning. The header `keylane-payload-left-out` has the payload's size, and the origin headers
/// locate the original. See [`whole_only`](Self::whole_only).
///
/// A dead letter that was read from this very topic is rejected permanently, because it would loop. That
/// happens if a subscription pattern matches the topic.
#[doc(alias("dlq"))]
pub struct KafkaDeadLetters {
    producer: KafkaProducer,
    topic: String,
    close_timeout: Duration,
    whole_only: bool,
    fresh_timestamp: bool,
    warned_at: Option<Instant>,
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
            whole_only: false,
            fresh_timestamp: false,
            warned_at: None,
            one_by_one,
        }
    }

    /// Stamps each dead letter with the current time, and keeps the message's own timestamp in the
    /// header `keylane-origin-timestamp`. Recommended: otherwise retention may delete the dead letter
    /// of an old message immediately.
    ///
    /// Default: `false`. The sink then warns if a message is older than a day.
    #[must_use]
    pub fn fresh_timestamp(mut self, fresh: bool) -> Self {
        self.fresh_timestamp = fresh;
        self
    }

    /// Permanently rejects a dead letter that is too large for the topic, instead of omitting its
    /// payload. The engine's option `refused_letters` then applies.
    ///
    /// Use it for a retry topic, whose consumer needs the payload. That consumer may write back to
    /// the same topic if the consumer delays messages by at least a second.
    #[must_use]
    pub fn whole_only(mut self, whole_only: bool) -> Self {
        self.whole_only = whole_only;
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
        !(self.whole_only && age.is_some_and(|age| age >= RETRY_DELAY_MIN))
    }

    fn warn_if_old(&mut self, message: &Message) {
        let timestamp = message.timestamp_ms().and_then(|ms| u64::try_from(ms).ok());
        let Some(timestamp) = timestamp.filter(|_| !self.fresh_timestamp) else { return };
        let age = unix_time().saturating_sub(Duration::from_millis(timestamp));
        if age >= OLD && self.warned_at.is_none_or(|at| at.elapsed() >= WARN_EVERY) {
            self.warned_at = Some(Instant::now());
            log::warn!(
                "{} offset {}: the dead letter keeps a timestamp that is {} hours old, so the retention \
                 of {} may delete it early; use KafkaDeadLetters::fresh_timestamp",
                message.queue(),
                message.offset(),
                age.as_secs() / 3_600,
                self.topic
            );
        }
    }

    /// Enqueues the dead letter, with its payload only if `whole` is set. The callback gets the
    /// delivery result.
    fn enqueue(
        &self,
        letter: &DeadLetter,
        whole: bool,
        on_delivery: impl FnOnce(Result<(), NotStored>) + Send + 'static,
    ) {
        let message = &letter.message;
        let left_out = message.payload().filter(|_| !whole).map(<[u8]>::len);
        let headers = headers_of(letter, left_out);
        let mut record = Record::to(&self.topic).headers(&headers);
        if let Some(key) = message.key() {
            record = record.key(key);
        }
        if let Some(payload) = message.payload() {
            // Use an empty payload, because a null one would delete the key's other dead letters in
            // a compacted topic.
            record = record.payload(if whole { payload } else { &[] });
        }
        if let Some(timestamp_ms) = message.timestamp_ms().filter(|_| !self.fresh_timestamp) {
            record = record.timestamp_ms(timestamp_ms);
        }
        self.producer.send_with_callback(record, on_delivery);
    }

    /// Sends the dead letter in its own batch, and waits for the result. A rejection then concerns
    /// only this dead letter, which can be resent without its payload.
    fn send_alone(&self, letter: &DeadLetter, ack: Ack) {
        // Ignore the error, which concerns other dead letters.
        _ = self.producer.wait_until_idle(self.close_timeout);
        let (sender, receiver) = sync_channel(1);
        self.enqueue(letter, true, move |result| _ = sender.send(result));
        match receiver.recv_timeout(self.close_timeout) {
            Ok(Err(refusal)) if refusal.too_large && !self.whole_only => {
                let message = &letter.message;
                log::warn!(
                    "{} offset {}: the dead letter of {} bytes is too large and goes to {} without its \
                     payload; set compression.type on the producer, or use KafkaDeadLetters::whole_only",
                    message.queue(),
                    message.offset(),
                    message.size(),
                    self.topic
                );
                self.enqueue(letter, false, |result| acknowledge(ack, result));
            }
            Ok(result) => acknowledge(ack, result),
            Err(_) => {
                let text = format!("store a dead letter in {}: no response yet", self.topic);
                ack.failed(SourceError::retryable(text));
            }
        }
    }
}

fn acknowledge(ack: Ack, result: Result<(), NotStored>) {
    match result {
        Ok(()) => ack.done(),
        Err(refusal) => ack.failed(refusal.error),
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
        self.producer.replace_if_failed();
        self.warn_if_old(&letter.message);
        if letter.message.size() >= LARGE || self.one_by_one.load(Ordering::Relaxed) {
            return self.send_alone(&letter, ack);
        }
        let one_by_one = Arc::clone(&self.one_by_one);
        self.enqueue(&letter, true, move |result| match result {
            Err(refusal) if refusal.too_large => {
                one_by_one.store(true, Ordering::Relaxed);
                let text = "a batch of dead letters is too large: sending them one by one";
                ack.failed(SourceError::retryable(text).caused_by(refusal.error));
            }
            result => acknowledge(ack, result),
        });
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

/// Returns the dead letter's headers. `left_out` is the size of the payload if the payload is
/// omitted.
fn headers_of(letter: &DeadLetter, left_out: Option<usize>) -> Headers {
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
        // Always keep the timestamp in a header, because a topic with `LogAppendTime` also replaces
        // it.
        .chain([(DeadLetter::ORIGIN_TIMESTAMP, message.timestamp_ms().unwrap_or(-1).to_string())])
        .chain(left_out.map(|size| (DeadLetter::PAYLOAD_LEFT_OUT, size.to_string())))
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
