//! Decodes messages whose schemas are in a schema registry.
//!
//! `frame` finds a message's schema id, `registry` fetches and caches schemas, and `codec` decodes
//! data with them. Routing must not block, so `gate` holds back each queue until its schemas are
//! cached. Without the feature `schemas`, the wire format is only recognized, to give a helpful
//! error.

use keylane::Message;
use keylane_identity::{declared, frame};

pub(crate) use declared::Declared;
pub(crate) use frame::{Frame, Part, SchemaId};
#[cfg(not(feature = "schemas"))]
pub(crate) use missing::SchemaRegistry;
pub(crate) use payload::Payload;
#[cfg(feature = "schemas")]
pub use registry::SchemaRegistry;
pub(crate) use setup::Schemas;

#[cfg(feature = "schemas")]
mod codec;
#[cfg(feature = "schemas")]
mod gate;
#[cfg(not(feature = "schemas"))]
mod missing;
mod payload;
#[cfg(feature = "schemas")]
mod registry;
mod setup;

/// Returns whether the payload is in Confluent's wire format, which cannot be confused with JSON.
pub(crate) fn is_named_by(message: &Message) -> bool {
    Frame::of(message, Part::Payload).is_some()
}

/// Returns advice if the message is in Apicurio's own format, whose first bytes can look like
/// Confluent's.
fn foreign_format(message: &Message, part: Part) -> Option<&'static str> {
    let headers = match part {
        Part::Key => ["apicurio.key.globalId", "apicurio.key.contentId"],
        Part::Payload => ["apicurio.value.globalId", "apicurio.value.contentId"],
    };
    headers.iter().any(|name| message.headers().get(name).is_some()).then_some(
        "it is in Apicurio's own format, which is not supported; set the producer's \
         apicurio.registry.as-confluent=true, .use-id=contentId and .headers.enabled=false",
    )
}

/// Explains why a message's key or fields cannot be read.
pub(crate) fn why_undecodable(message: &Message, registry: Option<&SchemaRegistry>) -> String {
    let reason = match registry {
        Some(registry) => registry.first_error(message).map(|error| error.to_string()),
        None => hint(message),
    };
    let otherwise = foreign_format(message, Part::Payload).unwrap_or("the payload is not JSON");
    reason.unwrap_or_else(|| otherwise.to_owned())
}

/// Returns advice for a payload that has a schema id, in a service without a registry.
fn hint(message: &Message) -> Option<String> {
    if let Some(reason) = foreign_format(message, Part::Payload) {
        return Some(reason.to_owned());
    }
    let id = Frame::of(message, Part::Payload)?.id;
    let feature = if cfg!(feature = "schemas") { "" } else { ", and enable the feature schemas" };
    Some(format!(
        "the payload seems to be in Confluent's wire format, with schema {id}; set \
         schema_registry.url{feature}"
    ))
}
