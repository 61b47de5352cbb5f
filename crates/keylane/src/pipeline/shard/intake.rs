//! A shard's pending and returned messages, which are not yet in a lane or a call.
//!
//! Invariant: *the pending messages of one epoch are in order of offset.* Chunks of different epochs
//! are in order of their [lag](Lag), as it was when they arrived.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use keylane_source::Message;

use super::held::Held;
use crate::pipeline::shared::chunk::{Chunk, Tag};
use crate::pipeline::shared::turn::{Lag, Turn};

/// The shortest and the longest time between two sweeps that copy waiting messages of an async
/// listener out of their fetch buffers.
pub(super) const DETACH_AFTER: Duration = Duration::from_millis(50);
pub(super) const DETACH_AFTER_MAX: Duration = Duration::from_secs(1);

/// Pending messages, which were never called, and the older ones that a call has returned.
#[derive(Debug, Default)]
pub(super) struct Intake {
    pending: VecDeque<Chunk>,
    pending_messages: usize,
    returned: VecDeque<Held>,
    /// The turn of the most recently offered chunk. The chunks in the channel are newer.
    last_offered: Option<Turn>,
    /// The time of the last sweep by [`age`](Self::age), and the turnover at that time. The
    /// turnover counts the finished bytes, in quarters of the byte budget.
    aged: Option<(Instant, u64)>,
}

impl Intake {
    pub(super) fn offer(&mut self, mut chunk: Chunk) {
        self.pending_messages += chunk.len();
        while let Some(front) = chunk.split_at_other_lag() {
            self.insert(front);
        }
        self.insert(chunk);
    }

    fn insert(&mut self, chunk: Chunk) {
        let lag = chunk.lag();
        self.last_offered = Some(Turn { lag, since: chunk.pulled_at });
        let may_pass = |older: &&Chunk| older.lag() > lag && !older.shares_epoch(&chunk);
        match self.pending.iter().rev().take_while(may_pass).count() {
            0 => self.pending.push_back(chunk),
            passed => self.pending.insert(self.pending.len() - passed, chunk),
        }
    }

    /// Moves the first `messages` with a larger lag than `lead` to the front. Returns whether there
    /// were any that could move.
    pub(super) fn advance_passed(&mut self, lead: Lag, messages: usize) -> bool {
        let Some(index) = self.pending.iter().position(|chunk| chunk.lag() > lead) else {
            return false;
        };
        if self.pending.range(..index).any(|older| older.shares_epoch(&self.pending[index])) {
            return false;
        }
        let front = match self.pending[index].len() > messages {
            true => self.pending[index].split_front(messages),
            false => self.pending.remove(index).expect("it was found"),
        };
        self.pending.push_front(front);
        true
    }

    /// Returns the lag of the first pending chunk, and the larger lag of the first and the last.
    #[inline]
    pub(super) fn end_lags(&self) -> Option<(Lag, Lag)> {
        let first = self.pending.front()?.lag();
        Some((first, first.max(self.pending.back()?.lag())))
    }

    /// Returns whether a chunk is pending, and the first one has at most this lag.
    #[inline]
    pub(super) fn has_pending_within(&self, lag_max: Lag) -> bool {
        self.pending.front().is_some_and(|chunk| lag_max == Lag::Far || chunk.lag() <= lag_max)
    }

    pub(super) fn first_turn(&self) -> Option<Turn> {
        self.pending.front().map(|chunk| Turn { lag: chunk.lag(), since: chunk.pulled_at })
    }

    /// Estimates the turn of the channel's first message, if `in_channel` is not zero.
    pub(super) fn channel_turn(&self, in_channel: usize) -> Option<Turn> {
        if in_channel > 0 { self.last_offered } else { None }
    }

    pub(super) fn pop_chunk(&mut self) -> Option<Chunk> {
        debug_assert!(self.returned.is_empty(), "returned messages are older");
        let chunk = self.pending.pop_front()?;
        self.pending_messages -= chunk.len();
        Some(chunk)
    }

    pub(super) fn oldest_pending(&self) -> Option<&Tag> {
        Some(&self.pending.front()?.first()?.tag)
    }

    /// Puts the rest of the most recently popped chunk back at the front.
    pub(super) fn put_back(&mut self, chunk: Chunk) {
        if chunk.len() > 0 {
            self.pending_messages += chunk.len();
            self.pending.push_front(chunk);
        }
    }

    /// Adds a returned message at the front. It must be older than the others of its lane.
    pub(super) fn push_returned(&mut self, held: Held) {
        self.returned.push_front(held);
    }

    pub(super) fn pop_returned(&mut self) -> Option<Held> {
        self.returned.pop_front()
    }

    pub(super) fn returned(&self) -> &VecDeque<Held> {
        &self.returned
    }

    pub(super) fn messages(&self) -> impl Iterator<Item = (&Message, &Tag)> {
        let pending = self.pending.iter().flat_map(Chunk::entries);
        let returned = self.returned.iter().map(|held| (&held.message, &held.tag));
        returned.chain(pending.map(|entry| (&entry.message, &entry.tag)))
    }

    pub(super) fn pending(&self) -> impl Iterator<Item = &Chunk> {
        self.pending.iter()
    }

    pub(super) fn pending_messages(&self) -> usize {
        self.pending_messages
    }

    pub(super) fn is_empty(&self) -> bool {
        self.pending.is_empty() && self.returned.is_empty()
    }

    pub(super) fn refund(&mut self) {
        self.returned.iter_mut().for_each(Held::refund);
    }

    /// Drops the epoch's returned messages. The epoch's pending messages are dropped when they
    /// reach the front.
    pub(super) fn drop_epoch(&mut self, epoch: u64) {
        self.returned.retain(|held| held.epoch.number != epoch);
    }

    pub(super) fn detach(&mut self) {
        self.pending.iter_mut().for_each(Chunk::detach);
    }

    /// Copies old pending messages out of their fetch buffers if a sweep is due, and returns
    /// whether a sweep ran. Copying saves memory only if most other messages of the buffer have
    /// finished. So sweeps are rare unless [`turnover`](crate::pipeline::shared::Shared::turnover)
    /// shows that many bytes have finished.
    pub(super) fn age(&mut self, now: Instant, turnover: u64) -> bool {
        let is_due = self.aged.is_none_or(|(at, seen)| {
            now >= at + if seen == turnover { DETACH_AFTER_MAX } else { DETACH_AFTER }
        });
        if is_due {
            self.aged = Some((now, turnover));
            let old = self.pending.iter_mut().filter(|chunk| chunk.pulled_at + DETACH_AFTER <= now);
            old.for_each(Chunk::detach);
        }
        is_due
    }
}
