//! Chooses the messages of the next call.

use std::time::Instant;

use self::clearance::Clearance;
use super::Shard;
use super::call::Call;
use super::held::Held;
use super::keys::LaneRef;
use super::scheduler::FillOrder;
use super::settle::split::Batching;
use crate::pipeline::shared::chunk::{Chunk, Entry, Run};
use crate::pipeline::shared::effects::Effects;
use crate::pipeline::shared::failure::Input;
use crate::pipeline::shared::tenant::TenantId;
use crate::pipeline::shared::turn::{FAIR_ROUND, Lag};

pub(super) mod admit;
pub(super) mod arrival_order;
pub(super) mod by_tenant;
pub(super) mod clearance;
pub(super) mod cut;
pub(super) mod handover;
pub(super) mod newest;
pub(super) mod next_call;
mod per_key;
mod turns;

/// A call that is being filled.
pub(super) struct Fill<'a> {
    pub(super) call: &'a mut Call,
    /// The maximum number of messages in the call.
    pub(super) size: usize,
    pub(super) now: Instant,
    pub(super) out: &'a mut Effects,
    /// The tenant for which the call is being filled.
    pub(super) tenant: Option<TenantId>,
    /// The call is a probe of that tenant's circuit breaker.
    pub(super) is_probe: bool,
    /// The call is [direct](self::arrival_order), and each message has to be checked for whether
    /// it must wait for its tenant's turn instead.
    pub(super) checks_tenants: bool,
    /// Ready lanes and pending messages with a larger lag stay out of the call.
    pub(super) lag_max: Lag,
}

impl Fill<'_> {
    pub(super) fn room(&self) -> usize {
        self.size - self.call.len()
    }

    /// Returns whether messages with this batching may join the call.
    pub(super) fn accepts(&self, batching: Batching) -> bool {
        batching == self.call.batching || self.call.is_empty()
    }

    pub(super) fn has_lane_of(&self, held: &Held) -> bool {
        (0..self.call.len())
            .any(|index| self.call.shares_lane(index, held.lane_name(), &held.epoch))
    }
}

// The `fill_*` functions that return a `bool` return whether the call is complete.
impl Shard {
    pub(super) fn fill(&mut self, fill: &mut Fill<'_>) {
        let calls = self.in_flight.calls_started();
        let FillOrder { pending_first, oldest_first } =
            self.scheduler.next_fill_order(calls, self.settings.has_futures, &self.lanes);
        if self.fill_from_returned(fill) {
            return;
        }
        let pending_first = self.scheduler.puts_pending_first(pending_first, &self.lanes);
        if self.scheduler.gathers() && fill.call.is_empty() && !self.lanes.has_ready() {
            self.sort_pending(usize::MAX, fill.now);
        }
        if self.scheduler.gathers() && calls.is_multiple_of(FAIR_ROUND) {
            // The retry would otherwise wait behind all the lanes that are forming batches. A call
            // for a pending message follows it, so those lanes still get half of the calls.
            self.lanes.promote_retry();
        }
        let order = FillOrder { pending_first, oldest_first };
        if let Some(lead) = self.leading_lag() {
            return self.fill_in_turns(lead, order, fill);
        }
        self.scheduler.overtakes.record(false);
        self.fill_in_order(order, fill);
    }

    #[inline]
    fn fill_in_order(&mut self, order: FillOrder, fill: &mut Fill<'_>) {
        let FillOrder { pending_first, oldest_first } = order;
        if pending_first {
            self.fill_from_pending(fill);
            if fill.room() == 0 {
                return; // The next call starts with lanes again.
            }
        }
        let joins_nothing = self.settings.one_lane && !fill.call.is_empty();
        if !joins_nothing && self.fill_from_lanes(oldest_first || self.flow.limits_keys(), fill) {
            return;
        }
        self.scheduler.set_pending_first(false);
        if !pending_first {
            self.fill_from_pending(fill);
        }
    }

