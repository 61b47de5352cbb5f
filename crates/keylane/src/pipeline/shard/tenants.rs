//! A shard's waiting work by tenant, and the order in which the tenants are served.
//!
//! Pending messages move to their tenant's *backlog*, and a ready lane is queued for the tenant of
//! its first message. In the [order of a key's messages](super), messages in a backlog are newer
//! than messages in the lane, and older than pending messages. So one tenant's flood over many keys
//! forms one long queue, which can be spilled to disk.
//!
//! The shared tenant table admits each call. A tenant that it denies is skipped until the table
//! sends the shard a *notice*.

use std::collections::VecDeque;

use ahash::HashMap;
use slab::Slab;

use super::fill::arrival_order::ArrivalOrder;
use super::held::Held;
use super::keys::LaneRef;
use crate::control::TenantState;
use crate::pipeline::flow::tenants::{Grant, Time};
use crate::pipeline::shared::chunk::LaneName;
use crate::pipeline::shared::tenant::{Tenant, TenantId};

mod backlog;
mod spill;
mod turns;

pub(super) use backlog::Backlog;

use self::backlog::Hosts;
use self::turns::{Age, Place, Turns};

/// Refers to a tenant while it has a backlog, a ready lane or a call in this shard.
pub(super) type Slot = usize;

/// A shard without work keeps memory for this many tenants.
const SLOTS_KEPT: usize = 256;

/// The maximum number of emptied backlog buffers, and of emptied lists of backlogs, that a shard
/// keeps for reuse. A tenant with little traffic would otherwise allocate a buffer and a list for
/// every message.
const SPARE_MAX: usize = 64;

/// The age of a tenant's oldest message is computed from at most this many backlogs, which bounds
/// the cost with many queues.
const AGE_SAMPLE: usize = 8;

/// The waiting work of a shard, by tenant.
#[derive(Debug, Default)]
pub(super) struct TenantQueues {
    queues: Slab<TenantQueue>,
    slots: HashMap<TenantId, Slot>,
    hosts: Hosts,
    turns: Turns,
    /// The tenants whose backlogs' first messages have yet to be checked against the rules. `None`
    /// unless a rule pauses a key, skips or dead-letters.
    unchecked: Option<Vec<TenantId>>,
    /// The number of backlogs of all tenants.
    backlogs: usize,
    /// A backlog had messages on disk at the last sweep.
    has_spilled: bool,
    spare_buffers: Vec<VecDeque<Held>>,
    spare_lists: Vec<Vec<Backlog>>,
    pub(super) arrival_order: ArrivalOrder,
}

/// The work of one tenant.
#[derive(Debug)]
pub(super) struct TenantQueue {
    pub(super) tenant: Tenant,
    /// One backlog for each epoch, sorted by epoch. They are served round-robin.
    pub(super) backlogs: Vec<Backlog>,
    next_backlog: usize,
    /// The tenant's ready lanes. An entry may be stale.
    ready: VecDeque<LaneRef>,
    lanes_first: bool,
    running: usize,
    place: Place,
    /// Why the tenant table denied the tenant's last request. Set until the table notifies the
    /// shard to try again.
    pub(super) denied: Option<TenantState>,
    /// Whether the tenant's blocked keys use so much memory that the tenant's spilled messages must
    /// stay on disk.
    is_full: bool,
    /// Whether the tenant has already been asked for messages for the batch that is being filled.
    is_aside: bool,
}

impl TenantQueue {
    fn has_work(&self) -> bool {
        !self.ready.is_empty() || self.backlogs.iter().any(|it| it.front().is_some())
    }

    /// Returns the tenant's ready lanes. An entry may be stale.
    pub(super) fn ready_lanes(&self) -> impl Iterator<Item = LaneRef> {
        self.ready.iter().copied()
    }

    /// Returns the number of waiting messages, counting each ready lane as one.
    fn waiting(&self) -> usize {
        self.ready.len() + self.backlogs.iter().map(Backlog::len).sum::<usize>()
    }

    /// Returns the age of the tenant's oldest message. A ready lane counts as older than any
    /// backlog.
    fn age(&self) -> Age {
        let (later, next) = self.backlogs.split_at(self.next_backlog.min(self.backlogs.len()));
        let fronts = next.iter().chain(later).take(AGE_SAMPLE).filter_map(Backlog::front);
        let ages = fronts.map(|held| Some((held.pulled_at?, held.message.offset())));
        if self.ready.is_empty() { ages.min()? } else { None }
    }

