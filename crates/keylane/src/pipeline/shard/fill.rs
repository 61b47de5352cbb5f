//! Chooses the messages of the next call.

use std::time::Instant;

use super::Shard;
use super::call::Call;
use super::held::Held;
use super::keys::LaneRef;
use super::lane::LaneState;
use super::settle::Failure;
use crate::pipeline::shared::chunk::{Chunk, Entry, LaneId, Route, Run};
use crate::pipeline::shared::effects::Effects;

/// Of so many calls, one is for what is pending and one for the lane that is ready for longest, whatever
/// else there is. The others go where most waits: no schedule is over before the busiest key is.
const ROUND: u64 = 128;

/// While busy keys would get all async calls of a shard, one call in this many goes to other keys.
const BUSY_ROUND: u64 = 8;

impl Shard {
    pub(super) fn fill(&mut self, now: Instant, call: &mut Call, out: &mut Effects) {
        if self.flow.as_ref().is_some_and(|flow| flow.needs_lanes()) {
            return self.fill_by_lane(now, call, out);
        }
        let (pending_turn, oldest_first) = self.fair_turn();
        // Redeliveries alternate with new messages, which they would otherwise starve.
        let pending_first = std::mem::take(&mut self.pending_first) || pending_turn;
        if self.fill_from_front(now, call, out) {
            return;
        }
        if pending_first {
            self.fill_from_pending(now, call, out);
            if call.len() >= self.pace.messages() {
                return; // The next call is for lanes again.
            }
        }
        let joins_nothing = self.settings.one_lane && !call.is_empty();
        if !joins_nothing && self.fill_from_lanes(oldest_first, now, call, out) {
            return;
        }
        self.pending_first = false;
        if !pending_first {
            self.fill_from_pending(now, call, out);
        }
    }

    /// Returns whether this call is reserved for pending messages, and for the oldest ready lane.
    fn fair_turn(&mut self) -> (bool, bool) {
        let is_busy = (self.settings.has_futures || self.has_burst) && self.lanes.has_busy();
        self.busy_calls = if is_busy { self.busy_calls + 1 } else { 0 };
        if is_busy && self.busy_calls.is_multiple_of(BUSY_ROUND) {
            let alternates = self.busy_calls.is_multiple_of(2 * BUSY_ROUND);
            return (alternates || self.lanes.ready_lanes() == 1, true);
        }
        (self.calls.is_multiple_of(ROUND), self.calls % ROUND == ROUND / 2)
    }

    /// Returns whether the call is complete.
    fn fill_from_front(&mut self, now: Instant, call: &mut Call, out: &mut Effects) -> bool {
        while call.len() < self.pace.messages() {
            let Some(held) = self.front.pop_front() else { return false };
            let joins = self.joins(call, || held.tag.lane(&held.message, &held.epoch));
            if !joins || (held.alone && !call.is_empty()) {
                self.front.push_front(held);
                return true;
            }
            let alone = held.alone;
            self.admit_held(held, now, call, out);
            self.claim_key(call);
            if alone && !call.is_empty() {
                return true;
            }
        }
        true
    }

    /// Returns whether the call is complete.
    pub(super) fn fill_from_lanes(
        &mut self,
        oldest_first: bool,
        now: Instant,
        call: &mut Call,
        out: &mut Effects,
    ) -> bool {
        while call.len() < self.pace.messages() {
            let Some(id) = self.lanes.pop_ready(oldest_first) else { return false };
            if self.fill_from_lane(id, now, call, out) {
                return true;
            }
        }
        true
    }

