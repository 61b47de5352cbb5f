//! Finds inherited ranges with a message that has finished ahead of an earlier one of its key, as
//! happens in concurrent mode.
//!
//! A list of keys cannot describe such a message: it counts a listed key as unfinished from one
//! offset on. With transactions, a redelivery would store the message's outputs again, so commits
//! keep those ranges beside their keys.

use ahash::HashSet;
use keylane_source::Message;

use crate::pipeline::shared::chunk::{LaneName, Tag};
use crate::pipeline::shared::epoch::Epoch;

/// The most keys that are remembered, which bounds the memory to about 1 MiB for a queue. Beyond
/// that, all ranges are kept.
const KEYS_MAX: usize = 100_000;

/// The keys of the unfinished messages that the epoch has read so far.
#[derive(Debug, Default)]
pub(super) struct Overtaken {
    unfinished: HashSet<u64>,
}

impl Overtaken {
    pub(super) fn record_unfinished(&mut self, message: &Message, tag: &Tag, epoch: &Epoch) {
        let name = tag.listed_name(message, epoch);
        if self.unfinished.len() < KEYS_MAX && !matches!(name, LaneName::Alone(..)) {
            self.unfinished.insert(name.stable_hash(epoch.salt));
        }
    }

    /// Returns whether a message that a range lists may have overtaken an unfinished one.
    pub(super) fn is_overtaken_by(&self, message: &Message, tag: &Tag, epoch: &Epoch) -> bool {
        let key = tag.listed_name(message, epoch).stable_hash(epoch.salt);
        self.unfinished.len() >= KEYS_MAX || self.unfinished.contains(&key)
    }
}
