//! The functions from which the engine gets a message's key and tenant.
//!
//! The engine calls the tenant function right after the key function, on the same thread. So the
//! key function finds both values in one scan, and caches the tenant in a thread-local.

use std::borrow::Cow;
use std::cell::Cell;

use keylane::{Bytes, Message, Offset, QueueId};

use super::Routing;
use crate::field::Found;

thread_local! {
    /// The tenant of the message that this thread has routed last.
    static TENANT: Cell<Option<(QueueId, Offset, Option<Bytes>)>> = const { Cell::new(None) };
}

/// Finds the routing key. `accept` inspects the lookup's result, and converts it to an `Option`.
pub(crate) fn key_of<'a>(
    routing: &Routing,
    message: &'a Message,
    accept: impl FnOnce(Found<'a>) -> Option<Cow<'a, [u8]>>,
) -> Option<Bytes> {
    let (key, tenant) = match routing.find_both(message) {
        Some([key, tenant]) => (key, Some(tenant.ok().flatten())),
        None => (routing.find_key(message), None),
    };
    let label = |name: Option<Cow<'_, [u8]>>| name.map(|name| to_bytes(name, message));
    TENANT.set(tenant.map(|name| (message.queue(), message.offset(), label(name))));
    label(accept(key))
}

pub(crate) fn tenant_of(routing: &Routing, message: &Message) -> Option<Bytes> {
    match TENANT.take() {
        Some((queue, offset, name)) if (queue, offset) == (message.queue(), message.offset()) => {
            name
        }
        _ => routing.tenant(message).map(|name| to_bytes(name, message)),
    }
}

/// Converts a value to `Bytes`, without copying if it is a slice of the payload. The engine keeps
/// only the slice's position, and copies the bytes if the message has to wait.
fn to_bytes(value: Cow<'_, [u8]>, message: &Message) -> Bytes {
    let range = value.as_ptr_range();
    let has_value = |payload: &&Bytes| {
        let all = payload.as_ptr_range();
        all.start <= range.start && range.end <= all.end
    };
    match message.payload_bytes().filter(has_value) {
        Some(payload) => payload.slice_ref(&value),
        None => value.into_owned().into(),
    }
}
