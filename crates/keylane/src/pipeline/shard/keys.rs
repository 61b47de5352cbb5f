//! The table of a shard's keys that have a lane, or are held by a call or a ticket.
//!
//! A key is hashed once, when its message arrives. Calls and lanes then refer to it by slot.

use std::ops::{Index, IndexMut};

use ahash::RandomState;
use hashbrown::HashTable;
use slab::Slab;
use smallvec::SmallVec;

use crate::pipeline::shared::chunk::{LaneName, Tag};
use crate::pipeline::shared::tenant::Tenant;

/// Refers to a key. Valid while the key is held or has a lane.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct KeyRef(usize);

/// Refers to a lane. The reference includes the epoch, so that it cannot resolve to another lane in
/// the same slot after the epoch has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct LaneRef {
    pub(super) epoch: u64,
    pub(super) slot: usize,
}

#[derive(Debug)]
pub(super) struct Key {
    /// A copy of the key, so that it does not keep a fetch buffer alive. A UUID in text form fits
    /// inline.
    pub(super) name: LaneName<SmallVec<u8, 36>>,
    hash: u64,
    /// Whether a call or a ticket holds (locks) the key, which blocks its messages in all queues.
    pub(super) is_held: bool,
    /// The key's lanes, sorted by epoch.
    pub(super) lanes: SmallVec<LaneRef, 1>,
    /// The lanes that wait for the key to be freed.
    pub(super) waiting: SmallVec<LaneRef, 1>,
    /// The epoch of the lane that was last taken from the ready queue.
    pub(super) served_epoch: u64,
}

impl Key {
    /// Returns the index of this epoch's lane in `lanes`, or else the index at which to insert it.
    pub(super) fn position(&self, epoch: u64) -> Result<usize, usize> {
        self.lanes.binary_search_by_key(&epoch, |lane| lane.epoch)
    }

    pub(super) fn lane(&self, epoch: u64) -> Option<LaneRef> {
        self.position(epoch).ok().map(|index| self.lanes[index])
    }
}

/// Keys by name and by slot.
#[derive(Debug, Default)]
pub(super) struct KeyTable {
    keys: Slab<Key>,
    index: HashTable<KeyRef>,
    hasher: RandomState,
    /// Whether equal names of different tenants are different keys.
    is_per_tenant: bool,
}

impl KeyTable {
    pub(super) fn new(is_per_tenant: bool) -> Self {
        Self { is_per_tenant, ..Self::default() }
    }

    /// Hashes the name of the lane of the message with this `tag`. Two equal names get the same
    /// hash only if they are the same key.
    #[inline(always)]
    fn hash(&self, name: LaneName<&[u8]>, tag: &Tag) -> u64 {
        let tenant = if self.is_per_tenant { tag.tenant().map_or(0, Tenant::id) } else { 0 };
        self.hasher.hash_one(name) ^ tenant
    }

    pub(super) fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    pub(super) fn find(&self, name: LaneName<&[u8]>, tag: &Tag) -> Option<KeyRef> {
        self.find_hashed(name, self.hash(name, tag))
    }

    fn find_hashed(&self, name: LaneName<&[u8]>, hash: u64) -> Option<KeyRef> {
        let is_equal = |key: &Key| key.hash == hash && key.name.borrowed() == name;
        self.index.find(hash, |&key| is_equal(&self[key])).copied()
    }

    pub(super) fn find_or_insert(&mut self, name: LaneName<&[u8]>, tag: &Tag) -> KeyRef {
        let hash = self.hash(name, tag);
        self.find_hashed(name, hash).unwrap_or_else(|| {
            let key = KeyRef(self.keys.insert(Key {
                name: name.map(SmallVec::from),
                hash,
                is_held: false,
                lanes: SmallVec::new(),
                waiting: SmallVec::new(),
                served_epoch: 0,
            }));
            self.index.insert_unique(hash, key, |key| self.keys[key.0].hash);
            key
        })
    }

    pub(super) fn remove_if_unused(&mut self, key: KeyRef) {
        if self[key].is_held || !self[key].lanes.is_empty() {
            return;
        }
        let hash = self.keys.remove(key.0).hash;
        self.index.find_entry(hash, |other| *other == key).expect("it is indexed").remove();
    }
}

impl Index<KeyRef> for KeyTable {
    type Output = Key;

    fn index(&self, key: KeyRef) -> &Key {
        &self.keys[key.0]
    }
}

impl IndexMut<KeyRef> for KeyTable {
    fn index_mut(&mut self, key: KeyRef) -> &mut Key {
        &mut self.keys[key.0]
    }
}
