//! `release.rs` for 0.2.0, whose Kafka outputs need transactions.

#[path = "routes.rs"]
mod routes;

use keylane::kafka::KafkaSourceBuilder;

pub(crate) use routes::serve;

pub(crate) type Builder = keylane::ConsumerBuilder;

pub(crate) fn with_outputs(source: KafkaSourceBuilder) -> KafkaSourceBuilder {
    source.enable_outputs()
}
