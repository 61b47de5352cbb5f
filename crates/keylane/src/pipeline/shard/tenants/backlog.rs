//! A tenant's backlog of new messages, and the table that keeps a key in order across tenants.
//!
//! If a key's messages have different tenants, they all join the backlog that has the key's first
//! message. That backlog's tenant is their *host*, and the other tenants are its *guests*.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, VecDeque};

use ahash::{HashMap, RandomState};

use super::Slot;
use crate::pipeline::shard::held::Held;
use crate::pipeline::shard::waiting::{Reading, SpillPlan, Waiting};
use crate::pipeline::shared::chunk::LaneName;
use crate::pipeline::shared::tenant::{Tenant, TenantId};

const GUESTS_MAX: usize = 8;

/// The messages of one epoch that wait for a tenant's turn, in order of offset.
#[derive(Debug)]
pub(in crate::pipeline::shard) struct Backlog {
    pub(in crate::pipeline::shard) epoch: u64,
    waiting: Waiting,
    /// The other tenants that have messages in this backlog (its *guests*), each with its message
    /// count. Lists at most [`GUESTS_MAX`] tenants.
    guests: Vec<(Tenant, usize)>,
    /// The number of messages whose tenant is unknown, or did not fit into `guests`.
    unlisted_messages: usize,
}

fn known_tenant(held: &Held) -> Option<&Tenant> {
    held.tag.tenant().filter(|tenant| tenant.known_name().is_some())
}

impl Backlog {
    pub(super) fn new(epoch: u64, buffer: Option<VecDeque<Held>>) -> Self {
        // Start with a small buffer: with very many tenants, most backlogs have only one message.
        let waiting = Waiting::with_buffer(buffer.unwrap_or_else(|| VecDeque::with_capacity(1)));
        Self { epoch, waiting, guests: Vec::new(), unlisted_messages: 0 }
    }

    /// Returns the buffer of an emptied backlog for reuse, if it is small.
    pub(super) fn into_small_buffer(self) -> Option<VecDeque<Held>> {
        Some(self.waiting.into_buffer()).filter(|buffer| (1..=4).contains(&buffer.capacity()))
    }

    pub(in crate::pipeline::shard) fn waiting(&self) -> &Waiting {
        &self.waiting
    }

    /// Returns the other tenants with messages in this backlog, or `None` if they are not all
    /// known.
    pub(in crate::pipeline::shard) fn guests(
        &self,
    ) -> Option<impl ExactSizeIterator<Item = &Tenant>> {
        (self.unlisted_messages == 0).then(|| self.guests.iter().map(|(tenant, _)| tenant))
    }

    /// Returns the next message, unless it is on disk.
    pub(in crate::pipeline::shard) fn front(&self) -> Option<&Held> {
        self.waiting.front()
    }

    pub(super) fn len(&self) -> usize {
        self.waiting.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty() && !self.waiting.has_tail()
    }

    fn guest(&self, tenant: Option<&Tenant>) -> Option<usize> {
        self.guests.iter().position(|(guest, _)| Some(guest.id()) == tenant.map(Tenant::id))
    }

    pub(super) fn push(&mut self, held: Held, host: TenantId) {
        match (known_tenant(&held), self.guest(known_tenant(&held))) {
            (Some(own), _) if own.id() == host => {}
            (_, Some(index)) => self.guests[index].1 += 1,
            (Some(own), None) if self.guests.len() < GUESTS_MAX => {
                self.guests.push((own.clone(), 1))
            }
            _ => self.unlisted_messages += 1,
        }
        self.waiting.push_back(held);
    }

    pub(super) fn remove(&mut self, position: usize, host: TenantId) -> Held {
        let held = self.waiting.remove(position).expect("it was seen");
        match (known_tenant(&held), self.guest(known_tenant(&held))) {
            (Some(own), _) if own.id() == host => {}
            (_, Some(index)) if self.guests[index].1 > 1 => self.guests[index].1 -= 1,
            (_, Some(index)) => drop(self.guests.remove(index)),
            (_, None) => self.unlisted_messages -= 1,
        }
        held
    }

    pub(super) fn age(&mut self) {
        self.waiting.age();
    }

    /// Moves messages to and from the spill file. Returns whether any were loaded.
    pub(super) fn spill(&mut self, plan: &mut SpillPlan, reading: Reading) -> bool {
        let before = self.len();
        self.waiting.spill(plan, reading);
        self.len() > before
    }
}

/// Maps each key with messages in a backlog to the tenant that owns that backlog. Later messages of
/// the key join the same backlog, whatever their own tenant is. A hash collision only makes two
/// keys share a backlog.
#[derive(Debug, Default)]
pub(super) struct Hosts {
    hasher: RandomState,
    epochs: BTreeMap<u64, HashMap<u64, Host>>,
}

#[derive(Debug)]
struct Host {
    slot: Slot,
    messages: usize,
}

impl Hosts {
    /// Returns the hash of the message's key, or `None` for an unordered message.
    fn hash(&self, held: &Held) -> Option<u64> {
        let name = held.lane_name();
        (!matches!(name, LaneName::Alone(..))).then(|| self.hasher.hash_one(name))
    }

    pub(super) fn has(&self, name: LaneName<&[u8]>, epoch: u64) -> bool {
        self.epochs.get(&epoch).is_some_and(|keys| keys.contains_key(&self.hasher.hash_one(name)))
    }

    /// Counts a message, and returns the slot of the tenant whose backlog has the message's key. If
    /// no backlog has the key, the `own` closure supplies the slot.
    pub(super) fn add(&mut self, held: &Held, own: impl FnOnce() -> Slot) -> Slot {
        let Some(hash) = self.hash(held) else { return own() };
        let keys = self.epochs.entry(held.epoch.number).or_default();
        let host = keys.entry(hash).or_insert_with(|| Host { slot: own(), messages: 0 });
        host.messages += 1;
        host.slot
    }

    pub(super) fn remove(&mut self, held: &Held) {
        let Some(hash) = self.hash(held) else { return };
        let keys = self.epochs.get_mut(&held.epoch.number).expect("its epoch has a backlog");
        let Entry::Occupied(mut host) = keys.entry(hash) else { unreachable!("it was added") };
        host.get_mut().messages -= 1;
        if host.get().messages == 0 {
            host.remove();
        }
        if keys.capacity() > 4 * keys.len() + 32 {
            keys.shrink_to_fit();
        }
    }

    pub(super) fn drop_epoch(&mut self, epoch: u64) {
        self.epochs.remove(&epoch);
    }

    /// Estimates the memory of each epoch's table, assuming that it is half full.
    pub(super) fn memory(&self) -> impl Iterator<Item = (u64, usize)> {
        self.epochs.iter().map(|(epoch, keys)| (*epoch, 2 * keys.len() * size_of::<(u64, Host)>()))
    }
}