    fn fill_from_returned(&mut self, fill: &mut Fill<'_>) -> bool {
        while fill.room() > 0 {
            let Some(held) = self.intake.pop_returned() else { return false };
            if !fill.accepts(held.batching)
                || !self.settings.joins(fill.call, held.lane_name(), &held.epoch)
            {
                self.intake.push_returned(held);
                return true;
            }
            self.admit_held(held, fill);
            self.claim_key(fill.call);
        }
        true
    }

    #[inline]
    pub(super) fn fill_from_lanes(&mut self, oldest_first: bool, fill: &mut Fill<'_>) -> bool {
        fill.room() == 0
            || (self.lanes.has_ready() && self.fill_from_ready_lanes(oldest_first, fill))
            || !fill.accepts(Batching::Normal)
    }

    fn fill_from_ready_lanes(&mut self, oldest_first: bool, fill: &mut Fill<'_>) -> bool {
        // If the oldest ready lane has a retry or part of a failed batch, take it first: it could
        // not share the previous call with ordinary messages.
        let oldest_first = oldest_first
            || (!self.settings.per_message
                && (self.lanes.next_batching() != Batching::Normal || self.lanes.has_urgent()));
        let mut passed = Vec::new();
        let mut complete = false;
        while !complete
            && passed.len() < self.settings.batch_max
            && self.lanes.has_ready_within(fill.lag_max)
            && let Some(at) = self.lanes.pop_ready(oldest_first || !fill.accepts(Batching::Normal))
        {
            if !self.settings.per_message && !fill.accepts(self.lanes.batching(at)) {
                passed.push(at);
            } else if !fill.checks_tenants || self.screen_lane(at, fill) {
                complete = self.fill_from_lane(at, fill) || fill.room() == 0;
            }
        }
        if !passed.is_empty() && fill.accepts(Batching::Normal) {
            self.scheduler.set_pending_first(false);
        }
        self.lanes.restore_ready(passed);
        complete
    }

    pub(super) fn fill_from_lane(&mut self, at: LaneRef, fill: &mut Fill<'_>) -> bool {
        let mut began = false;
        let now = fill.now;
        while fill.room() > 0 {
            let Some(held) = self.lanes.take_first(at) else { break };
            if !held.epoch.admits(now) {
                continue;
            }
            if !fill.accepts(held.batching) || (began && self.is_other_key(&held, fill.call)) {
                self.lanes.unpark(at, held);
                break;
            }
            let clearance = self.clearance(&held.message, &held.tag, &held.epoch, fill.tenant, now);
            if !matches!(clearance, Clearance::Run) {
                match clearance {
                    // Only a lane's first message may wait or fail. So delay or fail this message
                    // only if the call has no earlier message of the same lane.
                    Clearance::Wait(wait) if !began => self.lanes.requeue(held, Some(wait)),
                    Clearance::Fail if !began => {
                        self.resolver(fill.now, fill.out).fail_uncalled(held)
                    }
                    _ => self.lanes.unpark(at, held),
                }
                break;
            }
            // Do not add the messages behind a retry: if the retry fails, their results would be
            // discarded.
            let last = held.tag.failed_attempts() > 0;
            if held.pulled_at.is_none() || self.flow.limits_keys() {
                self.scheduler.set_pending_first(true);
            }
            self.add_to_call(held, fill);
            self.claim_key(fill.call);
            began = true;
            if last || self.settings.distinct_keys {
                break;
            }
        }
        if began {
            fill.call.lanes.push(at);
        } else {
            self.lanes.settled(at);
        }
        began && self.settings.one_lane
    }

    /// Returns whether a call per key must end before this message. A lane can merge several keys, and
    /// messages without a key need not concern the same entity.
    fn is_other_key(&self, held: &Held, call: &Call) -> bool {
        self.settings.has_key_calls
            && self.settings.key_calls(&held.message).is_some()
            && !per_key::is_same_key(call.routing_key(0), held.tag.routing_key(&held.message))
    }

