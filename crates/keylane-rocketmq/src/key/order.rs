//! The default order: under [`KeyFrom::ShardingKey`], messages without a sharding key keep their
//! queue's order, and do not overlap with those that have one.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use keylane_source::{DefaultOrder, Lane, Message, QueueId};

use super::{KeyFrom, KeyRules, has_sharding_key};
use crate::config::RETRY_PREFIX;

pub(crate) struct QueueOrder {
    rules: KeyRules,
    is_adopted: AtomicBool,
}

impl QueueOrder {
    /// Returns `None` if no topic can have this order.
    pub(crate) fn new(rules: &KeyRules) -> Option<Arc<Self>> {
        let is_needed = *rules.default_rule() == KeyFrom::ShardingKey
            || rules.overrides().any(|(_, key)| *key == KeyFrom::ShardingKey);
        is_needed.then(|| Arc::new(Self { rules: rules.clone(), is_adopted: false.into() }))
    }

    /// Returns whether the engine has used this order, which its options can replace.
    pub(crate) fn is_adopted(&self) -> bool {
        self.is_adopted.load(Ordering::Relaxed)
    }
}

impl DefaultOrder for QueueOrder {
    /// Hashes which topics have this order.
    fn version(&self) -> u32 {
        let is_default = *self.rules.default_rule() == KeyFrom::ShardingKey;
        let mut hash = crc32fast::Hasher::new();
        hash.update(&[u8::from(is_default)]);
        for (topic, key) in self.rules.overrides() {
            if (*key == KeyFrom::ShardingKey) != is_default {
                hash.update(topic.as_bytes());
                hash.update(&[0]);
            }
        }
        hash.finalize()
    }

    fn applies_to(&self, queue: QueueId) -> bool {
        self.is_adopted.store(true, Ordering::Relaxed);
        self.rules.shared_in(queue.topic()).is_none_or(|key| *key == KeyFrom::ShardingKey)
    }

    /// The producers of a topic can begin or cease to set sharding keys. A retry queue has no such
    /// point, because its messages come from any queues and topics.
    fn mixes_lanes(&self, queue: QueueId) -> bool {
        let topic = queue.topic();
        !topic.starts_with(RETRY_PREFIX) && *self.rules.of(topic) == KeyFrom::ShardingKey
    }

    fn lane(&self, message: &Message) -> Lane {
        if has_sharding_key(message) || *self.rules.of(message.topic()) != KeyFrom::ShardingKey {
            Lane::Key
        } else {
            Lane::Queue
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn version(default: KeyFrom, overrides: &[(&str, KeyFrom)]) -> Option<u32> {
        let mut rules = KeyRules::default();
        rules.set_default(default);
        for (topic, key) in overrides {
            rules.set((*topic).to_owned(), key.clone());
        }
        QueueOrder::new(&rules).map(|order| order.version())
    }

    #[test]
    fn the_version_changes_with_the_topics_that_have_this_order() {
        use KeyFrom::{Keys, ShardingKey, ShardingKeyOrKeys};
        // Commit metadata stores this number.
        assert_eq!(version(ShardingKey, &[]), Some(0xA505_DF1B));
        assert_eq!(version(ShardingKey, &[("t", ShardingKey)]), version(ShardingKey, &[]));
        assert_eq!(version(ShardingKeyOrKeys, &[("t", Keys)]), None);
        let different = [
            version(ShardingKey, &[]),
            version(ShardingKey, &[("t", ShardingKeyOrKeys)]),
            version(ShardingKey, &[("u", ShardingKeyOrKeys)]),
            version(ShardingKeyOrKeys, &[("t", ShardingKey)]),
        ];
        assert_eq!(std::collections::BTreeSet::from(different).len(), different.len());
    }
}
