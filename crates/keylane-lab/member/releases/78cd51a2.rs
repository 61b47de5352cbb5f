//! `release.rs` for 0.2.0, whose Kafka outputs need transactions.

#[path = "routes.rs"]
mod routes;

use keylane::BoxError;
use keylane::kafka::KafkaSourceBuilder;

use crate::downstream::Downstream;
use crate::protocol::Tuning;

pub(crate) use routes::serve;

pub(crate) type Builder = keylane::ConsumerBuilder;

pub(crate) fn with_outputs(source: KafkaSourceBuilder) -> KafkaSourceBuilder {
    source.enable_outputs()
}

pub(crate) fn run_tuned(_: &Downstream, _: &Tuning) -> Result<(), BoxError> {
    Err("an earlier release takes no tuning".into())
}
