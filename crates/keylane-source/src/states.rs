//! The rules of `newest_per_key` that depend only on the message. The engine applies them, and a
//! service's check predicts their effect.

use crate::{DeadLetter, Message};

/// Returns whether a redrive or a broker's retry has appended the message again. Such a message may
/// carry an older state than the messages before it.
pub fn is_republished(message: &Message) -> bool {
    // Dead letters from RocketMQ's Java client have only `ORIGIN_MESSAGE_ID`.
    const MARKS: [&str; 2] = [DeadLetter::ORIGIN_OFFSET, "ORIGIN_MESSAGE_ID"];
    message.broker_redeliveries() > 0
        || MARKS.iter().any(|name| message.headers().get(name).is_some())
}

/// Returns RocketMQ's `KEYS` property, which distinguishes entities that share a sharding key.
pub fn lookup_keys(message: &Message) -> Option<&[u8]> {
    message.queue().broker().and_then(|_| message.headers().first("KEYS")?)
}
