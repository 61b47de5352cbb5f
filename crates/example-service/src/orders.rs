//! The topic of orders: its producer, and the source that reads it.

use std::path::Path;

use keylane::BoxError;
use keylane::log::{Log, LogDeadLetters, Record};
use keylane_service::{Service, Settings};
use serde::{Deserialize, Serialize};

const TOPIC: &str = "orders";
const DEAD_LETTERS: &str = "orders-dead";
pub(crate) const GROUP: &str = "accounts";
/// How many queues the topic has. Order is kept by account, so their number limits nothing.
const QUEUES: u32 = 4;

/// A change of an account.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Order {
    /// The client's number for it. Sent twice, it counts once.
    pub(crate) id: String,
    pub(crate) account: String,
    pub(crate) cents: i64,
}

/// Where orders are put.
pub(crate) enum Orders {
    Log(keylane::log::Producer),
    #[cfg(feature = "kafka")]
    Kafka(keylane::kafka::KafkaProducer),
}

impl Orders {
    /// Opens the topic, and returns it with a service that reads it.
    pub(crate) fn open(
        folder: &Path,
        kafka: Option<String>,
        settings: Settings,
    ) -> Result<(Self, Service), BoxError> {
        let settings = settings.set_default("topic", TOPIC).set_default("group", GROUP);
        match kafka {
            #[cfg(feature = "kafka")]
            Some(servers) => {
                let settings = settings.set("kafka.servers", &servers, "KAFKA");
                let service = Service::new(settings.set_default("dead_letter_topic", DEAD_LETTERS));
                Ok((Self::Kafka(keylane::kafka::KafkaProducer::builder(servers).build()?), service))
            }
            #[cfg(not(feature = "kafka"))]
            Some(_) => {
                Err("KAFKA is set, and this program was built without the feature kafka".into())
            }
            // A process opens a log once, so producer and consumer share the handle.
            None => {
                let log = Log::open(folder.join("log"))?;
                log.ensure_topic(TOPIC, QUEUES)?;
                log.ensure_topic(DEAD_LETTERS, 1)?;
                let sink = LogDeadLetters::new(log.producer(DEAD_LETTERS)?);
                let service = Service::new(settings).source(log.source(TOPIC, GROUP)?);
                Ok((Self::Log(log.producer(TOPIC)?), service.dead_letters(sink)))
            }
        }
    }

    /// Puts an order into the queue, with the context of the request that brought it. Once this
    /// returns, a crash does not lose it. Blocks for as long as that takes.
    pub(crate) fn put(&self, order: &Order, traceparent: Option<&str>) -> Result<(), BoxError> {
        let payload = serde_json::to_vec(order)?;
        match self {
            Self::Log(producer) => {
                let parent =
                    traceparent.map(|parent| (&b"traceparent"[..], Some(parent.as_bytes())));
                let headers: Vec<_> = parent.into_iter().collect();
                let record = Record::new().with_key(&order.account).with_payload(&payload);
                producer.send(&record.with_headers(&headers))?;
            }
            #[cfg(feature = "kafka")]
            Self::Kafka(producer) => {
                use keylane::source::Headers;

                let parent = traceparent.map(|parent| ("traceparent", Some(parent.to_owned())));
                let headers = Headers::from_iter(parent);
                let record = keylane::kafka::Record::to(TOPIC).key(order.account.as_bytes());
                producer.send(record.payload(&payload).headers(&headers))?;
                producer.flush(std::time::Duration::from_secs(10))?;
            }
        }
        Ok(())
    }
}
