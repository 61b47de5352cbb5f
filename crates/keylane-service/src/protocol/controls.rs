//! The rules, limits and pauses in force, as a status shows them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{LimitValue, Paused, RateSpec, Rule};

/// The response of `GET /rules`, and a part of a member's status.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RulesStatus {
    pub rules: Vec<RuleStatus>,
    pub rules_file: Option<RulesFile>,
    /// Those of the rules file.
    pub stored_limits: BTreeMap<String, Option<LimitValue>>,
    /// Those of this process only.
    pub local_limits: BTreeMap<String, Option<LimitValue>>,
    pub warnings: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub state_topic: Option<TopicStatus>,
}

/// When and why an entry was written to the state topic.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Stamp {
    pub stored_in: String,
    pub changed_ms: i64,
    pub changed_by: String,
    pub reason: Option<String>,
    pub expires_ms: Option<i64>,
}

object! {
    /// The rule's own fields are in `other`, so that one of a later release can still be listed.
    struct RuleStatus {
        id: String,
        durable: bool,
        spent: bool,
        #[serde(flatten)]
        stamp: Option<Stamp>,
    }
}

object! {
    struct RulesFile {
        path: String,
        error: Option<String>,
    }
}

object! {
    struct TopicStatus {
        name: String,
        available: bool,
        /// The records that this reader cannot use, by reason.
        ignored: BTreeMap<String, u64>,
        rules: Vec<RuleStatus>,
        limits: Vec<StoredLimit>,
        pauses: Vec<StoredPause>,
        /// Retention has deleted the group's state, and nobody has acknowledged that.
        is_lost: bool,
        group_rate_limit: Option<RateSpec>,
        group_tenant_rate_limit: Option<RateSpec>,
        rate_share: Option<f64>,
        /// In a report, in place of the lists: the topic's rules that the member applies.
        #[serde(skip_serializing_if = "Option::is_none")]
        spent: Option<BTreeMap<String, bool>>,
    }
}

object! {
    struct StoredLimit {
        name: String,
        value: Option<LimitValue>,
        durable: bool,
        #[serde(flatten)]
        stamp: Option<Stamp>,
    }
}

object! {
    struct StoredPause {
        /// `None` is the whole group.
        queue: Option<String>,
        durable: bool,
        #[serde(flatten)]
        stamp: Option<Stamp>,
    }
}

impl RuleStatus {
    pub(crate) fn of(rule: &impl Serialize) -> Self {
        serde_json::to_value(rule).and_then(serde_json::from_value).unwrap_or_default()
    }

    /// The rule, as far as this release understands it.
    pub fn rule(&self) -> Option<Rule> {
        // A flattened struct is offered only the fields that it knows.
        #[derive(Deserialize)]
        struct Known {
            #[serde(flatten)]
            rule: Rule,
        }
        let Known { rule } = Known::deserialize(&self.other).ok()?;
        Some(Rule { id: self.id.clone(), ..rule })
    }
}

impl TopicStatus {
    /// Its pauses, without the rules.
    pub fn paused(&self) -> Paused {
        Paused {
            all: self.pauses.iter().any(|it| it.queue.is_none()),
            partitions: self.pauses.iter().filter_map(|it| it.queue.clone()).collect(),
            rules: Vec::new(),
        }
    }
}
