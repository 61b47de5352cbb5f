//! Publishes messages in order, so that no message is stored after an earlier one was rejected.

use std::collections::{HashMap, HashSet};
use std::sync::mpsc;

use keylane_source::{Message, SourceError};

use super::{TIMEOUT, fatal};
use crate::producer::{BULK_LINGER, NotStored};
use crate::{KafkaProducer, KafkaProducerBuilder, Record};

/// The batch size. It is small because a topic's size limit applies to whole batches. A larger
/// message is sent alone.
const BATCH_BYTES: usize = 16 << 10;

/// What a producer is configured for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Purpose {
    Batches,
    /// One message at a time, with the user's compression.
    Single,
    /// One message that was too large without compression.
    Compressed,
}

/// The producers of a [`KafkaTopics`](super::KafkaTopics), each created when it is first needed.
pub(super) struct Publisher {
    builder: KafkaProducerBuilder,
    producers: HashMap<Purpose, KafkaProducer>,
}

impl Publisher {
    pub(super) fn new(builder: KafkaProducerBuilder) -> Self {
        // `send` limits the wait for each report instead, so a long queue of messages may drain slowly.
        let builder = builder
            .set_default("message.timeout.ms", "300000")
            .set_default(BULK_LINGER.0, BULK_LINGER.1)
            .set("enable.idempotence", "true")
            .set("acks", "all")
            .set("retries", "2147483647")
            .set("max.in.flight.requests.per.connection", "1");
        Self { builder, producers: HashMap::new() }
    }

    /// Appends the messages to a topic with this many partitions, and waits until they are stored.
    pub(super) fn publish(
        &mut self,
        topic: &str,
        partitions: u32,
        messages: &[Message],
    ) -> Result<(), SourceError> {
        let is_small = |message: &Message| message.size() < BATCH_BYTES;
        for run in messages.chunk_by(|one, next| is_small(one) && is_small(next)) {
            let mut send = |purpose| self.send(purpose, topic, partitions, run);
            let sent = match is_small(&run[0]) {
                true => send(Purpose::Batches),
                false => match send(Purpose::Single) {
                    Err(refusal) if refusal.too_large => send(Purpose::Compressed),
                    sent => sent,
                },
            };
            sent.map_err(|refusal| refusal.error)?;
        }
        Ok(())
    }

    fn take_producer(&mut self, purpose: Purpose) -> Result<KafkaProducer, SourceError> {
        if let Some(producer) = self.producers.remove(&purpose) {
            return Ok(producer);
        }
        let builder = self.builder.clone();
        let builder = match purpose {
            // A rejected message must not be overtaken by later ones.
            Purpose::Batches => builder
                .set("enable.gapless.guarantee", "true")
                .set("batch.size", BATCH_BYTES.to_string()),
            Purpose::Single => builder.replace("linger.ms", "0"),
            Purpose::Compressed => builder.compressing(),
        };
        builder.build().map_err(fatal)
    }

    fn send(
        &mut self,
        purpose: Purpose,
        topic: &str,
        partitions: u32,
        messages: &[Message],
    ) -> Result<(), NotStored> {
        let failed = |error| NotStored { error, too_large: false };
        // After an error the producer is dropped, with the messages that it still holds.
        let producer = self.take_producer(purpose).map_err(failed)?;
        let (sender, reports) = mpsc::channel();
        // Wait for each delivery report instead of flushing. After a message is rejected, a flush
        // would block on the later messages until its timeout.
        let next_report = || -> Result<(), NotStored> {
            let timed_out =
                |_| SourceError::retryable(format!("send to {topic}: timed out after {TIMEOUT:?}"));
            reports.recv_timeout(TIMEOUT).map_err(timed_out).map_err(failed)?
        };
        let (mut pending, mut destinations) = (0, HashSet::new());
        for message in messages {
            let mut record = Record::to(topic).headers(message.headers());
            if let Some(key) = message.key() {
                record = record.key(key);
            }
            if let Some(payload) = message.payload() {
                record = record.payload(payload);
            }
            let queue = message.queue();
            let is_own = queue.topic() == topic && queue.index() < partitions;
            let partition =
                queue.index().checked_rem(partitions).filter(|_| is_own || message.key().is_none());
            if let Some(partition) = partition {
                record = record.partition(partition);
            }
            let sender = sender.clone();
            producer.send_with_callback(record, move |report| _ = sender.send(report));
            pending += 1;
            // A message that the producer itself rejects is reported at once.
            for report in reports.try_iter() {
                report?;
                pending -= 1;
            }
            // Wait until the first message for each partition or key is stored. A broker accepts
            // any sequence number for a producer's first batch, so if that batch were rejected, the
            // broker would still store the later batches.
            if destinations.insert(partition.ok_or(message.key())) {
                (0..std::mem::take(&mut pending)).try_for_each(|_| next_report())?;
            }
        }
        (0..pending).try_for_each(|_| next_report())?;
        self.producers.insert(purpose, producer);
        Ok(())
    }
}
