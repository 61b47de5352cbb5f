//! Blocked keys, their causes, and the search for them.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use serde::{Deserialize, Serialize};

use super::{from_hex, split_queue};

object! {
    struct BlockedKey {
        key: Option<String>,
        key_hex: Option<String>,
        queue: String,
        offset: u64,
        state: String,
        waiting: u64,
        age: f64,
        attempts: u32,
        error: Option<String>,
        tenant: Option<String>,
        tenant_hex: Option<String>,
        /// What the key waits for: `backoff`, `requested_delay`, `key_rate_limit`, `rule`,
        /// `tenant_rule`, `pause`, `hold`, `breaker` or `crash_isolation`.
        #[serde(skip_serializing_if = "Option::is_none")]
        waits_for: Option<String>,
        /// When that wait ends, if a timer ends it.
        #[serde(skip_serializing_if = "Option::is_none")]
        wait_ends_ms: Option<i64>,
        /// The blocking message's timestamp.
        #[serde(skip_serializing_if = "Option::is_none")]
        timestamp_ms: Option<i64>,
        /// The id of its [`Cause`].
        #[serde(skip_serializing_if = "Option::is_none")]
        cause: Option<String>,
        #[serde(skip_serializing_if = "Option::is_none")]
        member: Option<String>,
        /// Seconds since the key was last reported. Set only if its partition currently has no
        /// owner.
        #[serde(skip_serializing_if = "Option::is_none")]
        reported_ago: Option<f64>,
    }
}

object! {
    /// The keys that are blocked for one reason.
    struct Cause {
        /// Identifies the cause. Every member computes the same id for it.
        id: String,
        keys: u64,
        waiting: u64,
        /// Set if the keys' tenants are failing, paused or held as a whole.
        tenant_state: Option<String>,
        /// Set if all of the keys belong to the same tenant.
        tenant: Option<String>,
        /// An example key. `state` and `error` describe the same key.
        key: Option<String>,
        state: String,
        error: Option<String>,
        /// What the keys wait for, if they are throttled without an error.
        #[serde(skip_serializing_if = "Option::is_none")]
        waits_for: Option<String>,
    }
}

/// Selects blocked keys, in order of partition and offset.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Search {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub after_queue: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub after_offset: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub limit: Option<usize>,
    /// Matches a key exactly, either by its bytes or by its displayed text.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key_hex: Option<String>,
    /// A hex-encoded key. Selects the first unfinished message that this key is ordered with in each
    /// partition, even if that message only waits for a worker.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub blocks_hex: Option<String>,
    /// A substring that the key must contain, or the key's whole displayed text.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub contains: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub queue: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cause: Option<String>,
    #[serde(default, skip_serializing)]
    pub cached: bool,
}

impl BlockedKey {
    pub fn place(&self) -> (Option<(&str, u32)>, u64) {
        (split_queue(&self.queue), self.offset)
    }
}

impl Cause {
    /// Merges causes with the same id, and sorts the result by descending number of keys.
    pub fn merge(all: impl IntoIterator<Item = Self>) -> Vec<Self> {
        let mut by_id = BTreeMap::<_, Self>::new();
        for cause in all {
            match by_id.entry(cause.id.clone()) {
                Entry::Vacant(entry) => _ = entry.insert(cause),
                Entry::Occupied(entry) => {
                    let known = entry.into_mut();
                    known.keys = known.keys.saturating_add(cause.keys);
                    known.waiting = known.waiting.saturating_add(cause.waiting);
                    known.tenant.take_if(|tenant| Some(&*tenant) != cause.tenant.as_ref());
                }
            }
        }
        let mut all: Vec<_> = by_id.into_values().collect();
        all.sort_by_key(|cause| Reverse(cause.keys));
        all
    }
}

impl Search {
    /// The maximum page size.
    pub const LIMIT_MAX: usize = 1_000;

    pub(crate) fn page_size(&self) -> usize {
        self.limit.unwrap_or(100).min(Self::LIMIT_MAX)
    }

    pub fn is_filtered(&self) -> bool {
        [&self.key, &self.key_hex, &self.blocks_hex, &self.contains, &self.queue, &self.cause]
            .iter()
            .any(|it| it.is_some())
    }

    /// Returns whether an entry passes the filters, ignoring paging. With `blocks_hex` nothing
    /// passes, because only the member that owns the partition can evaluate that filter.
    pub fn selects(&self, entry: &BlockedKey) -> bool {
        let bytes = entry.key_hex.as_deref().and_then(|hex| from_hex(hex).ok());
        self.blocks_hex.is_none()
            && self.selects_key(bytes.as_deref(), || entry.key.clone())
            && self.selects_rest(entry)
    }

    pub(crate) fn selects_key(
        &self,
        bytes: Option<&[u8]>,
        shown: impl Fn() -> Option<String>,
    ) -> bool {
        let is_named = |name: &String| {
            bytes == Some(name.as_bytes())
                || (name.starts_with('"') && shown().as_ref() == Some(name))
        };
        let has_part = |part: &String| {
            part.is_empty()
                || is_named(part)
                || bytes.unwrap_or_default().windows(part.len()).any(|it| it == part.as_bytes())
        };
        self.key.as_ref().is_none_or(is_named)
            && self.contains.as_ref().is_none_or(has_part)
            && self
                .key_hex
                .as_ref()
                .is_none_or(|hex| from_hex(hex).is_ok_and(|it| bytes == Some(&it)))
    }

    pub(crate) fn selects_rest(&self, entry: &BlockedKey) -> bool {
        self.queue.as_ref().is_none_or(|queue| *queue == entry.queue)
            && (self.cause.is_none() || self.cause == entry.cause)
    }
}
