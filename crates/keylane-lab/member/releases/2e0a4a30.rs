//! `release.rs` for 0.1.11. It has no routes, and its outputs need a set-up of their own, so the
//! members with these listeners fail.

use keylane::BoxError;
use keylane::kafka::KafkaSourceBuilder;
use keylane::source::Source;

use crate::downstream::Downstream;
use crate::protocol::Tuning;

pub(crate) type Builder = keylane::ConsumerBuilder<Box<dyn Source>>;

pub(crate) fn serve(_: Box<dyn Source>, _: &Downstream) -> Result<(), BoxError> {
    Err("this release has no routes".into())
}

pub(crate) fn with_outputs(_: KafkaSourceBuilder) -> KafkaSourceBuilder {
    panic!("this release needs a producer for outputs")
}

pub(crate) fn run_tuned(_: &Downstream, _: &Tuning) -> Result<(), BoxError> {
    Err("an earlier release takes no tuning".into())
}
