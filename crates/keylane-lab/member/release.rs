//! What differs between releases. For an earlier release, the file in `releases/` replaces this one.

#[path = "routes.rs"]
mod routes;

use keylane::kafka::KafkaSourceBuilder;

pub(crate) use routes::serve;

pub(crate) type Builder = keylane::ConsumerBuilder;

pub(crate) fn with_outputs(source: KafkaSourceBuilder) -> KafkaSourceBuilder {
    source
}
