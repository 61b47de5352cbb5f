//! Detects a log truncation above the position from which a partition is fetched. A state machine
//! without clock or I/O.
//!
//! librdkafka validates only the position that it fetches from. But after a seek back, the engine
//! skips the messages that its commit metadata lists as finished, and those messages are above the
//! fetch position. If the log was truncated between the position and those offsets, the engine
//! would skip new messages instead.
//!
//! | this member | evidence | outcome |
//! | --- | --- | --- |
//! | has read the lost messages | an offset has a higher leader epoch than before, or the log ends earlier | a reset at the offset where the log diverges |
//! | has not | an offset has a higher leader epoch than the commit's [`LastRead`] | the same |
//! | has not | the log ends below the end of the engine's list of finished messages | the engine discards that list |
//!
//! Only an offset lookup is trusted to show that the log has become shorter. The end offset in a
//! fetch response can be stale, whereas a new leader refuses lookups until its high watermark has
//! caught up (KIP-207). With `read_committed`, however, a lookup stops at an open transaction, so
//! the higher of the looked-up and the fetched end offsets is used.

use std::hash::{DefaultHasher, Hash, Hasher};

use keylane_source::{Offset, Position, Watermark};

use super::leader_epochs::LeaderEpochs;
use crate::native::Tag;
use crate::source::cluster::LastRead;

/// The most unacknowledged commits that are remembered.
const COMMITS_MAX: usize = 64;

/// What this member has read of one partition. The history is kept across seeks and assignments.
#[derive(Debug, Default)]
pub(crate) struct History {
    /// The leader epochs of all messages up to the highest offset that was read.
    epochs: LeaderEpochs,
    /// The commits with metadata that the broker may have stored, oldest first.
    commits: Vec<KnownCommit>,
    /// How far the senders of the group's commit had read.
    inherited: Option<LastRead>,
    ends: Ends,
}

/// A commit that this member has sent or inherited. Its list can name messages that the member
/// reads only later, so it is validated by everything that is read until the next truncation.
#[derive(Debug)]
struct KnownCommit {
    hash: u64,
    /// The leader epochs of the log that the commit describes, if that log has been truncated since.
    former_epochs: Option<LeaderEpochs>,
}

/// What is known of the partition's end since the last seek.
#[derive(Debug, Default)]
struct Ends {
    /// The id of the last lookup that was sent before the seek. Results up to this id are ignored.
    last_stale_lookup: Tag,
    /// The position after the highest offset that had been read before the seek.
    read_before: Option<Position>,
    /// Whether messages are withheld from the engine until an end offset lookup has succeeded.
    awaits_lookup: bool,
    /// The end offset from a lookup, until it has been compared with the end offset from a fetch.
    looked_up: Option<Position>,
    /// The lowest end offset that both a lookup and a fetch have confirmed.
    lowest: Option<Position>,
    /// The position at which fetching last reached the end of the partition.
    reached: Option<Position>,
}

impl History {
    /// Records the group's commit. If the commit is new to this member, the remembered leader
    /// epochs are dropped. Its sender may have handled a truncation since, and the old epochs would
    /// wrongly invalidate that member's list of finished messages.
    pub(crate) fn on_committed(&mut self, watermark: Watermark, metadata: &str) {
        let hash = hash_of(watermark, metadata);
        match self.commits.drain(..).find(|known| known.hash == hash) {
            Some(KnownCommit { former_epochs: Some(epochs), .. }) => self.epochs = epochs,
            Some(_) => {}
            None => self.epochs.clear(),
        }
        self.inherited = None;
        self.on_commit_sent(watermark, metadata);
    }

    /// Records the last read message of the commit that was passed to `on_committed`.
    pub(crate) fn inherit(&mut self, last_read: Option<LastRead>) {
        self.inherited = last_read;
    }

    /// Returns the highest message that this member, or one whose list it has inherited, has read.
    pub(crate) fn last_read(&self) -> Option<LastRead> {
        let own = |end| Some(LastRead { end, leader_epoch: self.epochs.at(end)? });
        self.inherited
            .into_iter()
            .chain(self.epochs.end().and_then(own))
            .max_by_key(|read| read.end)
    }

