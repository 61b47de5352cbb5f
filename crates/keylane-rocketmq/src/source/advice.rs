//! RocketMQ-specific fixes that the engine suggests in its warnings.

use keylane_source::Message;
use keylane_source::advice::Symptom;

use crate::wire::properties::KEYS;
use crate::{Config, KeyFrom};

pub(super) fn advice(config: &Config, symptom: Symptom<'_>) -> Option<&'static str> {
    match symptom {
        Symptom::NoKeys => {
            Some("set Config::key to KeyFrom::ShardingKeyOrQueue, which keeps each queue's order")
        }
        Symptom::UniqueKeys(message) if config.key.is_none() && falls_back(message) => Some(
            "set Config::key to KeyFrom::ShardingKeyOrQueue, which keeps each queue's order; if KEYS \
             does identify the ordered entity, set it to KeyFrom::ShardingKeyOrKeys",
        ),
        Symptom::RefusedLock => Some(
            "a killed member's locks expire within 60 s by default; with a client_id that stays the \
             same, it takes them back as soon as it restarts",
        ),
        _ => None,
    }
}

/// Returns whether the default key rule falls back to `KEYS` for this message.
fn falls_back(message: &Message) -> bool {
    let mut selection = KeyFrom::ShardingKeyOrKeys.selection();
    for (name, value) in message.headers().iter().filter(|(name, _)| *name != KEYS.as_bytes()) {
        if let Some(value) = value {
            selection.offer(name, value);
        }
    }
    message.key().is_some() && selection.key().is_none()
}
