//! The options for outputs, and the producer that they select.

use super::KafkaSourceBuilder;
use crate::producer::KafkaProducerBuilder;
use crate::properties::{Properties, is_consumer_only, is_producer_only};

const TRANSACTIONAL_ID: &str = "transactional.id";

/// The source's properties that its producer does not share. A transactional producer derives them
/// from `transaction.timeout.ms`, and librdkafka refuses a longer socket timeout.
const UNSHARED: [&str; 2] = ["connections.max.idle.ms", "socket.timeout.ms"];

/// What the builder knows about outputs.
#[derive(Debug, Clone, Default)]
pub(super) struct Outputs {
    producer: Producer,
    /// The source's properties that also suit a producer.
    shared: Properties,
}

#[derive(Debug, Clone, Default)]
enum Producer {
    #[default]
    None,
    /// One with the source's servers and properties.
    Derived,
    /// The user's producer and transactional id.
    Given(KafkaProducerBuilder, String),
}

impl Outputs {
    /// Records a property of the source, if it also applies to a derived producer.
    pub(super) fn share(&mut self, name: &str, value: &str) {
        if !is_consumer_only(name) && !UNSHARED.contains(&name) && name != TRANSACTIONAL_ID {
            self.shared.set(name.to_owned(), value.to_owned());
        }
    }
}

impl KafkaSourceBuilder {
    /// Stores a listener's outputs exactly once, in one transaction with the offset of the message
    /// that caused them.
    ///
    /// ```no_run
    /// use keylane_kafka::KafkaSource;
    ///
    /// let source = KafkaSource::builder("localhost:9092", "billing")
    ///     .subscribe(["orders"])
    ///     .enable_outputs()
    ///     .build()?;
    /// # Ok::<(), keylane_kafka::Error>(())
    /// ```
    ///
    /// The guarantee covers only what is stored in Kafka: a database that the listener writes to
    /// may see a message twice. Consumers of the outputs need `isolation.level` `read_committed`,
    /// which is librdkafka's default.
    ///
    /// The producer has the source's servers, login and properties, so [`set`](Self::set) also takes
    /// producer properties such as `compression.type`. An output larger than `message.max.bytes`
    /// (here 1000000 by default) is a failed attempt.
    ///
    /// The transactional id is generated, and starts with the group's name and a hyphen. If the
    /// process crashes during a transaction, readers of its output partitions wait until the broker
    /// aborts that transaction: `transaction.timeout.ms` (10 s), and by default up to 10 s more. The
    /// property `transactional.id` names the id instead. It must be unique among running instances,
    /// and a restart with the same id ends the wait at once.
    #[doc(alias("exactly_once", "transactions"))]
    #[must_use]
    pub fn enable_outputs(mut self) -> Self {
        self.outputs.producer = Producer::Derived;
        self
    }

    /// Like [`enable_outputs`](Self::enable_outputs), with a producer that has its own settings, such
    /// as another login. It must connect to the same cluster.
    ///
    /// `transactional_id` must be unique among running instances. If it is empty, one is generated.
    ///
    /// ```no_run
    /// use keylane_kafka::{KafkaProducer, KafkaSource};
    ///
    /// let source = KafkaSource::builder("localhost:9092", "billing")
    ///     .subscribe(["orders"])
    ///     .outputs(KafkaProducer::builder("localhost:9092"), "billing-0")
    ///     .build()?;
    /// # Ok::<(), keylane_kafka::Error>(())
    /// ```
    #[must_use]
    pub fn outputs(
        mut self,
        producer: KafkaProducerBuilder,
        transactional_id: impl Into<String>,
    ) -> Self {
        self.outputs.producer = Producer::Given(producer, transactional_id.into());
        self
    }

    /// Removes the outputs' producer and its properties, which leaves the consumer's settings.
    /// Returns the producer, and the transactional id that the user has named or an empty one.
    pub(super) fn take_producer(&mut self) -> Option<(KafkaProducerBuilder, String)> {
        let Outputs { producer, mut shared } = std::mem::take(&mut self.outputs);
        match producer {
            Producer::None => None,
            Producer::Given(producer, name) => Some((producer, name)),
            Producer::Derived => {
                let name = self.properties.get(TRANSACTIONAL_ID).unwrap_or_default().to_owned();
                self.properties.retain(|name| !is_producer_only(name) && name != TRANSACTIONAL_ID);
                if let Some(tokens) = self.properties.tokens() {
                    shared.set_tokens(tokens);
                }
                Some((KafkaProducerBuilder::new(self.servers.clone(), shared), name))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::{ClientProperties, KafkaSource};

    #[test]
    fn a_derived_producer_shares_the_login_and_takes_the_producers_properties() {
        let file = "bootstrap.servers=h:1\nsecurity.protocol=sasl_plaintext\nlinger.ms=7\nacks=1";
        let mut builder = KafkaSource::builder("", "g")
            .enable_outputs()
            .properties(&ClientProperties::parse(file).unwrap())
            .set("acks", "all")
            .set("sasl.password", "secret")
            .set("fetch.min.bytes", "9")
            .set("socket.timeout.ms", "60000")
            .set("transactional.id", "named");
        let (producer, name) = builder.take_producer().unwrap();
        assert_eq!(name, "named");
        let producer = producer.client_config().unwrap();
        let consumer = builder.client_config();
        for (property, expected) in [
            ("bootstrap.servers", [Some("h:1"); 2]),
            ("security.protocol", [Some("sasl_plaintext"); 2]),
            ("sasl.password", [Some("secret"); 2]),
            ("linger.ms", [None, Some("7")]),
            ("acks", [None, Some("all")]),
            ("fetch.min.bytes", [Some("9"), None]),
            ("socket.timeout.ms", [Some("60000"), None]),
            ("transactional.id", [None; 2]),
        ] {
            assert_eq!([consumer.get(property), producer.get(property)], expected, "{property}");
        }
    }
}
