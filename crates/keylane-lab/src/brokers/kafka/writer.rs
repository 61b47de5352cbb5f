//! A plain idempotent producer, which is independent of the adaptor.

use std::fmt;
use std::sync::mpsc::{self, Sender};

use rdkafka::ClientContext;
use rdkafka::error::{KafkaError, KafkaResult};
use rdkafka::producer::{BaseRecord, DeliveryResult, ProducerContext, ThreadedProducer};
use xtask::outcome::Ended;

use super::{client_config, failed};
use crate::brokers::{Batch, retry};

/// A producer whose messages wait for a broker that a scenario has frozen or killed.
pub struct Writer(ThreadedProducer<Acknowledgements>);

struct Acknowledgements;

impl ClientContext for Acknowledgements {}

impl ProducerContext for Acknowledgements {
    /// Each unacknowledged message holds a sender, which reports its failure.
    type DeliveryOpaque = Box<Sender<KafkaError>>;

    fn delivery(&self, result: &DeliveryResult<'_>, failures: Self::DeliveryOpaque) {
        if let Err((error, _)) = result {
            _ = failures.send(error.clone());
        }
    }
}

impl Writer {
    /// Connects to these servers.
    pub fn new(servers: &str) -> Ended<Self> {
        let mut config = client_config(servers);
        // The batch size is the default of Java's producer. A fetch never splits a batch.
        config.set("enable.idempotence", "true").set("batch.size", "16384");
        config.create_with_context(Acknowledgements).map(Self).map_err(failed("connect"))
    }

    /// Sends the records, and waits for their acknowledgements.
    pub fn send(&self, batches: &[Batch]) -> Ended {
        // Kafka does not check the sequence of a producer's first batches. While a new partition's
        // leader starts, a second batch could overtake the first.
        let alone = |batch: &Batch| usize::from(batch.offset == 0).min(batch.records.len());
        for is_first in [true, false] {
            let (sender, failures) = mpsc::channel();
            for batch in batches {
                let (first, rest) = batch.records.split_at(alone(batch));
                for record in if is_first { first } else { rest } {
                    retry("Kafka: send", || -> KafkaResult<()> {
                        let mut sent = BaseRecord::with_opaque_to(
                            batch.queue.topic(),
                            Box::new(sender.clone()),
                        );
                        sent.partition = Some(batch.queue.index().cast_signed());
                        (sent.key, sent.payload) =
                            (record.key.as_deref(), record.payload.as_deref());
                        sent.timestamp = record.timestamp_ms;
                        self.0.send(sent).map_err(|(error, _)| error)
                    })?;
                }
            }
            drop(sender);
            failures.recv().map_or(Ok(()), Err).map_err(failed("send"))?;
        }
        Ok(())
    }
}

impl fmt::Debug for Writer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Writer")
    }
}