    /// Returns the index of the next backlog that has a message in memory.
    fn backlog(&self) -> Option<usize> {
        let all = self.backlogs.len();
        (0..all)
            .map(|it| (self.next_backlog + it) % all)
            .find(|&it| self.backlogs[it].front().is_some())
    }
}

impl TenantQueues {
    pub(super) fn iter(&self) -> impl Iterator<Item = &TenantQueue> {
        self.queues.iter().map(|(_, queue)| queue)
    }

    pub(super) fn backlogs(&self) -> impl Iterator<Item = (&TenantQueue, &Backlog)> {
        self.iter().flat_map(|queue| queue.backlogs.iter().map(move |backlog| (queue, backlog)))
    }

    /// Returns the memory used by each epoch's key table. That table maps a key to the backlog that
    /// has the key's messages.
    pub(super) fn key_memory(&self) -> impl Iterator<Item = (u64, usize)> {
        self.hosts.memory()
    }

    fn slot(&mut self, tenant: &Tenant) -> Slot {
        *self.slots.entry(tenant.id()).or_insert_with(|| {
            self.queues.insert(TenantQueue {
                tenant: tenant.clone(),
                backlogs: self.spare_lists.pop().unwrap_or_default(),
                next_backlog: 0,
                ready: VecDeque::new(),
                lanes_first: true,
                running: 0,
                place: Place::default(),
                denied: None,
                is_full: false,
                is_aside: false,
            })
        })
    }

    /// Appends a new message to the backlog that already contains its key. If there is none, uses
    /// the backlog of the message's own tenant.
    pub(super) fn push(&mut self, held: Held) {
        let tenant = held.tag.tenant().expect("each message has a tenant");
        let own = || *self.slots.get(&tenant.id()).unwrap_or(&self.queues.vacant_key());
        let slot = self.hosts.add(&held, own);
        if !self.queues.contains(slot) {
            let created = self.slot(tenant);
            debug_assert_eq!(created, slot, "a host keeps its slot while it has the key");
        }
        let (queue, epoch) = (&mut self.queues[slot], held.epoch.number);
        let found = queue.backlogs.binary_search_by_key(&epoch, |backlog| backlog.epoch);
        let index = found.unwrap_or_else(|index| {
            queue.backlogs.reserve_exact(1);
            queue.backlogs.insert(index, Backlog::new(epoch, self.spare_buffers.pop()));
            self.backlogs += 1;
            index
        });
        let was_empty = queue.backlogs[index].front().is_none();
        queue.backlogs[index].push(held, queue.tenant.id());
        if was_empty {
            self.refresh(slot);
            self.check_later(slot);
        }
    }

    pub(super) fn add_ready(&mut self, lane: LaneRef, goes_first: bool, tenant: &Tenant) {
        let slot = self.slot(tenant);
        let ready = &mut self.queues[slot].ready;
        if goes_first {
            ready.push_front(lane)
        } else {
            ready.push_back(lane)
        }
        self.refresh(slot);
    }

    pub(super) fn has_runnable(&self) -> bool {
        self.turns.len() > 0
    }

    pub(super) fn has_backlogs(&self) -> bool {
        self.backlogs > 0
    }

    /// Returns whether a backlog may have a message of this key.
    pub(super) fn has_key(&self, name: LaneName<&[u8]>, epoch: u64) -> bool {
        self.has_backlogs() && self.hosts.has(name, epoch)
    }

    pub(super) fn has_spilled(&self) -> bool {
        self.has_spilled && self.has_backlogs()
    }

    /// Excludes a tenant from scheduling while a batch is filled, or includes it again.
    pub(super) fn set_aside(&mut self, tenant: TenantId, is_aside: bool) {
        let Some(&slot) = self.slots.get(&tenant) else { return };
        self.queues[slot].is_aside = is_aside;
        self.refresh(slot);
    }

    pub(super) fn waiting(&self, tenant: TenantId) -> usize {
        self.slots.get(&tenant).map_or(0, |&slot| self.queues[slot].waiting())
    }

    /// Estimates how many messages could start now. Stops counting at the limit `most`.
    pub(super) fn callable_messages(&self, most: usize) -> usize {
        if self.turns.len() >= most {
            return most;
        }
        let mut count = 0;
        for queue in self.turns.iter().map(|slot| &self.queues[slot]) {
            count += queue.waiting();
            if count >= most {
                return most;
            }
        }
        count
    }

    /// Returns the ready lanes of each runnable tenant.
    pub(super) fn ready_lanes(&self) -> impl Iterator<Item = &VecDeque<LaneRef>> {
        self.turns.iter().map(|slot| &self.queues[slot].ready)
    }

