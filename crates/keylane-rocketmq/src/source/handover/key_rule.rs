//! Ties commit metadata that lists keys to the rule that has selected those keys.
//!
//! An unlisted key counts as finished, so under another rule such a list would skip unfinished messages.
//! It is stored in a field that 0.1.7 ignores, because that version has other sharding keys.

use serde::{Deserialize, Serialize};

use super::ledger::QueueRecord;
use crate::KeyFrom;

/// Metadata that is valid under one rule.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct ByKey {
    rule: String,
    metadata: String,
}

/// A stored name, which must change whenever a message can get another key. `None`: a rule of 0.1.7 in a
/// service, whose metadata has a fingerprint of that setting.
#[derive(Debug, Default)]
pub(super) struct KeyRule(Option<String>);

impl KeyRule {
    pub(super) fn new(key: KeyFrom, is_of_service: bool) -> Self {
        Self(match key {
            KeyFrom::ShardingKeyOrKeys => Some("sharding_key_or_keys".to_owned()),
            KeyFrom::ShardingKeyOrQueue => Some("sharding_key_or_queue".to_owned()),
            _ if is_of_service => None,
            KeyFrom::Keys => Some("keys".to_owned()),
            KeyFrom::FirstKey => Some("first_key".to_owned()),
            KeyFrom::Property(name) => Some(format!("property {name}")),
        })
    }

    /// Prepares a record for the topic.
    pub(super) fn bind(&self, record: &mut QueueRecord) {
        if let Some(rule) = self.0.clone().filter(|_| may_list_keys(&record.metadata)) {
            record.by_key = Some(ByKey { rule, metadata: std::mem::take(&mut record.metadata) });
        }
    }

    /// Reverses [`bind`](Self::bind). Returns `false` if it has discarded a list of another rule.
    pub(super) fn unbind(&self, record: &mut QueueRecord) -> bool {
        let is_valid = match record.by_key.take() {
            Some(ByKey { rule, metadata }) => {
                record.metadata = metadata;
                self.0 == Some(rule)
            }
            None => self.0.is_none() || !may_list_keys(&record.metadata),
        };
        if !is_valid {
            record.metadata.clear();
        }
        is_valid
    }
}

/// Only the engine's first format is known to consist of offsets.
fn may_list_keys(metadata: &str) -> bool {
    metadata.starts_with("keylane") && !metadata.starts_with("keylane1:")
}
