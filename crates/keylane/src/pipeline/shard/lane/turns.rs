//! Keeps the ready lanes in order of their queues' [lag](Lag), and lets a key's lanes take turns.

use std::time::Instant;

use super::{BUSY, LaneState, Lanes};
use crate::pipeline::shard::keys::LaneRef;
use crate::pipeline::shared::turn::{Lag, Turn};

impl Lanes {
    #[inline]
    fn lag(&self, at: LaneRef) -> Lag {
        self.first_of(at).map_or(Lag::Far, |first| first.epoch.lag.get())
    }

    /// Adds a lane to the ready queue, in front of the lanes with a larger lag.
    pub(super) fn enqueue(&mut self, at: LaneRef, length: usize) {
        let Some(&last) = self.ready.back() else { return self.ready.push_back(at) };
        let lag = if last.epoch != at.epoch && length < BUSY { self.lag(at) } else { Lag::Far };
        if lag < Lag::Far && lag < self.lag(last) {
            let index = self.ready.partition_point(|&other| self.lag(other) <= lag);
            self.ready.insert(index, at);
        } else if self.length(last) >= BUSY.max(2 * length) {
            // A lane with far more messages stays last, because `pop_ready` prefers a long lane in
            // that position.
            self.ready.insert(self.ready.len() - 1, at);
        } else {
            self.ready.push_back(at);
        }
    }

    /// Returns the lag of the first ready lane, and the larger lag of the first and the last.
    #[inline]
    pub(in crate::pipeline::shard) fn end_lags(&self) -> Option<(Lag, Lag)> {
        let first = self.lag(*self.ready.front()?);
        let last = if first == Lag::Far { first } else { self.lag(*self.ready.back()?) };
        Some((first, first.max(last)))
    }

    /// Returns whether a lane is ready, and the first one has at most this lag.
    #[inline]
    pub(in crate::pipeline::shard) fn has_ready_within(&self, lag_max: Lag) -> bool {
        self.ready.front().is_some_and(|&at| lag_max == Lag::Far || self.lag(at) <= lag_max)
    }

    /// Moves a ready lane with a larger lag than `lead` to the front: a busy key's, or else the
    /// oldest. Returns whether there was one.
    pub(in crate::pipeline::shard) fn advance_passed(&mut self, lead: Lag) -> bool {
        let index = match self.ready.back() {
            Some(&last) if self.has_busy() && self.lag(last) > lead => self.ready.len() - 1,
            _ => self.ready.partition_point(|&at| self.lag(at) <= lead),
        };
        let Some(at) = self.ready.remove(index) else { return false };
        self.ready.push_front(at);
        true
    }

    /// Returns the turn of the first ready lane.
    pub(in crate::pipeline::shard) fn first_turn(&self, now: Instant) -> Option<Turn> {
        let lag = self.first_of(*self.ready.front()?)?.epoch.lag.get();
        Some(Turn { lag, since: self.first_since().unwrap_or(now) })
    }

    /// Returns since when the first ready lane has waited for other keys. A retry, and a busy key's
    /// message, have waited for their own key, so that time earns them no place in front of others.
    pub(in crate::pipeline::shard) fn first_since(&self) -> Option<Instant> {
        let at = *self.ready.front()?;
        self.first_of(at)?.pulled_at.filter(|_| self.length(at) < BUSY)
    }

    /// Takes the last ready lane. If its key has ready lanes in other queues too, takes the one that
    /// follows the last served instead. Otherwise the longest lane would get all of the key's calls.
    pub(super) fn pop_last_in_rotation(&mut self) -> Option<LaneRef> {
        let last = self.ready.pop_back()?;
        let key = self.get(last).map(|lane| &self.keys[lane.key]);
        let Some(key) = key.filter(|key| key.lanes.len() > 1) else { return Some(last) };
        let (served, unserved) =
            key.lanes.split_at(key.lanes.partition_point(|at| at.epoch <= key.served_epoch));
        let is_ready = |at: &&LaneRef| matches!(self.lanes[at.slot].state, LaneState::Ready);
        let next = unserved.iter().chain(served).find(is_ready).copied().unwrap_or(last);
        if next != last
            && let Some(entry) = self.ready.iter_mut().rfind(|entry| **entry == next)
        {
            *entry = last;
            return Some(next);
        }
        Some(last)
    }
}
