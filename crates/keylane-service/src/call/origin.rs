//! Derives a message's origin id according to the setting `origin_id_from`.

use std::borrow::Cow;

use keylane::Message;
use keylane::source::origin;

use crate::field::Field;
use crate::routing::Routing;

pub(super) fn id(message: &Message, routing: &Routing) -> String {
    let id = routing.origin.as_ref().and_then(|field| carried(message, field, routing));
    origin::from_event_id(message, id.as_deref())
}

/// Returns the id that the message carries.
pub(crate) fn carried<'a>(
    message: &'a Message,
    field: &Field,
    routing: &Routing,
) -> Option<Cow<'a, [u8]>> {
    match field {
        Field::Header(name) => origin::event_id(message, name),
        _ => routing.find(field, message).ok()?.filter(|id| origin::is_set(id)),
    }
}