    /// Returns the first tenant in this shard's order, and the virtual time of the second.
    pub(super) fn next(&self) -> Option<(Slot, Tenant, Option<Time>)> {
        let slot = self.turns.iter().next()?;
        Some((slot, self.queues[slot].tenant.clone(), self.turns.rival()))
    }

    /// Begins to fill a call for the tenant. Returns whether its ready lanes go before its backlog.
    /// The two alternate from call to call.
    pub(super) fn begin_turn(&mut self, slot: Slot) -> bool {
        let queue = &mut self.queues[slot];
        queue.next_backlog = queue.backlog().map_or(0, |index| index + 1);
        queue.lanes_first = !queue.lanes_first;
        queue.lanes_first
    }

    pub(super) fn set_time(&mut self, slot: Slot, time: Time) {
        self.turns.set_time(slot, &mut self.queues[slot].place, time);
        self.refresh(slot);
    }

    pub(super) fn pop_ready(&mut self, slot: Slot) -> Option<LaneRef> {
        self.queues[slot].ready.pop_front()
    }

    /// Returns the tenant's ready lanes, in order. An entry may be stale.
    pub(super) fn ready_of(&self, slot: Slot) -> impl Iterator<Item = LaneRef> {
        self.queues[slot].ready_lanes()
    }

    /// Puts ready lanes that could not join a call back in front of the tenant's other lanes.
    pub(super) fn restore_ready(&mut self, slot: Slot, passed: Vec<LaneRef>) {
        for lane in passed.into_iter().rev() {
            self.queues[slot].ready.push_front(lane);
        }
    }

    /// Takes the tenant's next message, if the `wanted` predicate accepts it.
    pub(super) fn pop_if(
        &mut self,
        slot: Slot,
        wanted: impl FnOnce(&Held) -> bool,
    ) -> Option<Held> {
        let index = self.queues[slot].backlog()?;
        self.queues[slot].backlogs[index].front().is_some_and(wanted).then(|| self.pop(slot, index))
    }

    fn pop(&mut self, slot: Slot, index: usize) -> Held {
        self.remove(slot, index, 0)
    }

    /// Takes up to `most` further messages of the lane of `first` out of the tenant's backlog, in
    /// order. Passes at most `passed_max` messages of other lanes.
    pub(super) fn take_lane(
        &mut self,
        slot: Slot,
        first: &Held,
        most: usize,
        passed_max: usize,
    ) -> Vec<Held> {
        let (name, epoch) = (first.lane_name(), first.epoch.number);
        let mut taken = Vec::new();
        let mut passed = 0;
        while taken.len() < most && self.has_key(name, epoch) {
            let backlogs = &self.queues[slot].backlogs;
            let Ok(index) = backlogs.binary_search_by_key(&epoch, |backlog| backlog.epoch) else {
                break;
            };
            let mut later = backlogs[index].waiting().iter().take(passed_max).skip(passed);
            let Some(distance) = later.position(|held| held.lane_name() == name) else { break };
            drop(later);
            passed += distance;
            taken.push(self.remove(slot, index, passed));
        }
        taken
    }

    fn remove(&mut self, slot: Slot, index: usize, position: usize) -> Held {
        let queue = &mut self.queues[slot];
        let held = queue.backlogs[index].remove(position, queue.tenant.id());
        if queue.backlogs[index].is_empty() {
            let buffer = queue.backlogs.remove(index).into_small_buffer();
            self.spare_buffers.extend(buffer.filter(|_| self.spare_buffers.len() < SPARE_MAX));
            self.backlogs -= 1;
        }
        self.hosts.remove(&held);
        held
    }

    /// Takes a message from the front of a backlog if `is_ruled` is true for it. This works even
    /// while the tenant is denied calls.
    pub(super) fn pop_ruled(&mut self, is_ruled: impl Fn(&Held) -> bool) -> Option<Held> {
        loop {
            let id = *self.unchecked.as_ref()?.last()?;
            if let Some(&slot) = self.slots.get(&id) {
                let mut backlogs = self.queues[slot].backlogs.iter();
                if let Some(index) = backlogs.position(|it| it.front().is_some_and(&is_ruled)) {
                    return Some(self.pop(slot, index));
                }
                self.refresh(slot);
            }
            self.unchecked.as_mut()?.pop();
        }
    }

    pub(super) fn has_unchecked(&self) -> bool {
        self.unchecked.as_ref().is_some_and(|tenants| !tenants.is_empty())
    }

    fn check_later(&mut self, slot: Slot) {
        self.unchecked.iter_mut().for_each(|it| it.push(self.queues[slot].tenant.id()));
    }

