//! RocketMQ-specific fixes that the engine suggests in its warnings.

use keylane_source::advice::Symptom;

pub(super) fn advice(symptom: Symptom) -> Option<&'static str> {
    match symptom {
        Symptom::NoKeys => Some(
            "correct this topic's setting `key` or `topic_key`; the default, the sharding key, \
             keeps each queue's order",
        ),
        Symptom::RefusedLock => Some(
            "a killed member's locks expire within 60 s by default; with a client_id that stays the \
             same, it takes them back as soon as it restarts",
        ),
        _ => None,
    }
}