    pub(super) fn fill_from_pending(&mut self, fill: &mut Fill<'_>) {
        while fill.room() > 0
            && fill.accepts(Batching::Normal)
            && self.intake.has_pending_within(fill.lag_max)
        {
            let Some(mut chunk) = self.intake.pop_chunk() else { return };
            let waited = fill.now.saturating_duration_since(chunk.pulled_at);
            let room = fill.room();
            let complete = self.fill_from_chunk(&mut chunk, fill);
            self.stats.handed_off(waited, room - fill.room());
            self.intake.put_back(chunk);
            if complete {
                return;
            }
        }
    }

    fn fill_from_chunk(&mut self, chunk: &mut Chunk, fill: &mut Fill<'_>) -> bool {
        let compares_keys =
            self.settings.one_lane || self.settings.distinct_keys || fill.checks_tenants;
        while fill.room() > 0 {
            let Some(mut run) = chunk.take_run() else { return false };
            if !run.epoch.admits(fill.now) {
                chunk.take(run.len).for_each(drop);
                continue;
            }
            let is_clear = |first: &Entry| self.clears_all_from(first.message.offset(), &run.epoch);
            let are_clear = chunk.callable && chunk.first().is_some_and(is_clear);
            if are_clear && self.lanes.is_empty() && !compares_keys {
                let taken = run.len.min(fill.room());
                fill.call.append(chunk.take(taken), taken, &run);
                run.len -= taken;
            } else {
                self.fill_one_by_one(chunk, &mut run, fill);
            }
            if run.len > 0 {
                chunk.return_run(run);
                return true;
            }
        }
        true
    }

    /// Takes exactly one pending message, the oldest, and adds it to the call or parks it.
    pub(super) fn fill_with_oldest(&mut self, fill: &mut Fill<'_>) {
        let Some(mut chunk) = self.intake.pop_chunk() else { return };
        let mut run = chunk.take_run().expect("a pending chunk has a message");
        let entry = chunk.take(1).next();
        let room = fill.room();
        if let Some(entry) = entry.filter(|_| run.epoch.admits(fill.now)) {
            self.admit(entry, &run, &chunk, fill);
            self.claim_key(fill.call);
        }
        let waited = fill.now.saturating_duration_since(chunk.pulled_at);
        self.stats.handed_off(waited, room - fill.room());
        run.len -= 1;
        if run.len > 0 {
            chunk.return_run(run);
        }
        self.intake.put_back(chunk);
    }

    /// Takes consecutive entries one by one, as long as they may join the call.
    fn fill_one_by_one(&mut self, chunk: &mut Chunk, run: &mut Run, fill: &mut Fill<'_>) {
        while run.len > 0 && fill.room() > 0 {
            let Some(Entry { message, tag }) = chunk.first() else { return };
            if !self.settings.joins(fill.call, tag.lane_name(message, &run.epoch), &run.epoch) {
                return;
            }
            let Some(entry) = chunk.take(1).next() else { return };
            run.len -= 1;
            if fill.checks_tenants && self.needs_turn(&entry, &run.epoch) {
                let held = self.settings.to_held(entry, run, chunk);
                self.by_tenant().0.push(held);
                continue;
            }
            self.admit(entry, run, chunk, fill);
            self.claim_key(fill.call);
        }
    }

    /// Adds a pending message to the call, or parks it if it may not run. The common case needs no
    /// map lookup.
    #[inline(always)]
    fn admit(&mut self, entry: Entry, run: &Run, chunk: &Chunk, fill: &mut Fill<'_>) {
        let Entry { message, tag } = &entry;
        let epoch = &run.epoch;
        if !self.lanes.is_empty()
            && let Some(lane) =
                self.lanes.blocking(tag.lane_name(message, epoch), tag, epoch.number)
        {
            return self.lanes.park(lane, self.settings.to_held(entry, run, chunk));
        }
        match self.clearance(message, tag, epoch, None, fill.now) {
            Clearance::Run => fill.call.push(entry, run),
            clearance => {
                let mut held = Held::new(&entry.message, entry.tag, run);
                held.pulled_at = Some(chunk.pulled_at);
                self.hold_back(held, clearance, fill);
            }
        }
    }

