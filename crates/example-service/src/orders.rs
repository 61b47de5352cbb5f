//! The orders on their way: where they wait, and what is done with each.

use std::path::Path;
use std::time::Duration;

use keylane::source::Source;
use keylane::{
    Adaptive, BoxError, CircuitBreaker, Consumer, DeadLetterSink, Options, Outcome, Traces, listen,
};
use keylane_log::{Log, LogDeadLetters, Record};
use serde::{Deserialize, Serialize};

use crate::accounts::{Accounts, CONNECTIONS};

const TOPIC: &str = "orders";
const DEAD_LETTERS: &str = "orders-dead";
const GROUP: &str = "accounts";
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
    Log(keylane_log::Producer),
    #[cfg(feature = "kafka")]
    Kafka(keylane_kafka::KafkaProducer),
}

impl Orders {
    /// Opens the queue, and applies what comes through it.
    pub(crate) fn open(
        folder: &Path,
        kafka: Option<String>,
        accounts: Accounts,
        options: Options,
    ) -> Result<(Self, Consumer), BoxError> {
        if let Some(servers) = kafka {
            return Self::open_kafka(&servers, accounts, options);
        }
        let log = Log::open(folder.join("log"))?;
        log.ensure_topic(TOPIC, QUEUES)?;
        log.ensure_topic(DEAD_LETTERS, 1)?;
        let sink = LogDeadLetters::new(log.producer(DEAD_LETTERS)?);
        let consumer = consume(log.source(TOPIC, GROUP)?, sink, "log", accounts, options)?;
        Ok((Self::Log(log.producer(TOPIC)?), consumer))
    }

    #[cfg(feature = "kafka")]
    fn open_kafka(
        servers: &str,
        accounts: Accounts,
        options: Options,
    ) -> Result<(Self, Consumer), BoxError> {
        use keylane_kafka::{KafkaDeadLetters, KafkaProducer, KafkaSource};

        let source =
            KafkaSource::builder(servers, GROUP).subscribe([TOPIC]).headers(true).build()?;
        let sink = KafkaDeadLetters::new(KafkaProducer::builder(servers).build()?, DEAD_LETTERS);
        let consumer = consume(source, sink.fresh_timestamp(true), "kafka", accounts, options)?;
        Ok((Self::Kafka(KafkaProducer::builder(servers).build()?), consumer))
    }

    #[cfg(not(feature = "kafka"))]
    fn open_kafka(
        _servers: &str,
        _accounts: Accounts,
        _options: Options,
    ) -> Result<(Self, Consumer), BoxError> {
        Err("KAFKA is set, and this program was built without the feature kafka".into())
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
                let record = keylane_kafka::Record::to(TOPIC).key(order.account.as_bytes());
                producer.send(record.payload(&payload).headers(&headers))?;
                producer.flush(Duration::from_secs(10))?;
            }
        }
        Ok(())
    }
}

/// Applies each order to its account.
fn consume<S: Source + 'static>(
    source: S,
    sink: impl DeadLetterSink + 'static,
    system: &'static str,
    accounts: Accounts,
    options: Options,
) -> Result<Consumer, keylane::Error> {
    let listener = listen::async_each(move |message, _context| {
        let accounts = accounts.clone();
        async move {
            match serde_json::from_slice(message.payload().unwrap_or_default()) {
                // An error is tried again; the account's later orders wait for it.
                Ok(order) => accounts.apply(&order).await?,
                Err(error) => return Ok(Outcome::Skip(format!("no order: {error}"))),
            }
            Ok(Outcome::Done)
        }
    });
    // More would wait for a connection.
    let listener = listener.open_max(CONNECTIONS as usize).traced(Traces::new(system, GROUP));
    Consumer::builder(source)
        .thread_name(GROUP)
        .dead_letters(sink)
        .call_timeout(Duration::from_secs(60))
        .circuit_breaker(CircuitBreaker::default())
        .adaptive_concurrency(Adaptive::default())
        .options(options)
        .start(listener)
}
