//! Counts the messages that `newest_per_key` would replace if the whole sample were waiting.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::panic::{AssertUnwindSafe, catch_unwind};

use keylane::source::states::{is_republished, lookup_keys};
use keylane::{Message, QueueId};
use serde_json::json;

use crate::finding::Finding;
use crate::keys::Keys;

#[derive(Default)]
pub(super) struct States {
    hasher: RandomState,
    /// For each queue and lane (ordering key) whose last message could be replaced by a newer
    /// state: the hash of that message's keys and tenant.
    last: HashMap<QueueId, HashMap<u64, u64>>,
    replaced: usize,
}

impl States {
    /// Records a message. `is_state` runs user code, so its panics are caught.
    pub(super) fn add(&mut self, keys: &Keys, message: &Message, is_state: impl FnOnce() -> bool) {
        let (routing, queue) = (&keys.routing, message.queue());
        let lanes = self.last.entry(queue).or_default();
        if keys.is_barrier(message) {
            return lanes.clear();
        }
        let Some(key) = routing.key(message).filter(|key| !key.is_empty()) else { return };
        let lane = self.hasher.hash_one(routing.identity(message, &key));
        let is_fallback_key = queue.broker().is_some() && *key == *queue.to_string().as_bytes();
        let previous = lanes.remove(&lane);
        if message.payload().is_some()
            && !is_fallback_key
            && !is_republished(message)
            && catch_unwind(AssertUnwindSafe(is_state)).unwrap_or(false)
        {
            let identity = (message.key(), lookup_keys(message), key, routing.tenant(message));
            let identity = self.hasher.hash_one(identity);
            self.replaced += usize::from(previous == Some(identity));
            lanes.insert(lane, identity);
        }
    }

    pub(super) fn finding(&self, topic: &str, messages: usize) -> Finding {
        let replaced = self.replaced;
        let what = format!(
            "{topic}: in a backlog, newest_per_key would replace {replaced} of {messages} messages; \
             skipping stored origin ids is unsafe with it, so guard an upsert by version or offset"
        );
        let facts = json!({ "topic": topic, "messages": messages, "replaced": replaced });
        Finding::passed("newest_per_key", what).with_facts(facts)
    }
}
