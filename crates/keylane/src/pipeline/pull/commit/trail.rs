//! Records how a queue's messages were routed, so that its next owner can detect a changed function.
//!
//! A list of keys counts every message as finished whose key and tenant it does not name. If a
//! release gives an unfinished message another key or tenant, the message would be lost. The
//! functions cannot be compared, but their results can: each message adds a hash of its offset, lane
//! and tenant to a running sum, and the list stores the sum over the offsets that it describes.
//!
//! The sum is kept only for every 512th message, so a [`Check`] covers somewhat more than its list.

use std::collections::VecDeque;

use keylane_source::{COMMIT_LOOKBACK, Message, Position, Watermark};

use super::format::by_key::ByKey;
use super::format::extension::{Check, Digest};
use crate::config::Config;
use crate::pipeline::shared::chunk::{Route, Tag};
use crate::pipeline::shared::epoch::Epoch;
use crate::pipeline::shared::tenant::{Tenant, stable_hash};

/// The number of messages between two marks. The longest span then needs less than 1 MiB.
const MARK_EVERY: u64 = COMMIT_LOOKBACK;

#[derive(Debug)]
pub(crate) struct Trail {
    has_key_function: bool,
    has_tenant_function: bool,
    /// Each one lies at a message. No message lies between the watermark and the first one.
    marks: VecDeque<Mark>,
    /// Lies just after the last message.
    end: Mark,
    /// The number of messages since the last of `marks`.
    unmarked: u64,
}

/// The running sums over the messages below a position. They leave out a message for which a
/// function has failed, because the next owner's function may succeed.
#[derive(Debug, Clone, Copy)]
struct Mark {
    position: Position,
    keys: Digest,
    keys_and_tenants: Digest,
}

impl Mark {
    fn digest(&self, has_tenants: bool) -> Digest {
        if has_tenants { self.keys_and_tenants } else { self.keys }
    }
}

#[expect(clippy::cast_possible_truncation, reason = "any 32 bits of the hash will do")]
fn add(digest: &mut Digest, hash: u64) {
    digest.messages += 1;
    digest.sum = digest.sum.wrapping_add(hash as u32);
}

impl Trail {
    pub(super) fn new(config: &Config) -> Self {
        let none = Digest::default();
        Self {
            has_key_function: config.has_key_function(),
            has_tenant_function: config.has_tenant_function(),
            marks: VecDeque::new(),
            end: Mark { position: Position::ZERO, keys: none, keys_and_tenants: none },
            unmarked: 0,
        }
    }

    /// Returns whether a list of keys, with or without tenants, depends on a user's function.
    pub(super) fn is_needed(&self, has_tenants: bool) -> bool {
        self.has_key_function || (has_tenants && self.has_tenant_function)
    }

    /// Adds a message, unless it or a later one was added before. No message may be left out.
    pub(super) fn record(&mut self, message: &Message, tag: &Tag, epoch: &Epoch) {
        let offset = message.offset();
        if Position::from(offset) < self.end.position {
            return;
        }
        if self.marks.is_empty() || self.unmarked == MARK_EVERY {
            self.marks.push_back(Mark { position: offset.into(), ..self.end });
            self.unmarked = 0;
        }
        self.unmarked += 1;
        self.end.position = offset.next();
        if tag.route() == Route::Unroutable {
            return;
        }
        // These hashes are stored, so they must stay the same in every release.
        let hash = tag.lane_name(message, epoch).stable_hash(offset.get());
        add(&mut self.end.keys, hash);
        if let Some(name) = tag.tenant().and_then(Tenant::known_name) {
            add(&mut self.end.keys_and_tenants, stable_hash(name, hash));
        }
    }

    /// Records that no further message lies below `position`.
    pub(super) fn skip_to(&mut self, position: Position) {
        self.end.position = self.end.position.max(position);
    }

    /// Drops the marks that no commit from this watermark on needs.
    pub(super) fn forget_below(&mut self, watermark: Watermark) {
        let watermark = Position::from(watermark);
        if self.end.position <= watermark {
            self.marks.clear();
        }
        while self.marks.get(1).is_some_and(|second| second.position <= watermark) {
            self.marks.pop_front();
        }
    }

    /// Returns the digest of all messages that were recorded.
    pub(super) fn digest(&self, has_tenants: bool) -> Digest {
        self.end.digest(has_tenants)
    }

    /// Returns the check for a list of `keys`, if it needs one. An epoch that has `read` less than
    /// an inherited list describes has none, unless the trail was inherited too.
    pub(super) fn check(
        &self,
        keys: &ByKey,
        watermark: Watermark,
        read: Position,
    ) -> Option<Check> {
        let has_tenants = keys.tenants.is_some();
        if !self.is_needed(has_tenants) || self.end.position.max(read).get() < keys.frontier {
            return None;
        }
        let watermark = Position::from(watermark);
        let above = self.marks.partition_point(|mark| mark.position <= watermark);
        let first = self.marks.get(above.saturating_sub(1)).unwrap_or(&self.end);
        let beyond = self.marks.partition_point(|mark| mark.position.get() < keys.frontier);
        let last = self.marks.get(beyond).unwrap_or(&self.end);
        let from = if self.marks.is_empty() { watermark } else { first.position.min(watermark) };
        let [before, after] = [first, last].map(|mark| mark.digest(has_tenants));
        let digest = Digest {
            messages: after.messages.checked_sub(before.messages)?,
            sum: after.sum.wrapping_sub(before.sum),
        };
        Some(Check { from, to: last.position.max(from), digest })
    }
}
