//! The options for outputs, and the producer that they select.

use super::{KafkaSourceBuilder, Options};
use crate::producer::KafkaProducerBuilder;
use crate::properties::{Properties, is_consumer_only, is_producer_only};
use crate::transactions::{ExactlyOnce, TransactionalId};

const TRANSACTIONAL_ID: &str = "transactional.id";

/// The source's properties that its producer does not share. A transactional producer derives them
/// from `transaction.timeout.ms`, and librdkafka refuses a longer socket timeout.
const UNSHARED: [&str; 2] = ["connections.max.idle.ms", "socket.timeout.ms"];

/// What the builder knows about outputs.
#[derive(Debug, Clone, Default)]
pub(super) struct Outputs {
    /// The user's producer. Without one, it has the source's servers and properties.
    producer: Option<KafkaProducerBuilder>,
    is_exactly_once: bool,
    has_fixed_brokers: bool,
    /// The source's properties that also suit a producer.
    shared: Properties,
}

/// How a source stores outputs.
pub(crate) struct OutputSettings {
    pub(crate) producer: KafkaProducerBuilder,
    /// `None` if outputs are stored at least once.
    pub(crate) exactly_once: Option<ExactlyOnce>,
}

/// No type implements this trait, so that the compiler prints the upgrade step.
#[diagnostic::on_unimplemented(
    message = "`enable_outputs` is now `exactly_once`",
    label = "rename this call, or delete it to store outputs at least once"
)]
pub trait Renamed {}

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
    /// that caused them. By default, they are stored at least once, before that offset is committed.
    ///
    /// ```no_run
    /// use keylane_kafka::KafkaSource;
    ///
    /// let source = KafkaSource::builder("localhost:9092", "billing")
    ///     .subscribe(["orders"])
    ///     .exactly_once()
    ///     .build()?;
    /// # Ok::<(), keylane_kafka::Error>(())
    /// ```
    ///
    /// The guarantee covers only what is stored in Kafka: a database that the listener writes to
    /// may see a message twice. Consumers of the outputs need `isolation.level` `read_committed`,
    /// which is librdkafka's default.
    ///
    /// Kafka 4.3 and 4.4 stop the consumer at its start, unless you declare
    /// [that they are fixed](Self::kafka_20734_fixed).
    ///
    /// The transactional id is generated, and starts with the group's name and a hyphen. If the
    /// process crashes during a transaction, readers of its output partitions wait until the broker
    /// aborts that transaction: `transaction.timeout.ms` (10 s), and by default up to 10 s more. The
    /// property `transactional.id` names the id instead. It must be unique among running instances,
    /// and a restart with the same id ends the wait at once.
    #[doc(alias("transactions"))]
    #[must_use]
    pub fn exactly_once(mut self) -> Self {
        self.outputs.is_exactly_once = true;
        self
    }

    /// ```compile_fail,E0277
    /// keylane_kafka::KafkaSource::builder("localhost:9092", "billing").enable_outputs();
    /// ```
    #[doc(hidden)]
    pub fn enable_outputs(self) -> Self
    where
        for<'a> &'a Self: Renamed,
    {
        self
    }

    /// Declares that no broker has [KAFKA-20734], by which transactions lose outputs when a broker
    /// restarts. Kafka 4.3.3 and 4.4.1 have the fix, but a client cannot tell them from the earlier
    /// patch releases, so [`exactly_once`](Self::exactly_once) refuses all of 4.3 and 4.4 without
    /// this option. Default: false.
    ///
    /// [KAFKA-20734]: https://issues.apache.org/jira/browse/KAFKA-20734
    #[must_use]
    pub fn kafka_20734_fixed(mut self, is_fixed: bool) -> Self {
        self.outputs.has_fixed_brokers = is_fixed;
        self
    }

    /// Sends a listener's outputs with a producer that has its own settings, such as another login.
    /// It must connect to the same cluster.
    ///
    /// By default, the producer has the source's servers, login and properties, so
    /// [`set`](Self::set) also takes producer properties such as `compression.type`. An output
    /// larger than `message.max.bytes` (here 1000000 by default) is a failed attempt.
    #[must_use]
    pub fn output_producer(mut self, producer: KafkaProducerBuilder) -> Self {
        self.outputs.producer = Some(producer);
        self
    }

    /// Stores outputs [exactly once](Self::exactly_once), with [this producer](Self::output_producer)
    /// and this transactional id.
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
        self,
        producer: KafkaProducerBuilder,
        transactional_id: impl Into<String>,
    ) -> Self {
        self.output_producer(producer).exactly_once().set(TRANSACTIONAL_ID, transactional_id)
    }

    /// Removes the settings for outputs, which leaves those of the consumer. The result is completed
    /// with the consumer's options.
    pub(super) fn take_outputs(&mut self) -> impl FnOnce(&Options) -> OutputSettings + use<> {
        let Outputs { producer, is_exactly_once, has_fixed_brokers, mut shared } =
            std::mem::take(&mut self.outputs);
        let name = self.properties.get(TRANSACTIONAL_ID).unwrap_or_default().to_owned();
        self.properties.retain(|name| name != TRANSACTIONAL_ID);
        let producer = producer.unwrap_or_else(|| {
            self.properties.retain(|name| !is_producer_only(name));
            if let Some(tokens) = self.properties.tokens() {
                shared.set_tokens(tokens);
            }
            KafkaProducerBuilder::new(self.servers.clone(), shared)
        });
        move |options| {
            let id = is_exactly_once.then(|| TransactionalId::new(name, options));
            OutputSettings {
                producer,
                exactly_once: id.map(|id| ExactlyOnce { id, has_fixed_brokers }),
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
            .subscribe(["t"])
            .exactly_once()
            .properties(&ClientProperties::parse(file).unwrap())
            .set("acks", "all")
            .set("sasl.password", "secret")
            .set("fetch.min.bytes", "9")
            .set("socket.timeout.ms", "60000")
            .set("transactional.id", "named");
        let outputs = builder.take_outputs()(&builder.options().unwrap());
        assert_eq!(outputs.exactly_once.unwrap().id.as_str(), "named");
        let producer = outputs.producer.client_config().unwrap();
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