    fn fill_from_lane(
        &mut self,
        id: LaneRef,
        now: Instant,
        call: &mut Call,
        out: &mut Effects,
    ) -> bool {
        let (mut began, mut complete) = (false, false);
        while call.len() < self.pace.messages() {
            let Some(lane) = self.lanes.get_mut(id) else { break };
            lane.state = LaneState::Running;
            let Some(held) = lane.head.take().map(|head| *head).or_else(|| lane.rest.pop_front())
            else {
                break;
            };
            if !held.epoch.admits(now) {
                continue;
            }
            let uncallable = self.is_uncallable(&held);
            if (held.alone && !call.is_empty()) || (uncallable && began) {
                complete = held.alone;
                self.lanes.unpark(id, held);
                break;
            }
            if uncallable {
                self.fail_uncalled(&held.tag.lane(&held.message, &held.epoch), held, now, out);
                return false;
            }
            if let Some(until) = self.throttled_until(&held, now) {
                match began {
                    true => self.lanes.unpark(id, held),
                    false => self.throttle(held, until, now),
                }
                break;
            }
            // What has failed before goes without those behind it: should it fail again, they would
            // have been called for nothing.
            let last = held.alone || held.tag.tried() > 0;
            complete = held.alone;
            self.pending_first |= held.pulled_at.is_none();
            self.stats.unparked(&held, now);
            call.push_held(held);
            self.claim_key(call);
            began = true;
            if last || self.settings.distinct_keys {
                break;
            }
        }
        if began {
            call.lanes.push(id);
            complete |= self.settings.one_lane;
        } else {
            self.lanes.settled(id);
        }
        complete
    }

    fn fill_from_pending(&mut self, now: Instant, call: &mut Call, out: &mut Effects) {
        while call.len() < self.pace.messages() {
            let Some(mut chunk) = self.pending.pop_front() else { return };
            let before = chunk.len();
            let (pulled_at, called) = (chunk.pulled_at, call.len());
            let complete = self.fill_from_chunk(&mut chunk, now, call, out);
            self.pending_messages -= before - chunk.len();
            self.stats.handed_off(now.saturating_duration_since(pulled_at), call.len() - called);
            if chunk.len() > 0 {
                self.pending.push_front(chunk);
            }
            if complete {
                return;
            }
        }
    }

    /// Returns whether the call is complete.
    fn fill_from_chunk(
        &mut self,
        chunk: &mut Chunk,
        now: Instant,
        call: &mut Call,
        out: &mut Effects,
    ) -> bool {
        while call.len() < self.pace.messages() {
            let Some(mut run) = chunk.take_run() else { return false };
            if !run.epoch.admits(now) {
                chunk.take(run.len).for_each(drop);
                continue;
            }
            if self.lanes.is_empty()
                && chunk.callable
                && !self.settings.one_lane
                && !self.settings.distinct_keys
            {
                let taken = run.len.min(self.pace.messages() - call.len());
                call.append(chunk.take(taken), taken, &run);
                run.len -= taken;
            } else {
                self.fill_one_by_one(chunk, &mut run, now, call, out);
            }
            if run.len > 0 {
                chunk.return_run(run);
                return true;
            }
        }
        true
    }

    /// Takes entries of a run as long as they may join the call.
    fn fill_one_by_one(
        &mut self,
        chunk: &mut Chunk,
        run: &mut Run,
        now: Instant,
        call: &mut Call,
        out: &mut Effects,
    ) {
        while run.len > 0 && call.len() < self.pace.messages() {
            let Some(Entry { message, tag }) = chunk.first() else { return };
            if !self.joins(call, || tag.lane(message, &run.epoch)) {
                return;
            }
            let Some(entry) = chunk.take(1).next() else { return };
            run.len -= 1;
            self.admit(entry, run, chunk, now, call, out);
            self.claim_key(call);
        }
    }

    /// Returns whether the listener takes a message of this lane together with those of the call.
    fn joins(&self, call: &Call, lane: impl FnOnce() -> LaneId) -> bool {
        !self.settings.one_lane || call.is_empty() || call.lane(0) == lane()
    }

    /// Into the call, unless its lane is held back. The usual case touches no map.
    fn admit(
        &mut self,
        entry: Entry,
        run: &Run,
        chunk: &Chunk,
        now: Instant,
        call: &mut Call,
        out: &mut Effects,
    ) {
        let Entry { message, tag } = entry;
        let plain = tag.route() != Route::Unroutable;
        if plain && self.lanes.is_empty() {
            return call.push(Entry { message, tag }, run);
        }
        if let Some(lane) =
            self.lanes.blocking(tag.lane_name(&message, &run.epoch), run.epoch.number)
        {
            return self.park(lane, Entry { message, tag }, run, chunk);
        }
        if !plain {
            let id = tag.lane(&message, &run.epoch);
            return self.fail_uncalled(&id, Held::new(&message, tag, run), now, out);
        }
        call.push(Entry { message, tag }, run);
    }

