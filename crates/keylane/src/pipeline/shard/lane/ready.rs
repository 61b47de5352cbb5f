//! The ready queue: which lanes can be called, and which of them is next.

use std::collections::VecDeque;

use super::{BUSY, LaneState, Lanes};
use crate::pipeline::shard::held::Held;
use crate::pipeline::shard::keys::LaneRef;

impl Lanes {
    pub(in crate::pipeline::shard) fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    pub(in crate::pipeline::shard) fn ready_lanes(&self) -> usize {
        self.ready.len()
    }

    /// Returns the first message of the lane that has been ready for longest.
    pub(in crate::pipeline::shard) fn oldest_ready(&self) -> Option<&Held> {
        self.first_of(*self.ready.front()?)
    }

    /// Moves the retry that has been ready for longest in front of the other lanes.
    pub(in crate::pipeline::shard) fn promote_retry(&mut self) {
        let is_retry = |&at: &LaneRef| self.get(at).is_some_and(|lane| lane.head.is_some());
        let Some(index) = self.ready.iter().position(is_retry) else { return };
        if let Some(at) = self.ready.remove(index) {
            self.ready.push_front(at);
        }
    }

    /// Returns whether a busy key is ready.
    pub(in crate::pipeline::shard) fn has_busy(&self) -> bool {
        self.ready.back().is_some_and(|&last| self.length(last) >= BUSY)
    }

    /// Returns whether the lane is ready and its key is free.
    pub(in crate::pipeline::shard) fn is_callable(&self, at: LaneRef) -> bool {
        self.get(at).is_some_and(|lane| {
            matches!(lane.state, LaneState::Ready) && !self.keys[lane.key].is_held
        })
    }

    /// Counts the messages of callable lanes, stopping at the limit `most`. A retry does not wait
    /// for a batch to fill, so a lane with a retry reaches that limit at once.
    pub(in crate::pipeline::shard) fn callable_messages(
        &self,
        most: usize,
        per_lane: usize,
    ) -> usize {
        self.callable_in(&self.ready, most, per_lane)
    }

    /// Returns whether one of these lanes should start without waiting for a batch to fill. That
    /// applies to a lane with a retry, or with enough messages for a batch. It also applies to a
    /// lane with many waiting messages, if each batch may take only one of them.
    pub(in crate::pipeline::shard) fn should_skip_linger(
        &self,
        lanes: &VecDeque<LaneRef>,
        size: usize,
        per_lane: usize,
    ) -> bool {
        let is_busy = |&at: &LaneRef| self.is_callable(at) && self.length(at) >= BUSY;
        self.callable_in(lanes, size, per_lane) == size
            || (per_lane == 1 && lanes.iter().any(is_busy))
    }

    fn callable_in(&self, lanes: &VecDeque<LaneRef>, most: usize, per_lane: usize) -> usize {
        let mut count = 0;
        for at in lanes.iter().filter(|&&at| self.is_callable(at)) {
            let lane = &self.lanes[at.slot];
            count += lane.rest.len().min(per_lane);
            if count >= most || lane.head.is_some() || self.batching(*at).is_part() {
                return most;
            }
        }
        count
    }

    /// Takes the lane that has been ready for longest. Unless `oldest_first` is set, takes the
    /// newest ready lane instead if that lane has more messages, so that a busy key continues right
    /// after its last call.
    pub(in crate::pipeline::shard) fn pop_ready(&mut self, oldest_first: bool) -> Option<LaneRef> {
        loop {
            let first = *self.ready.front()?;
            let last = *self.ready.back()?;
            let has_choice = !oldest_first && self.ready.len() > 1;
            let latest = has_choice && self.length(last) > self.length(first);
            let at = if latest { self.pop_last_in_rotation() } else { self.ready.pop_front() }?;
            if self.claim(at) {
                self.keys[self.lanes[at.slot].key].served_epoch = at.epoch;
                return Some(at);
            }
        }
    }

    /// Returns whether a lane from the ready queue may be called. If its key is held, the lane
    /// starts to wait for the key.
    #[inline]
    pub(in crate::pipeline::shard) fn claim(&mut self, at: LaneRef) -> bool {
        let is_callable = self.is_callable(at);
        if !is_callable && self.get(at).is_some_and(|lane| matches!(lane.state, LaneState::Ready)) {
            self.wait_for_key(at);
        }
        is_callable
    }
}
