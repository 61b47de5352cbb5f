//! The rules of `newest_per_key` that depend only on the message. The engine applies them, and a
//! service's check predicts their effect.

use crate::{DeadLetter, Message};

/// A redrive or a broker's retry appends an old state behind newer ones.
pub fn is_republished(message: &Message) -> bool {
    // The dead letters of RocketMQ's Java client have only the second.
    const MARKS: [&str; 2] = [DeadLetter::ORIGIN_OFFSET, "ORIGIN_MESSAGE_ID"];
    message.attempts() > 0 || MARKS.iter().any(|name| message.headers().get(name).is_some())
}

/// RocketMQ's `KEYS`, which tells apart the entities that share a sharding key.
pub fn lookup_keys(message: &Message) -> Option<&[u8]> {
    message.queue().broker().and_then(|_| message.headers().get("KEYS")?)
}
