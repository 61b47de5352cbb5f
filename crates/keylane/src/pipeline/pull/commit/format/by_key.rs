//! Describes the finished messages of a queue by key.
//!
//! A key's messages finish in order. So one *statement* can describe a queue: every message below
//! the *frontier* offset is finished, except for those of each listed key from its listed offset
//! on. With `newest_per_key`, superseded messages can lie above that offset. They are then read
//! again, as are their successors.
//!
//! An unlisted key counts as finished. So the only safe way to shorten a list is to lower the
//! frontier.
//!
//! A statement may also list tenants. All messages of a listed tenant are redelivered from its
//! offset on, finished or not. So are all later messages of their keys, whatever their tenant is,
//! or the last message processed for a key would be an old one. Which keys that affects depends on
//! the watermark, so such a statement is never extended or merged.

use std::collections::{BTreeMap, BTreeSet};

/// Once this many keys have been redelivered because their tenant is listed as unfinished, all
/// later messages are redelivered too.
const REPLAYED_MAX: usize = 100_000;

/// Once this many keys are listed, `exclude` lowers the frontier (the offset below which unlisted
/// keys count as finished) instead of listing another key.
const AMENDED_MAX: usize = 512;

/// States that all messages below `frontier` are finished, except for those of the listed keys.
/// Once true, such a statement stays true.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ByKey {
    /// Identifies the configuration that derived the keys from the messages.
    pub(crate) routing: u64,
    pub(crate) salt: u64,
    pub(crate) frontier: u64,
    /// For each key's hash, the offset from which it may be unfinished.
    unfinished: BTreeMap<u64, u64>,
    /// The key hashes of the messages at certain offsets. If the message at such an offset now has
    /// a different key hash, the routing has changed.
    sampled_keys: BTreeMap<u64, u64>,
    /// The version of the tenant function. `None` unless some of the hashes identify tenants.
    pub(crate) tenants: Option<u64>,
    /// The keys for which a message has been redelivered because its tenant is listed as
    /// unfinished.
    replayed: BTreeSet<u64>,
}

/// A listed key or tenant, with the offset from which its messages may be unfinished.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Listed {
    pub(crate) offset: u64,
    pub(crate) hash: u64,
    /// Whether the message at `offset` has this key. Otherwise `offset` is only a lower bound.
    pub(crate) is_exact: bool,
}

impl ByKey {
    pub(crate) fn new(routing: u64, salt: u64) -> Self {
        Self { routing, salt, ..Self::default() }
    }

    /// Returns a copy with the same routing and salt, but the given frontier and keys.
    pub(crate) fn with(&self, frontier: u64, keys: impl IntoIterator<Item = Listed>) -> Self {
        let mut new =
            Self { frontier, tenants: self.tenants, ..Self::new(self.routing, self.salt) };
        let mut keys: Vec<_> = keys.into_iter().filter(|key| key.offset < frontier).collect();
        keys.sort_unstable();
        for Listed { offset, hash, is_exact } in keys {
            if *new.unfinished.entry(hash).or_insert(offset) == offset && is_exact {
                new.sampled_keys.insert(offset, hash);
            }
        }
        new
    }

    /// Returns the listed keys, sorted by offset.
    pub(crate) fn listed(&self) -> Vec<Listed> {
        let mut keys: Vec<_> = self.unfinished.keys().map(|&hash| self.bound(hash)).collect();
        keys.sort_unstable();
        keys
    }

    fn bound(&self, hash: u64) -> Listed {
        let offset = self.unfinished.get(&hash).copied().unwrap_or(self.frontier);
        Listed { offset, hash, is_exact: self.sampled_keys.get(&offset) == Some(&hash) }
    }

    pub(crate) fn is_finished(&self, offset: u64, hash: u64) -> bool {
        offset < self.unfinished.get(&hash).copied().unwrap_or(self.frontier)
    }

    /// Returns whether the reader skips a message, given the hashes of its key and, if known, its
    /// tenant. Must be called for every message, in order.
    pub(crate) fn skips(&mut self, offset: u64, key: u64, tenant: Option<u64>) -> bool {
        if self.tenants.is_none() || !self.is_finished(offset, key) {
            return self.is_finished(offset, key);
        }
        if self.replayed.len() >= REPLAYED_MAX {
            return false;
        }
        if !tenant.is_some_and(|tenant| self.is_finished(offset, tenant)) {
            self.replayed.insert(key);
        }
        !self.replayed.contains(&key)
    }

    /// Lists a key as unfinished from `offset` on. Used when the message at that offset is
    /// redelivered because its tenant is unknown. Returns whether the list has changed. If so, the
    /// list must be committed before the message is processed. Otherwise a later reader that knows
    /// the tenant would skip the key's newer messages.
    pub(crate) fn exclude(&mut self, offset: u64, key: u64) -> bool {
        if self.tenants.is_none() || !self.is_finished(offset, key) || self.replayed.contains(&key)
        {
            return false;
        }
        if self.unfinished.len() < AMENDED_MAX {
            self.unfinished.insert(key, offset);
        } else {
            *self = self.below(offset);
        }
        true
    }

    /// Returns whether the message at `offset` had a different key or tenant when this list was
    /// written.
    pub(crate) fn contradicts(&self, offset: u64, key: u64, tenant: Option<u64>) -> bool {
        let may_be_tenants = |known| self.tenants.is_some() && tenant.is_none_or(|it| it == known);
        self.sampled_keys.get(&offset).is_some_and(|&known| known != key && !may_be_tenants(known))
    }

    pub(crate) fn below(&self, end: u64) -> Self {
        self.with(self.frontier.min(end), self.listed())
    }

    /// Returns a list that covers the finished messages of both inputs, which must have the same
    /// salt.
    ///
    /// Hashes from different routings cannot be merged. In that case `self` must be the newer list,
    /// and it replaces `other` if its frontier is at least as high.
    pub(crate) fn union(self, other: Self) -> Self {
        debug_assert!(self.tenants.or(other.tenants).is_none(), "tenants are never merged");
        let far = if self.frontier >= other.frontier { &self } else { &other };
        if self.routing != other.routing {
            return far.clone();
        }
        let keys = far.unfinished.keys().map(|&hash| self.bound(hash).max(other.bound(hash)));
        far.with(far.frontier, keys)
    }
}
