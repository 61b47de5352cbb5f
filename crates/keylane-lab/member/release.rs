//! What differs between releases. For an earlier release, the file in `releases/` replaces this one.

#[path = "routes.rs"]
mod routes;
#[path = "tuned.rs"]
mod tuned;

use keylane::kafka::KafkaSourceBuilder;

pub(crate) use routes::serve;
pub(crate) use tuned::run as run_tuned;

pub(crate) type Builder = keylane::ConsumerBuilder;

pub(crate) fn with_outputs(source: KafkaSourceBuilder) -> KafkaSourceBuilder {
    source
}
