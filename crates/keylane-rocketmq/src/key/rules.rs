//! The key rule of each topic.

use std::collections::BTreeMap;

use super::KeyFrom;
use crate::config::RETRY_PREFIX;
use crate::wire::properties::{self, RETRY_TOPIC};

/// A default rule, and the topics that override it. A message in a retry topic follows the rule of
/// its original topic.
#[derive(Debug, Clone, Default)]
pub(crate) struct KeyRules {
    default: KeyFrom,
    overrides: BTreeMap<String, KeyFrom>,
}

impl KeyRules {
    pub(crate) fn set_default(&mut self, key: KeyFrom) {
        self.default = key;
    }

    pub(crate) fn set(&mut self, topic: String, key: KeyFrom) {
        self.overrides.insert(topic, key);
    }

    pub(crate) fn default_rule(&self) -> &KeyFrom {
        &self.default
    }

    pub(crate) fn overrides(&self) -> impl Iterator<Item = (&str, &KeyFrom)> {
        self.overrides.iter().map(|(topic, key)| (topic.as_str(), key))
    }

    pub(crate) fn of(&self, topic: &str) -> &KeyFrom {
        self.overrides.get(topic).unwrap_or(&self.default)
    }

    /// Returns the rule that all messages in this topic's queues share, or `None` if it depends on
    /// their original topics.
    pub(crate) fn shared_in(&self, topic: &str) -> Option<&KeyFrom> {
        (self.overrides.is_empty() || !topic.starts_with(RETRY_PREFIX)).then(|| self.of(topic))
    }

    /// Returns the rule of a message with these encoded properties in a retry topic.
    pub(crate) fn of_retried(&self, retry_topic: &str, encoded: &[u8]) -> &KeyFrom {
        let named = properties::decode(encoded).find(|(name, _)| *name == RETRY_TOPIC.as_bytes());
        let original = named.and_then(|(_, topic)| str::from_utf8(topic).ok());
        self.of(original.unwrap_or(retry_topic))
    }

    /// Returns the name under which state topics store the rules for this topic's queues.
    pub(crate) fn name_in(&self, topic: &str) -> String {
        if let Some(rule) = self.shared_in(topic) {
            return rule.name();
        }
        let overrides = self.overrides().map(|(topic, key)| format!("; {topic}: {}", key.name()));
        self.default.name() + &overrides.collect::<String>()
    }
}
