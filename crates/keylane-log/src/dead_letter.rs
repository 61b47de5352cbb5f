//! A dead-letter sink that writes to a topic of the log.
//!
//! The engine sends all letters from one thread. If that thread waited for each sync, a backlog
//! would take one sync per letter. So it only writes the letters, in order, and the sink's own
//! thread waits for the sync and acknowledges them.

use std::sync::mpsc::{self, SendError, Sender};
use std::thread::{self, JoinHandle};
use std::time::{SystemTime, UNIX_EPOCH};

use keylane_source::{Ack, DeadLetter, DeadLetterSink, Message, Offset, QueueId, SourceError};

use crate::topic::Unacknowledged;
use crate::{Error, Producer, Record};

/// A message that was read from the dead-letter topic may be written back to that topic only this
/// long after it was last dead-lettered. An earlier write counts as a loop.
const RETRY_DELAY_MIN_MS: u128 = 1_000;

/// Writes dead letters to a topic: key, payload, timestamp and headers unchanged, plus the headers
/// `keylane-origin-topic`, `keylane-origin-partition` (the queue), `keylane-origin-offset`,
/// `keylane-attempts`, `keylane-given-up-at` (all as text) and `keylane-reason`, and the
/// [routing key and tenant](DeadLetter::label_headers). Headers of these names
/// from an earlier dead-lettering are kept, and come first.
///
/// A letter is acknowledged once it is as durable as any other record, by default after a sync
/// that it shares with the letters sent meanwhile. Closing or dropping the sink waits for that.
///
/// A letter that exceeds the size limit of a [`Record`] is stored without its payload. The header
/// `keylane-payload-left-out` has the payload's size, and the origin headers locate the original.
///
/// If a message was read from this sink's own topic and was dead-lettered less than a second ago,
/// it is rejected with a fatal error, because it would loop.
///
/// ```
/// use keylane_log::{Log, LogDeadLetters};
///
/// let folder = tempfile::tempdir()?;
/// let log = Log::open(folder.path())?;
/// log.ensure_topic("orders-dead", 1)?;
/// let sink = LogDeadLetters::new(log.producer("orders-dead")?);
/// # drop(sink);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[doc(alias("dlq"))]
#[derive(Debug)]
pub struct LogDeadLetters {
    producer: Producer,
    /// The thread that acknowledges letters, and its queue. Without one, `send` waits for the sync.
    acknowledger: Option<(Sender<Pending>, JoinHandle<()>)>,
}

/// A letter that is written, and waits for its sync.
#[derive(Debug)]
struct Pending {
    append: Unacknowledged,
    queue: QueueId,
    offset: Offset,
    ack: Ack,
}

impl LogDeadLetters {
    /// A sink that writes to the producer's topic.
    pub fn new(producer: Producer) -> Self {
        let (sender, letters) = mpsc::channel::<Pending>();
        let own_producer = producer.clone();
        let thread = thread::Builder::new().name("keylane-log-acks".into()).spawn(move || {
            for letter in letters {
                letter.acknowledge(&own_producer);
            }
        });
        Self { producer, acknowledger: thread.ok().map(|thread| (sender, thread)) }
    }

    fn is_looping(&self, message: &Message) -> bool {
        let header = message.headers().last(DeadLetter::GIVEN_UP_AT).flatten();
        let given_up = header.and_then(|ms| str::from_utf8(ms).ok()?.parse().ok());
        message.queue().topic() == self.producer.topic()
            && given_up.is_some_and(|ms| now_ms().saturating_sub(ms) < RETRY_DELAY_MIN_MS)
    }

    /// Writes the dead letter. Its payload is omitted unless `whole` is set.
    fn write(&self, letter: &DeadLetter, whole: bool) -> Result<Unacknowledged, Error> {
        let message = &letter.message;
        let queue = message.queue();
        let mut own = vec![
            (DeadLetter::ORIGIN_TOPIC, queue.topic().to_owned()),
            (DeadLetter::ORIGIN_PARTITION, queue.index().to_string()),
            (DeadLetter::ORIGIN_OFFSET, message.offset().to_string()),
            (DeadLetter::ATTEMPTS, letter.attempts.to_string()),
            (DeadLetter::REASON, letter.reason.to_string()),
            (DeadLetter::GIVEN_UP_AT, now_ms().to_string()),
        ];
        own.extend(letter.label_headers());
        let payload = message.payload();
        if let Some(payload) = payload.filter(|_| !whole) {
            own.push((DeadLetter::PAYLOAD_LEFT_OUT, payload.len().to_string()));
        }
        let own = own.iter().map(|(name, value)| (name.as_bytes(), Some(value.as_bytes())));
        let headers: Vec<_> = message.headers().iter().chain(own).collect();
        let mut record = Record::new().with_headers(&headers);
        if let Some(key) = message.key() {
            record = record.with_key(key);
        }
        if let Some(payload) = payload {
            record = record.with_payload(if whole { payload } else { &[] });
        }
        if let Some(timestamp_ms) = message.timestamp_ms() {
            record = record.with_timestamp_ms(timestamp_ms);
        }
        self.producer.write(&record)
    }
}

impl DeadLetterSink for LogDeadLetters {
    fn send(&mut self, letter: DeadLetter, ack: Ack) {
        if self.is_looping(&letter.message) {
            return ack.failed(SourceError::fatal(format!(
                "dead-letter loop: this consumer reads its own dead-letter topic {:?}",
                self.producer.topic()
            )));
        }
        let written = match self.write(&letter, true) {
            Err(error) if error.is_too_large() => self.write(&letter, false),
            written => written,
        };
        let queue = letter.message.queue();
        let offset = letter.message.offset();
        let pending = match written {
            Ok(append) => Pending { append, queue, offset, ack },
            Err(error) => return ack.failed(not_stored(error, queue, offset)),
        };
        let queued = match &self.acknowledger {
            Some((sender, _)) => sender.send(pending),
            None => Err(SendError(pending)),
        };
        if let Err(SendError(pending)) = queued {
            pending.acknowledge(&self.producer);
        }
    }

    fn close(&mut self) {
        if let Some((sender, thread)) = self.acknowledger.take() {
            drop(sender);
            // A panic in an `Ack` has already been printed, and the dropped letters have failed.
            drop(thread.join());
        }
    }
}

impl Drop for LogDeadLetters {
    fn drop(&mut self) {
        self.close();
    }
}

impl Pending {
    fn acknowledge(self, producer: &Producer) {
        match producer.acknowledge(self.append) {
            Ok(_) => self.ack.done(),
            Err(error) => self.ack.failed(not_stored(error, self.queue, self.offset)),
        }
    }
}

/// Describes the failure to store the letter of the message at this queue and offset.
fn not_stored(error: Error, queue: QueueId, offset: Offset) -> SourceError {
    let error = error.context(format!("store the dead letter of {queue} at {offset}"));
    // Only an oversized record is fatal. Any other error may be transient or end with a restart, so
    // it must not cause the message to be dropped.
    match error.is_too_large() {
        true => SourceError::fatal(error.to_string()),
        false => SourceError::retryable(error.to_string()),
    }
}

/// Milliseconds since 1970 (UTC).
fn now_ms() -> u128 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis()
}
