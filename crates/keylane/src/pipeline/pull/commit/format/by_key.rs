//! Finished messages, described by key.
//!
//! A key's finished messages are a prefix of its messages. So one statement describes a queue: every
//! message below the frontier is finished, except those of each listed key from its offset on.
//! Superseded states can lie behind that prefix. They are then read again, as are their successors.
//!
//! An unlisted key counts as finished. A list is therefore shortened only by lowering the frontier.
//!
//! A statement may also list tenants: all messages of such a tenant are redelivered from its offset on,
//! finished or not. So are all later messages of their keys, whatever their tenant is, or a key would
//! end on an old message. That depends on the watermark, so such a statement is never extended or
//! merged.

use std::collections::{BTreeMap, BTreeSet};

/// Once so many keys are redelivered for their tenant, all later messages are.
const REPLAYED_MAX: usize = 100_000;

/// A reader lists no further key in a statement that has this many.
const AMENDED_MAX: usize = 512;

/// A frontier and the keys that lag behind it. Once true, the statement stays true.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ByKey {
    /// How keys were derived from messages.
    pub(crate) routing: u64,
    pub(crate) salt: u64,
    pub(crate) frontier: u64,
    /// For each key's hash, the offset from which it may be unfinished.
    unfinished: BTreeMap<u64, u64>,
    /// Offsets whose message is known to have this hash. They reveal a change of routing.
    witnesses: BTreeMap<u64, u64>,
    /// The version of the tenant function, if some of the hashes are tenants'.
    pub(crate) tenants: Option<u64>,
    /// The keys of which a reader has redelivered a message for its tenant.
    replayed: BTreeSet<u64>,
}

/// A listed key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Listed {
    pub(crate) offset: u64,
    pub(crate) hash: u64,
    /// The message at `offset` has this key.
    pub(crate) is_exact: bool,
}

impl ByKey {
    pub(crate) fn new(routing: u64, salt: u64) -> Self {
        Self { routing, salt, ..Self::default() }
    }

    /// A statement with the same routing and salt.
    pub(crate) fn with(&self, frontier: u64, keys: impl IntoIterator<Item = Listed>) -> Self {
        let mut new =
            Self { frontier, tenants: self.tenants, ..Self::new(self.routing, self.salt) };
        let mut keys: Vec<_> = keys.into_iter().filter(|key| key.offset < frontier).collect();
        keys.sort_unstable();
        for Listed { offset, hash, is_exact } in keys {
            if *new.unfinished.entry(hash).or_insert(offset) == offset && is_exact {
                new.witnesses.insert(offset, hash);
            }
        }
        new
    }

    /// The listed keys, by offset.
    pub(crate) fn listed(&self) -> Vec<Listed> {
        let mut keys: Vec<_> = self.unfinished.keys().map(|&hash| self.bound(hash)).collect();
        keys.sort_unstable();
        keys
    }

    fn bound(&self, hash: u64) -> Listed {
        let offset = self.unfinished.get(&hash).copied().unwrap_or(self.frontier);
        Listed { offset, hash, is_exact: self.witnesses.get(&offset) == Some(&hash) }
    }

    pub(crate) fn is_finished(&self, offset: u64, hash: u64) -> bool {
        offset < self.unfinished.get(&hash).copied().unwrap_or(self.frontier)
    }

    /// Like [`is_finished`](Self::is_finished), with the hash of the message's tenant if that is
    /// known. To be called for every message, in order.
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

    /// Stops covering the key of a message whose tenant is unknown, because it is redelivered. Returns
    /// whether the statement has changed. It must then be stored before that call: the next reader may
    /// know the tenant, and would leave the key on an old message.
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

    /// Returns whether the message at `offset` had another key or tenant when this was written.
    pub(crate) fn contradicts(&self, offset: u64, key: u64, tenant: Option<u64>) -> bool {
        let may_be_tenants = |known| self.tenants.is_some() && tenant.is_none_or(|it| it == known);
        self.witnesses.get(&offset).is_some_and(|&known| known != key && !may_be_tenants(known))
    }

    pub(crate) fn below(&self, end: u64) -> Self {
        self.with(self.frontier.min(end), self.listed())
    }

    /// Everything that is finished by either statement. Both have the same salt.
    ///
    /// Hashes of two routings cannot be merged. `self` must then be the later statement, which replaces
    /// the other one if it reaches as far.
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