    pub(crate) fn on_commit_sent(&mut self, watermark: Watermark, metadata: &str) {
        if metadata.is_empty() {
            return;
        }
        let hash = hash_of(watermark, metadata);
        self.commits.retain(|known| known.hash != hash);
        if self.commits.len() == COMMITS_MAX {
            self.commits.remove(1); // The first one may be acknowledged.
        }
        self.commits.push(KnownCommit { hash, former_epochs: None });
    }

    pub(crate) fn on_commit_stored(&mut self, watermark: Watermark, metadata: &str) {
        let hash = hash_of(watermark, metadata);
        self.commits.retain(|known| known.hash == hash);
    }

    /// Whether the group's commit may list finished messages.
    pub(crate) fn may_have_list(&self) -> bool {
        !self.commits.is_empty()
    }

    pub(super) fn on_seek(&mut self, last_lookup: Tag) {
        self.ends = Ends {
            last_stale_lookup: last_lookup,
            read_before: self.epochs.end(),
            awaits_lookup: self.may_have_list(),
            ..Ends::default()
        };
    }

    /// Records consecutive messages of one leader epoch. If other messages were read at these
    /// offsets before, returns the position at which the log diverges.
    pub(crate) fn on_messages(
        &mut self,
        first: Offset,
        last: Offset,
        epoch: Option<i32>,
    ) -> Option<Position> {
        // Leader epochs never fall within a log, so the inherited one bounds all earlier offsets.
        let inherited = self.inherited.filter(|read| first.next() <= read.end);
        let before = self.epochs.at(first.next()).or(inherited.map(|read| read.leader_epoch));
        if before.is_some_and(|before| epoch > Some(before)) {
            return Some(first.into());
        }
        if Some(last.next()) > self.epochs.end() {
            self.epochs.record(last.next(), epoch);
        }
        None
    }

    pub(crate) fn on_end_reached(&mut self, end: Position) {
        self.ends.reached = Some(end);
    }

    pub(super) fn on_end_looked_up(&mut self, lookup: Tag, end: Position) {
        if lookup > self.ends.last_stale_lookup {
            self.ends.awaits_lookup = false;
            self.ends.looked_up = Some(self.ends.looked_up.map_or(end, |known| known.min(end)));
        }
    }

    /// Whether messages must be withheld until the end offset has been looked up. After an
    /// undetected truncation, the engine would skip new messages as already finished.
    pub(crate) fn awaits_lookup(&self) -> bool {
        self.ends.awaits_lookup
    }

    /// Compares a new end offset lookup with the end offset of the last fetch. The log was
    /// truncated if the partition has been read to its end, and that end is below a message that
    /// was read before the seek. In that case, returns the position at which the log diverges.
    pub(super) fn check_end(&mut self, fetched: impl FnOnce() -> Position) -> Option<Position> {
        let ends = &mut self.ends;
        if let Some(looked_up) = ends.looked_up.take() {
            let end = looked_up.max(fetched());
            ends.lowest = Some(ends.lowest.map_or(end, |lowest| lowest.min(end)));
        }
        let lowest = ends.lowest?;
        let is_short = |reached| lowest <= reached && Some(reached) < ends.read_before;
        ends.reached.is_some_and(is_short).then_some(lowest)
    }

    /// Returns the log's lowest end offset since the last seek. Returns `None` if the log ended
    /// below a message that this member has read, because `check_end` handles that truncation.
    pub(crate) fn lowest_end(&self) -> Option<Position> {
        let Ends { lowest, read_before, .. } = self.ends;
        if lowest >= read_before { lowest } else { None }
    }

    /// Forgets the messages from `to` on.
    pub(crate) fn truncate(&mut self, to: Position) {
        for known in &mut self.commits {
            known.former_epochs.get_or_insert_with(|| self.epochs.clone());
        }
        self.epochs.record(to, self.epochs.at(to));
        self.inherited = None;
        self.ends = Ends::default();
    }
}

fn hash_of(watermark: Watermark, metadata: &str) -> u64 {
    let mut hasher = DefaultHasher::new();
    (watermark.get(), metadata).hash(&mut hasher);
    hasher.finish()
}

#[cfg(test)]
mod tests;