    fn admit_held(&mut self, held: Held, now: Instant, call: &mut Call, out: &mut Effects) {
        if !held.epoch.admits(now) {
            return;
        }
        let id = held.tag.lane(&held.message, &held.epoch);
        if let Some(lane) = self.lanes.blocking(id.name.borrowed(), id.epoch) {
            self.lanes.park(lane, held);
        } else if self.is_uncallable(&held) {
            // It fails once it is the first of its lane, and not before.
            if (0..call.len()).any(|index| call.lane(index) == id) {
                self.lanes.entry(&id).rest.push_back(held);
                call.lanes.push(self.lanes.open(&id));
            } else {
                self.fail_uncalled(&id, held, now, out);
            }
        } else {
            call.push_held(held);
        }
    }

    fn park(&mut self, lane: LaneRef, entry: Entry, run: &Run, from: &Chunk) {
        let mut held = match self.settings.has_futures {
            false if from.is_detached => Held::restored(entry, run, from.pulled_at),
            true => Held::shared(entry, run),
            false => Held::new(&entry.message, entry.tag, run),
        };
        held.pulled_at = Some(from.pulled_at);
        self.lanes.park(lane, held);
    }

    /// With the option `batch_distinct_keys`, keeps the key of the call's last message out of its rest.
    #[inline]
    fn claim_key(&mut self, call: &Call) {
        if self.settings.distinct_keys && call.len() > self.claimed.len() {
            self.claimed.extend(self.lanes.hold_key(call.lane_name(call.len() - 1), None));
        }
    }

    /// Moves pending messages to their lanes, in order, with at most `callable` among them that could
    /// start now. `front` must be empty.
    pub(super) fn sort_pending(&mut self, mut callable: usize, now: Instant) {
        while let Some(mut chunk) = self.pending.pop_front() {
            let before = chunk.len();
            self.sort_chunk(&mut chunk, &mut callable, now);
            self.pending_messages -= before - chunk.len();
            if chunk.len() > 0 {
                return self.pending.push_front(chunk);
            }
        }
    }

    fn sort_chunk(&mut self, chunk: &mut Chunk, callable: &mut usize, now: Instant) {
        while let Some(mut run) = chunk.take_run() {
            if !run.epoch.admits(now) {
                chunk.take(run.len).for_each(drop);
                continue;
            }
            while let Some(Entry { message, tag }) = chunk.first().filter(|_| run.len > 0) {
                let lane =
                    self.lanes.blocking(tag.lane_name(message, &run.epoch), run.epoch.number);
                if lane.is_none_or(|lane| self.lanes.is_callable(lane)) {
                    let Some(left) = callable.checked_sub(1) else { return chunk.return_run(run) };
                    *callable = left;
                }
                let lane = lane.unwrap_or_else(|| {
                    let lane = self.lanes.open(&tag.lane(message, &run.epoch));
                    self.lanes.make_ready(lane);
                    lane
                });
                let Some(entry) = chunk.take(1).next() else { return };
                run.len -= 1;
                self.park(lane, entry, &run, chunk);
            }
        }
    }

    /// A message that no listener is to see: it could not be routed, or it has failed together with
    /// others as often as it may.
    fn is_uncallable(&self, held: &Held) -> bool {
        held.tag.route() == Route::Unroutable || (held.tag.tried() > 0 && self.is_exhausted(held))
    }

    fn is_exhausted(&self, held: &Held) -> bool {
        self.settings.failure.limit().is_some_and(|limit| held.attempts() >= limit.get())
            || held.tag.blame().is_exhausted
    }

    fn fail_uncalled(&mut self, id: &LaneId, held: Held, now: Instant, out: &mut Effects) {
        let error = held.tag.last_error().cloned();
        if held.tag.route() == Route::Unroutable {
            let error = error.unwrap_or_else(|| "the routing function failed".into());
            let failure = Failure { error, asked: None, panicked: false };
            self.fail(id.clone(), held, failure, now, out);
        } else {
            let error =
                error.unwrap_or_else(|| "failed together with the messages before it".into());
            self.exhaust(id.clone(), held, error, now, out);
        }
    }
}
