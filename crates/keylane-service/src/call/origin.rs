//! The id of a message. Users store it, so its computation must never change.

use std::borrow::Cow;

use keylane::{DeadLetter, Message};
use xxhash_rust::xxh3::{Xxh3Default, xxh3_128};

use crate::field::{Field, Routing};

const UNIQ_KEY: &str = "UNIQ_KEY";

pub(super) fn id(message: &Message, routing: &Routing) -> String {
    match routing.origin.as_ref().and_then(|field| carried(message, field, routing)) {
        // Topics can number their events independently, and a collision would lose a message.
        Some(value) => hash([first_topic(message), &value]),
        None => by_place(message),
    }
}

/// Returns the id that the message carries.
pub(crate) fn carried<'a>(
    message: &'a Message,
    field: &Field,
    routing: &Routing,
) -> Option<Cow<'a, [u8]>> {
    if matches!(field, Field::Header(name) if name == UNIQ_KEY) {
        // A broker can append the id of a batch to each of its messages, and a retried copy may keep
        // only that one. So the first value counts, and the payload tells a batch's messages apart.
        let id = message.headers().get(UNIQ_KEY).flatten().filter(|id| !id.is_empty())?;
        let payload = xxh3_128(message.payload().unwrap_or_default());
        return Some([id, &payload.to_le_bytes()].concat().into());
    }
    // Protobuf reads a field that is not set as empty or 0, and all such messages would be duplicates.
    let is_set = |part: &[u8]| !matches!(part, b"" | b"0");
    routing.find(field, message).ok()?.filter(|id| id.split(|byte| *byte == b':').any(is_set))
}

fn first_topic(message: &Message) -> &[u8] {
    let first = message.headers().get(DeadLetter::ORIGIN_TOPIC).flatten();
    first.unwrap_or(message.original_topic().as_bytes())
}

fn by_place(message: &Message) -> String {
    let queue = message.queue();
    // Each dead-lettering appends its headers, and a redrive keeps the first of each.
    let header = |name| message.headers().get(name).flatten();
    let (index, offset) = (queue.index().to_string(), message.offset().to_string());
    let timestamp = message.timestamp_ms().unwrap_or(-1).to_string();
    let first = || {
        Some([
            header(DeadLetter::ORIGIN_TOPIC)?,
            header(DeadLetter::ORIGIN_BROKER).unwrap_or_default(),
            header(DeadLetter::ORIGIN_PARTITION)?,
            header(DeadLetter::ORIGIN_OFFSET)?,
            header(DeadLetter::ORIGIN_TIMESTAMP).unwrap_or(timestamp.as_bytes()),
        ])
    };
    let own = [queue.topic(), queue.broker().unwrap_or_default(), &index, &offset, &timestamp];
    let place = first().unwrap_or(own.map(str::as_bytes));
    // The place alone can repeat: a mirror shifts offsets among messages of one millisecond, and a
    // handler may copy origin headers to its output. On RocketMQ, a setting selects the key.
    let key = message.key().filter(|_| queue.broker().is_none());
    let content = [key, message.payload()].map(Option::unwrap_or_default);
    hash(place.into_iter().chain(content))
}

fn hash<'a>(parts: impl IntoIterator<Item = &'a [u8]>) -> String {
    let mut hash = Xxh3Default::new();
    for part in parts {
        hash.update(&(part.len() as u64).to_le_bytes());
        hash.update(part);
    }
    format!("{:032x}", hash.digest128())
}
