//! Selects the property that serves as a message's key, and the lane in which it is ordered.

use keylane_source::Message;

use crate::wire::properties::{GO_SHARDING_KEY, KEYS, LITE_TOPIC, SHARDING_KEY};
pub(crate) use order::QueueOrder;
pub(crate) use rules::KeyRules;

mod order;
mod rules;

/// The properties by which a producer has selected the queue, in order of precedence.
pub(crate) const SHARDING_PROPERTIES: [&str; 3] = [SHARDING_KEY, GO_SHARDING_KEY, LITE_TOPIC];

/// Where a message's key comes from.
///
/// A message that lacks the property has no key. RocketMQ has no empty property values, so a key is
/// never empty. With [`FirstKey`](Self::FirstKey), a `KEYS` that has only spaces also gives no key.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum KeyFrom {
    /// The sharding key: `__SHARDINGKEY` (version 5's message group), the Go client's
    /// `SHARDING_KEY`, or else the message's lite topic (`__LITE_TOPIC`).
    ///
    /// Messages without one keep their queue's order, as with Java's orderly listener. That
    /// includes those of Java's `MessageQueueSelector`. Their [key](Message::key) is `KEYS`, which
    /// does not affect their order. Where a queue changes between messages with and without a
    /// sharding key, the later ones wait until all earlier ones are finished.
    #[default]
    ShardingKey,
    /// The [sharding key](Self::ShardingKey) if present, else the whole of `KEYS`, which must then
    /// identify the ordered entity.
    ShardingKeyOrKeys,
    /// The whole of `KEYS`, including spaces.
    Keys,
    /// The first of `KEYS`, which are separated by spaces.
    FirstKey,
    /// The property of this name.
    Property(String),
    /// The sharding key if present, else the queue's name. `KEYS` and lite topics are ignored.
    /// Unlike with [`ShardingKey`](Self::ShardingKey), the two kinds of messages do not wait for
    /// each other.
    ShardingKeyOrQueue,
}

impl KeyFrom {
    /// Starts the selection of one message's key.
    pub(crate) fn selection<'a>(&self) -> Selection<'_, 'a> {
        Selection { from: self, best: None }
    }

    /// Returns a property's place among those that can be the key. The lowest place wins.
    fn rank(&self, name: &[u8]) -> Option<usize> {
        let among = |names: &[&str]| names.iter().position(|known| known.as_bytes() == name);
        match self {
            Self::ShardingKey | Self::ShardingKeyOrKeys => {
                among(&[SHARDING_KEY, GO_SHARDING_KEY, LITE_TOPIC, KEYS])
            }
            Self::Keys | Self::FirstKey => among(&[KEYS]),
            Self::Property(property) => among(&[property]),
            Self::ShardingKeyOrQueue => among(&[SHARDING_KEY, GO_SHARDING_KEY]),
        }
    }

    /// Whether release 0.1.7, which ignores the Go client's sharding key, would select a different
    /// key for this message.
    pub(crate) fn differs_in_0_1_7(&self, message: &Message) -> bool {
        let get = |name| message.headers().first(name).flatten();
        let is_from_go = || get(GO_SHARDING_KEY).is_some() && get(SHARDING_KEY).is_none();
        match self {
            Self::ShardingKey | Self::ShardingKeyOrKeys => {
                is_from_go() && message.key() != get(LITE_TOPIC).or_else(|| get(KEYS))
            }
            Self::ShardingKeyOrQueue => is_from_go(),
            Self::Keys | Self::FirstKey | Self::Property(_) => false,
        }
    }

    /// Returns the name under which state topics store this rule. If a change to the rule can give a
    /// message a different key, the name must change too.
    fn name(&self) -> String {
        match self {
            // These differ only in their order, which the engine records itself.
            Self::ShardingKey | Self::ShardingKeyOrKeys => "sharding_key_or_keys".to_owned(),
            Self::ShardingKeyOrQueue => "sharding_key_or_queue".to_owned(),
            Self::Keys => "keys".to_owned(),
            Self::FirstKey => "first_key".to_owned(),
            Self::Property(name) => format!("property {name}"),
        }
    }
}

pub(crate) fn has_sharding_key(message: &Message) -> bool {
    let is_sharding =
        |name: &[u8]| SHARDING_PROPERTIES.iter().any(|known| known.as_bytes() == name);
    message.key().is_some() && message.headers().iter().any(|(name, _)| is_sharding(name))
}

/// Selects a message's key while its properties are decoded, so that they are scanned only once.
pub(crate) struct Selection<'rule, 'a> {
    from: &'rule KeyFrom,
    /// The rank and the value of the best property so far.
    best: Option<(usize, &'a [u8])>,
}

impl<'a> Selection<'_, 'a> {
    /// Considers the next property. Of several with the same name, the first counts.
    #[inline]
    pub(crate) fn offer(&mut self, name: &[u8], value: &'a [u8]) {
        if let Some(rank) = self.from.rank(name)
            && self.best.is_none_or(|(best, _)| rank < best)
        {
            self.best = Some((rank, value));
        }
    }

    pub(crate) fn key(self) -> Option<&'a [u8]> {
        let (_, value) = self.best?;
        match self.from {
            KeyFrom::FirstKey => value.split(|byte| *byte == b' ').find(|word| !word.is_empty()),
            _ => Some(value),
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    fn select(from: &KeyFrom, properties: &[(&'static str, &'static str)]) -> Option<Bytes> {
        let mut selection = from.selection();
        for (name, value) in properties {
            selection.offer(name.as_bytes(), value.as_bytes());
        }
        selection.key().map(Bytes::from_static)
    }

    #[test]
    fn each_way_to_a_key() {
        let both = [("KEYS", "a b"), ("__SHARDINGKEY", "s"), ("account", "9")];
        let keys = [("KEYS", "  a b"), ("account", "9")];
        let default = KeyFrom::default();
        assert_eq!(select(&default, &both), Some("s".into()));
        assert_eq!(select(&default, &keys), Some("  a b".into()));
        assert_eq!(select(&default, &[("account", "9")]), None);
        assert_eq!(select(&KeyFrom::ShardingKeyOrQueue, &both), Some("s".into()));
        assert_eq!(select(&KeyFrom::ShardingKeyOrQueue, &keys), None);
        assert_eq!(select(&KeyFrom::Keys, &both), Some("a b".into()));
        assert_eq!(select(&KeyFrom::FirstKey, &both), Some("a".into()));
        assert_eq!(select(&KeyFrom::FirstKey, &keys), Some("a".into()));
        assert_eq!(select(&KeyFrom::FirstKey, &[("KEYS", "  ")]), None);
        assert_eq!(select(&KeyFrom::Property("account".into()), &both), Some("9".into()));
        assert_eq!(select(&KeyFrom::Property("none".into()), &both), None);
    }
}
