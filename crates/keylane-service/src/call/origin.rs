//! The id of a message. Users store it, so its computation must never change.

use keylane::{DeadLetter, Message};
use xxhash_rust::xxh3::Xxh3Default;

pub(super) fn id(message: &Message) -> String {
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
    let mut hash = Xxh3Default::new();
    for part in place.into_iter().chain(content) {
        hash.update(&(part.len() as u64).to_le_bytes());
        hash.update(part);
    }
    format!("{:032x}", hash.digest128())
}
