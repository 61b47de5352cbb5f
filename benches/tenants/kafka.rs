//! New topics on the broker that `KEYLANE_KAFKA` names.

use std::thread;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use keylane_kafka::{KafkaDeadLetters, KafkaProducer, KafkaSource, Record};
use keylane_testkit::arrivals::Arrival;

pub(crate) struct Topic {
    servers: String,
    name: String,
    partitions: u32,
    producer: KafkaProducer,
}

fn unique_name() -> String {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    format!("keylane-bench-tenants-{}", now.as_nanos())
}

impl Topic {
    /// Creates a topic. Returns `None` if no broker is configured.
    pub(crate) fn create(partitions: u32) -> Option<Self> {
        let (servers, name) = (std::env::var("KEYLANE_KAFKA").ok()?, unique_name());
        let producer = KafkaProducer::builder(&servers).build().expect("a producer");
        assert!(producer.create_topic(&name, partitions).expect("a topic"), "{name} exists");
        Some(Self { servers, name, partitions, producer })
    }

    /// Returns a source that reads all partitions, in a new group.
    pub(crate) fn source(&self) -> KafkaSource {
        let partitions = (0..self.partitions).map(|partition| (&self.name, partition));
        let source = KafkaSource::builder(&self.servers, unique_name()).assign(partitions);
        source.build().expect("a source")
    }

    pub(crate) fn sink(&self) -> KafkaDeadLetters {
        let producer = KafkaProducer::builder(&self.servers).build().expect("a producer");
        KafkaDeadLetters::new(producer, &self.name)
    }

    /// Sends each message at its scheduled time. The payload is the message's number.
    pub(crate) fn produce(&self, arrivals: &[Arrival], began: Instant) {
        let sent = self.producer.send_all(|bulk| {
            for (number, arrival) in (0_u64..).zip(arrivals) {
                thread::sleep(arrival.at.saturating_sub(began.elapsed()));
                let record = Record::to(&self.name).partition(arrival.queue).key(&arrival.key);
                bulk.push(record.payload(&number.to_le_bytes()))?;
            }
            Ok(())
        });
        sent.expect("the broker stores them");
    }

    /// Sends one key's messages to the first partition.
    pub(crate) fn fill(&self, key: &[u8], payloads: impl Iterator<Item = String>) {
        let sent = self.producer.send_all(|bulk| {
            for payload in payloads {
                bulk.push(
                    Record::to(&self.name).partition(0).key(key).payload(payload.as_bytes()),
                )?;
            }
            Ok(())
        });
        sent.expect("the broker stores them");
    }
}
