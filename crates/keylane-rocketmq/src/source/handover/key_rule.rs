//! Commit metadata can list keys. This module records which key rule selected those keys. A state
//! machine without clock or I/O.
//!
//! A key that is not in the list counts as finished. Under a different key rule, the same list
//! would therefore skip unfinished messages. A list is therefore stored with the name of its rule.
//!
//! A service's stored records can also hold a *plain* list, without that name. A service trusts such
//! a list unless it covers a message for which the keys of 0.1.7 differ from today's.
//!
//! Invariants:
//!
//! - A plain list is valid under the keys of 0.1.7.
//! - If an inherited plain list may cover a message whose key differs from its key in 0.1.7, the
//!   engine never gets that message together with that list.

use std::collections::HashMap;
use std::ops::Range;

use keylane_source::{Fetch, Message, QueueId};
use serde::{Deserialize, Serialize};

use super::ledger::QueueRecord;
use crate::key::KeyRules;

/// Commit metadata that lists keys, with the name of the rule that selected those keys.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct ByKey {
    rule: String,
    metadata: String,
}

/// How a queue's lists of finished messages are stored while this member owns the queue.
#[derive(Debug, PartialEq)]
enum Form {
    Named,
    /// The inherited list is plain, and may cover these offsets. Until they have been read, the keys
    /// are unverified, so the queue's lists stay plain.
    Plain(Range<u64>),
    /// The inherited list of finished messages is invalid: it may cover a message for which release
    /// 0.1.7 would select a different key. Reading stops, and the list is discarded when the queue
    /// is assigned again.
    Refuted,
}

#[derive(Debug, Default)]
pub(super) struct KeyRule {
    keys: KeyRules,
    is_of_service: bool,
    forms: HashMap<QueueId, Form>,
}

impl KeyRule {
    pub(super) fn new(keys: KeyRules, is_of_service: bool) -> Self {
        Self { keys, is_of_service, forms: HashMap::new() }
    }

    /// Records that this member has acquired the queue, and returns the metadata that the engine
    /// may trust.
    pub(super) fn inherit(&mut self, queue: QueueId, record: Option<QueueRecord>) -> String {
        let allows_plain = self.is_of_service && self.forms.get(&queue) != Some(&Form::Refuted);
        let mut form = Form::Named;
        let metadata = match record {
            None => Some(String::new()),
            Some(QueueRecord { by_key: Some(ByKey { rule, metadata }), .. }) => {
                (rule == self.keys.name_in(queue.topic())).then_some(metadata)
            }
            Some(record) if !may_list_keys(&record.metadata) => Some(record.metadata),
            Some(QueueRecord { offset, witness: Some(last), metadata, .. }) if allows_plain => {
                form = Form::Plain(offset..last.offset.saturating_add(1));
                Some(metadata)
            }
            Some(_) => None,
        };
        self.forms.insert(queue, form);
        if metadata.is_none() {
            log::warn!("{queue}: repeating finished messages: their keys may have changed");
        }
        metadata.unwrap_or_default()
    }

    /// Returns whether this fetch may be delivered to the engine. If not, the queue must be revoked
    /// and assigned again.
    pub(super) fn admits(&mut self, fetch: &Fetch) -> bool {
        let Some(form) = self.forms.get_mut(&fetch.queue) else { return true };
        let differs = |message: &&Message| self.keys.of(message.topic()).differs_in_0_1_7(message);
        if let Form::Plain(inherited) = form {
            // A message below the inherited range needs no check. Such a message can be read only
            // after a seek or a reset, and both of those invalidate the inherited list of finished
            // messages.
            let mut differing = fetch.messages.iter().filter(differs);
            if differing.any(|message| inherited.contains(&message.offset().get())) {
                *form = Form::Refuted;
            } else if fetch.position.get() >= inherited.end {
                *form = Form::Named;
            }
        }
        *form != Form::Refuted
    }

    /// Stores the key rule's name with the record's metadata, if the metadata lists keys.
    pub(super) fn bind(&self, queue: QueueId, record: &mut QueueRecord) {
        if self.forms[&queue] == Form::Named && may_list_keys(&record.metadata) {
            let metadata = std::mem::take(&mut record.metadata);
            record.by_key = Some(ByKey { rule: self.keys.name_in(queue.topic()), metadata });
        }
    }
}

/// Returns whether the metadata may list keys. Only the engine's first format is known to list
/// nothing but offsets.
fn may_list_keys(metadata: &str) -> bool {
    metadata.starts_with("keylane") && !metadata.starts_with("keylane1:")
}