    pub(super) fn admit_held(&mut self, held: Held, fill: &mut Fill<'_>) {
        if !held.epoch.admits(fill.now) {
            return;
        }
        if let Some(lane) = self.lanes.blocking(held.lane_name(), &held.tag, held.epoch.number) {
            return self.lanes.park(lane, held);
        }
        match self.clearance(&held.message, &held.tag, &held.epoch, fill.tenant, fill.now) {
            Clearance::Run => self.add_to_call(held, fill),
            clearance => self.hold_back(held, clearance, fill),
        }
    }

    #[inline]
    fn add_to_call(&mut self, mut held: Held, fill: &mut Fill<'_>) {
        if fill.is_probe
            && let Some(fetched_at) = held.pulled_at
        {
            held.tag.apply(Input::Probes { fetched_at });
        }
        debug_assert!(fill.accepts(held.batching), "{held:?} cannot join {:?}", fill.call);
        (fill.call.batching, fill.size) = (held.batching, fill.size.min(held.batching.limit()));
        self.stats.unparked(&held, fill.now);
        fill.call.push_held(held);
    }

    /// Creates a lane for a message that may not run now, or fails the message without a call.
    fn hold_back(&mut self, held: Held, clearance: Clearance, fill: &mut Fill<'_>) {
        if fill.has_lane_of(&held) {
            // An earlier message of the lane is in this call. The current message is checked again
            // once it is the first of its lane.
            return fill.call.lanes.push(self.lanes.park_behind_call(held));
        }
        match clearance {
            Clearance::Wait(wait) => self.lanes.requeue(held, Some(wait)),
            Clearance::Divert => self.lanes.park_ready(held),
            Clearance::Fail => self.resolver(fill.now, fill.out).fail_uncalled(held),
            Clearance::Run => unreachable!("a message that may run joins the call"),
        }
    }

    /// With the option `batch_distinct_keys`, holds (locks) the key of the call's last message, so
    /// that no other message of that key joins the call.
    #[inline]
    pub(super) fn claim_key(&mut self, call: &Call) {
        if self.settings.distinct_keys {
            self.in_flight.claim_last(call, &mut self.lanes);
        }
    }

    /// Moves all returned and pending messages to their lanes, or to their tenants' backlogs.
    pub(super) fn sort_all(&mut self, now: Instant) {
        self.sort_returned();
        match self.tenants {
            Some(_) => self.sort_by_tenant(now),
            None => self.sort_pending(usize::MAX, now),
        }
    }

    pub(super) fn sort_returned(&mut self) {
        while let Some(held) = self.intake.pop_returned() {
            self.lanes.park_anywhere(held);
        }
    }

    /// Moves pending messages to their lanes, in order. `callable` limits how many messages that
    /// could start now are moved. There is no limit for blocked messages.
    pub(super) fn sort_pending(&mut self, mut callable: usize, now: Instant) {
        while let Some(mut chunk) = self.intake.pop_chunk() {
            self.sort_chunk(&mut chunk, &mut callable, now);
            if chunk.len() > 0 {
                return self.intake.put_back(chunk);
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
                let name = tag.lane_name(message, &run.epoch);
                let lane = self.lanes.blocking(name, tag, run.epoch.number);
                if lane.is_none_or(|lane| self.lanes.is_callable(lane)) {
                    let Some(left) = callable.checked_sub(1) else { return chunk.return_run(run) };
                    *callable = left;
                }
                let Some(entry) = chunk.take(1).next() else { return };
                run.len -= 1;
                let held = self.settings.to_held(entry, &run, chunk);
                match lane {
                    Some(lane) => self.lanes.park(lane, held),
                    None => self.lanes.park_ready(held),
                }
            }
        }
    }
}
