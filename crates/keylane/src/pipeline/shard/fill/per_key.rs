//! Fills calls that take the waiting messages of one key, and lets newer messages interrupt them.
//!
//! Every such call comes from a lane. Without tenants, all pending messages are sorted into lanes
//! before each call. With tenants they stay in their backlogs, which can be read past and spilled,
//! and only the chosen key's messages move.
//!
//! An interrupted call is settled like any cancelled one, so its messages return to the front of
//! their lane, and its key stays held until it has ended.

use std::sync::Arc;

use super::Fill;
use super::by_tenant::PARKED_MAX;
use crate::pipeline::shard::Shard;
use crate::pipeline::shard::keys::LaneRef;
use crate::pipeline::shard::settle::split::Batching;
use crate::pipeline::shard::tenants::{Slot, TenantQueues};
use crate::pipeline::shared::chunk::{Chunk, Entry};
use crate::pipeline::shared::epoch::Epoch;
use crate::pipeline::shared::tenant::Tenant;

/// Returns whether both keys are present and equal.
pub(super) fn is_same_key(one: Option<&[u8]>, other: Option<&[u8]>) -> bool {
    one == other && one.is_some_and(|key| !key.is_empty())
}

impl Shard {
    /// Fills the call with one key of an admitted tenant. At most `parked_max` messages move to
    /// blocked lanes meanwhile.
    pub(super) fn fill_with_key_of(
        &mut self,
        slot: Slot,
        lanes_first: bool,
        parked_max: usize,
        fill: &mut Fill<'_>,
    ) {
        while fill.call.is_empty() {
            let ready = if lanes_first { self.take_ready_lane(slot) } else { None };
            let lane = ready.or_else(|| self.open_next_lane(slot, parked_max, fill));
            let Some(at) = lane.or_else(|| self.take_ready_lane(slot)) else { return };
            let Self { tenants: Some(queues), lanes, .. } = self else { return };
            let room = fill.room().saturating_sub(lanes.length(at));
            let first = lanes.first_of(at);
            let later = first.map(|first| queues.take_lane(slot, first, room, PARKED_MAX));
            for held in later.into_iter().flatten() {
                lanes.park(at, held);
            }
            self.fill_from_lane(at, fill);
            if ready.is_none() {
                return;
            }
        }
    }

    fn take_ready_lane(&mut self, slot: Slot) -> Option<LaneRef> {
        loop {
            let at = self.by_tenant().0.pop_ready(slot)?;
            let is_claimed = self.lanes.claim(at);
            if is_claimed {
                return Some(at);
            }
        }
    }

    /// Opens a lane for the first message of the tenant's backlog whose key is free.
    fn open_next_lane(
        &mut self,
        slot: Slot,
        parked_max: usize,
        fill: &Fill<'_>,
    ) -> Option<LaneRef> {
        for _ in 0..parked_max {
            let held = self.by_tenant().0.pop_if(slot, |_| true)?;
            if !held.epoch.admits(fill.now) {
                continue;
            }
            match self.lanes.blocking(held.lane_name(), &held.tag, held.epoch.number) {
                Some(lane) => self.lanes.park(lane, held),
                None => return Some(self.lanes.park_behind_call(held)),
            }
        }
        None
    }

    /// Lets a newer message interrupt the filled call, if the next call would have room for that
    /// message and the key has restarts left. Returns the call's lane if so.
    pub(super) fn allow_interruption(&self, fill: &mut Fill<'_>) -> Option<LaneRef> {
        let [at] = fill.call.lanes[..] else { return None };
        let restarts_max = self.settings.key_calls(&fill.call.messages[0])?.restarts_max;
        let is_ordinary = fill.call.batching == Batching::Normal
            && fill.call.tags[0].failed_attempts() == 0
            && !fill.is_probe
            && !self.flow.is_outage();
        let has_all = fill.room() > 0 && self.lanes.first_of(at).is_none();
        if !is_ordinary || !has_all || fill.call.restarts >= restarts_max {
            return None;
        }
        fill.call.interruption = Some(Arc::default());
        Some(at)
    }

    /// Interrupts the running calls of the keys in a chunk that has just arrived.
    #[cold]
    pub(in crate::pipeline::shard) fn interrupt_for(&mut self, chunk: &Chunk) {
        if self.draining || self.in_flight.running() == 0 {
            return;
        }
        for (entry, epoch) in chunk.entries().iter().zip(chunk.epochs()) {
            self.interrupt(entry, epoch);
        }
    }

    fn interrupt(&mut self, Entry { message, tag }: &Entry, epoch: &Epoch) {
        let Some((at, place)) = self.lanes.interruptible(message, tag, epoch) else { return };
        let Some(call) = self.in_flight.call_at(place) else { return };
        if call.lanes[..] != [at] {
            return;
        }
        let is_far_back =
            |(queues, tenant): (&TenantQueues, &Tenant)| queues.waiting(tenant.id()) >= PARKED_MAX;
        if !is_same_key(call.routing_key(0), tag.routing_key(message))
            || self.tenants.as_deref().zip(tag.tenant()).is_some_and(is_far_back)
        {
            // The next call would not reach this message, or any later one.
            return self.lanes.set_interruptible(at, None);
        }
        let joins = call.tenant().map(Tenant::id) == tag.tenant().map(Tenant::id)
            && epoch.is_open()
            && epoch.ceiling().is_none()
            && epoch.turnstile.is_open(message.offset())
            && self.lanes.ruling(message, tag, epoch).is_none();
        if joins && let Some(interruption) = &call.interruption {
            interruption.set();
            self.interrupted_tasks.extend(call.abort.set());
        }
    }
}