    pub(super) fn rules_changed(&mut self, has_rulings: bool) {
        self.unchecked = has_rulings.then(|| self.iter().map(|it| it.tenant.id()).collect());
    }

    pub(super) fn deny(&mut self, slot: Slot, reason: TenantState) {
        self.queues[slot].denied = Some(reason);
        self.check_later(slot);
        self.refresh(slot);
    }

    pub(super) fn is_denied(&self, tenant: TenantId) -> bool {
        self.slots.get(&tenant).is_some_and(|&slot| self.queues[slot].denied.is_some())
    }

    /// Clears the tenant's denial, so that it requests admission again.
    pub(super) fn allow(&mut self, tenant: TenantId) {
        let Some(&slot) = self.slots.get(&tenant) else { return };
        self.queues[slot].denied = None;
        self.refresh(slot);
    }

    /// Clears the denials of all tenants.
    pub(super) fn allow_all(&mut self) {
        let denied = self.iter().filter(|it| it.denied.is_some()).map(|it| it.tenant.id());
        denied.collect::<Vec<_>>().into_iter().for_each(|tenant| self.allow(tenant));
    }

    pub(super) fn start(&mut self, slot: Slot, grant: Grant) {
        self.queues[slot].running += 1;
        self.turns.set_floor(grant.floor);
        self.set_time(slot, grant.time);
    }

    /// Counts a ticket, or a message that keeps running after its call was cut, as a running call
    /// of the tenant.
    pub(super) fn extend(&mut self, tenant: &Tenant) {
        let slot = self.slot(tenant);
        self.queues[slot].running += 1;
    }

    /// Records the end of a call, and the tenant's new virtual time. If `tries_again` is set, a
    /// tenant that was only denied by a limit may request admission again without waiting to be
    /// notified.
    pub(super) fn end(&mut self, tenant: &Tenant, time: Time, tries_again: bool) {
        let slot = self.slots[&tenant.id()];
        let queue = &mut self.queues[slot];
        queue.running -= 1;
        queue.denied.take_if(|reason| tries_again && *reason == TenantState::Limited);
        self.set_time(slot, time);
    }

    /// Updates the tenant's position in the order, and removes the tenant if it has no work left.
    pub(super) fn refresh(&mut self, slot: Slot) {
        let queue = &mut self.queues[slot];
        let is_runnable = queue.denied.is_none() && !queue.is_aside && queue.has_work();
        if is_runnable {
            let age = queue.age();
            self.turns.add(slot, &mut queue.place, age);
        } else {
            self.turns.remove(slot, &mut queue.place);
        }
        if queue.backlogs.is_empty() && queue.ready.is_empty() && queue.running == 0 {
            let TenantQueue { tenant, backlogs, .. } = self.queues.remove(slot);
            self.slots.remove(&tenant.id());
            if backlogs.capacity() == 1 && self.spare_lists.len() < SPARE_MAX {
                self.spare_lists.push(backlogs);
            }
            // Free the tables once they are empty. A shard's tables may have grown to hold most of
            // the budget's messages, and if every shard kept that allocation, the total would far
            // exceed the budget.
            if self.queues.is_empty() && self.queues.capacity() > SLOTS_KEPT {
                (self.queues, self.slots) = Default::default();
            }
        }
    }

    /// Returns whether a drain has to wait for a tenant's messages. A drain waits if the messages
    /// are runnable, or wait only for a limit or the disk.
    pub(super) fn delays_drain(&self) -> bool {
        let goes_on = |it: &TenantQueue| it.denied.is_none_or(|it| it == TenantState::Limited);
        self.iter()
            .any(|it| goes_on(it) && (it.has_work() || !(it.backlogs.is_empty() || it.is_full)))
    }

    pub(super) fn drop_epoch(&mut self, epoch: u64) {
        self.hosts.drop_epoch(epoch);
        for slot in self.all_slots() {
            self.queues[slot].backlogs.retain(|backlog| backlog.epoch != epoch);
            self.queues[slot].ready.retain(|lane| lane.epoch != epoch);
            self.refresh(slot);
        }
        self.backlogs = self.backlogs().count();
    }

    /// Copies the messages that have [waited for two sweeps](Held::age) out of their fetch buffers.
    pub(super) fn age(&mut self) {
        self.queues.iter_mut().flat_map(|(_, it)| &mut it.backlogs).for_each(Backlog::age);
    }

    fn all_slots(&self) -> Vec<Slot> {
        self.queues.iter().map(|(slot, _)| slot).collect()
    }
}
