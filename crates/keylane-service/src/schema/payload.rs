//! Looks up the fields of a payload. This is the only routing code that depends on the payload's
//! format.

use keylane::Message;

use super::{SchemaRegistry, is_named_by};
use crate::field::{Found, scanner, without_byte_order_mark};

/// A payload whose fields can be looked up by the segments of a pointer.
#[derive(Clone, Copy)]
pub(crate) enum Payload<'a, 'r> {
    Json(&'a [u8]),
    /// A message whose payload has a schema in the registry.
    Registered(&'a Message, &'r SchemaRegistry),
}

impl<'a, 'r> Payload<'a, 'r> {
    /// Returns the message's payload, or `None` for a tombstone.
    pub(crate) fn of(message: &'a Message, registry: Option<&'r SchemaRegistry>) -> Option<Self> {
        match registry {
            Some(registry) if is_named_by(message) => Some(Self::Registered(message, registry)),
            _ => message.payload().map(without_byte_order_mark).map(Self::Json),
        }
    }

    pub(crate) fn find(self, path: &[String]) -> Found<'a> {
        match self {
            Self::Json(json) => scanner::find(json, path),
            Self::Registered(message, registry) => registry.find(message, path),
        }
    }

    /// Like [`find`](Self::find) for each path, but reads JSON once.
    pub(crate) fn find_both(self, paths: [&[String]; 2]) -> [Found<'a>; 2] {
        match self {
            Self::Json(json) => scanner::find_both(json, paths),
            Self::Registered(..) => paths.map(|path| self.find(path)),
        }
    }
}
