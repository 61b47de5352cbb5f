//! Detects that inherited ranges of finished offsets were written under another routing.
//!
//! A key's messages finish in order. So if the ranges list a message, but not an earlier one of its
//! key, then the writer gave the two different keys. Skipping the later one would leave the key on
//! its old value.

use ahash::HashSet;
use keylane_source::Message;

use crate::pipeline::shared::chunk::Tag;
use crate::pipeline::shared::epoch::Epoch;

/// The most keys that are remembered, which bounds the memory to about 1 MiB for a queue.
const KEYS_MAX: usize = 100_000;

/// The keys of the unlisted messages that an epoch has read so far.
#[derive(Debug, Default)]
pub(super) struct KeyOrder {
    unfinished: HashSet<u64>,
}

impl KeyOrder {
    pub(super) fn record_unfinished(&mut self, message: &Message, tag: &Tag, epoch: &Epoch) {
        if self.unfinished.len() < KEYS_MAX {
            self.unfinished.extend(identity(message, tag, epoch));
        }
    }

    /// Returns whether this listed message cannot have finished under the current routing.
    pub(super) fn contradicts(&self, message: &Message, tag: &Tag, epoch: &Epoch) -> bool {
        identity(message, tag, epoch).is_some_and(|key| self.unfinished.contains(&key))
    }
}

/// The keys whose last message so far is listed, although an earlier one is not.
#[derive(Debug, Default)]
pub(super) struct Successors {
    order: KeyOrder,
    missing: HashSet<u64>,
}

impl Successors {
    pub(super) fn record(&mut self, message: &Message, tag: &Tag, epoch: &Epoch, is_listed: bool) {
        let Some(key) = identity(message, tag, epoch) else { return };
        if !is_listed {
            self.order.record_unfinished(message, tag, epoch);
            self.missing.remove(&key);
        } else if self.order.unfinished.contains(&key) {
            self.missing.insert(key);
        }
    }

    /// Returns whether every key that has an unfinished message ends on one.
    pub(super) fn is_complete(&self) -> bool {
        self.missing.is_empty()
    }
}

/// Hashes a message's routing key together with its lane. The lane alone would take a new
/// `order_by` or default order for a fault, although the old order was valid. The key alone would
/// too, because a source can put one key's messages in different lanes.
fn identity(message: &Message, tag: &Tag, epoch: &Epoch) -> Option<u64> {
    if !tag.route().has_key() {
        return None;
    }
    let lane = tag.lane_name(message, epoch).stable_hash(epoch.salt);
    Some(tag.own_name(message, epoch).stable_hash(lane))
}
