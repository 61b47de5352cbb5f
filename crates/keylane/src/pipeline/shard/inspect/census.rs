//! Lists the unfinished keys of an epoch, for commit metadata.
//!
//! A shard receives each epoch's messages in order of offset. So every unfinished message of a
//! shard is either in its census, or has a higher offset than all messages in the census.

use std::collections::{BTreeMap, BTreeSet};

use keylane_source::Offset;

use crate::pipeline::shard::Shard;
use crate::pipeline::shard::held::Held;
use crate::pipeline::shared::chunk::LaneName;
use crate::pipeline::shared::epoch::Epoch;
use crate::pipeline::shared::tenant::{Tenancy, TenantId, stable_hash};

/// The unfinished messages of one epoch that the shards have moved to calls, lanes or backlogs.
#[derive(Debug, Default)]
pub(crate) struct Census {
    /// The keys with unfinished messages, by [stable hash](LaneName::stable_hash).
    pub(crate) keys: BTreeMap<u64, OpenKey>,
    /// For each shard, one past the highest offset that it has added to the census.
    pub(crate) received: Vec<u64>,
    pub(crate) messages: u64,
    /// The offsets of messages for which `route_by` has failed.
    pub(crate) unroutable: BTreeSet<u64>,
    /// The tenants with messages in backlogs, by stable hash. Each value holds the lowest offset in
    /// the tenant's backlogs. Its flag is whether the message at that offset is known to belong to
    /// the tenant. The keys of backlogged messages are not in `keys`.
    pub(crate) tenants: BTreeMap<u64, (u64, bool)>,
    /// The ids of the entries in `tenants`, for [`tenant_ids`](Self::tenant_ids).
    pub(crate) ids: BTreeMap<u64, TenantId>,
    /// The lowest offset in any backlog whose tenants are not all known, or in any lane whose
    /// [keys](Spelling) are not.
    pub(crate) mixed_from: Option<u64>,
}

#[derive(Debug, Default)]
pub(crate) struct OpenKey {
    /// The key's first unfinished offsets, in ascending order.
    pub(crate) offsets: Vec<u64>,
    /// Set if the key has further unfinished messages, at or above this offset, that are not
    /// listed.
    pub(crate) more_from: Option<u64>,
    pub(crate) tenancy: Tenancy,
}

/// The own keys of all messages that a lane has had. They are recorded only if the epoch
/// [lists them](Epoch::lists_own_keys).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::pipeline::shard) enum Spelling {
    Unrecorded,
    /// All had the key with this stable hash.
    One(u64),
    Several,
}

impl Spelling {
    #[inline]
    pub(in crate::pipeline::shard) fn add(&mut self, held: &Held) {
        let Held { message, tag, epoch, .. } = held;
        if epoch.lists_own_keys {
            let own = Self::One(tag.own_name(message, epoch).stable_hash(epoch.salt));
            *self = if [Self::Unrecorded, own].contains(self) { own } else { Self::Several };
        }
    }
}

impl Census {
    /// Returns the tenants of all backlogs and keys in the census, by stable hash.
    pub(crate) fn tenant_ids(&self, salt: u64) -> BTreeMap<u64, TenantId> {
        let of_keys = self.keys.values().filter_map(|key| key.tenancy.one());
        let of_keys = of_keys.map(|tenant| (stable_hash(tenant.name(), salt), tenant.id()));
        of_keys.chain(self.ids.clone()).collect()
    }

    fn add(&mut self, hash: u64, offset: Offset) {
        let offsets = &mut self.keys.entry(hash).or_default().offsets;
        offsets.insert(offsets.partition_point(|&other| other < offset.get()), offset.get());
        self.count(1, offset.next().get());
    }

    fn count(&mut self, messages: usize, end: u64) {
        self.messages += messages as u64;
        self.received.last_mut().into_iter().for_each(|received| *received = end.max(*received));
    }
}

impl Shard {
    /// Adds this shard's unfinished messages to the census. `depth` limits how many waiting
    /// messages are listed per lane.
    pub(crate) fn census(&self, epoch: &Epoch, depth: usize, census: &mut Census) {
        census.received.push(0);
        let mut unroutable = Vec::new();
        let mut hash = |name: LaneName<&[u8]>| {
            if let LaneName::Unroutable(_, offset) = name {
                unroutable.push(offset.get());
            }
            name.stable_hash(epoch.salt)
        };
        let in_flight =
            self.in_flight.messages().map(|active| (active.message, active.tag, active.epoch));
        let returned =
            self.intake.returned().iter().map(|held| (&held.message, &held.tag, &*held.epoch));
        for (message, tag, _) in
            in_flight.chain(returned).filter(|entry| entry.2.number == epoch.number)
        {
            let hash = hash(tag.listed_name(message, epoch));
            census.add(hash, message.offset());
            census.keys.entry(hash).or_default().tenancy.add(tag.tenant());
        }
        for lane in self.lanes.iter().filter(|lane| lane.epoch == epoch.number) {
            let of_lane = hash(self.lanes.name(lane));
            let hash = if let Spelling::One(own) = lane.spelling { own } else { of_lane };
            for held in lane.kept.iter().chain(lane.head.as_deref()) {
                census.add(hash, held.message.offset());
            }
            if let Some((first, discarded)) = lane.rest.discarded() {
                census.add(hash, first);
                census.count(discarded - 1, 0);
            }
            let mut unlisted = lane.rest.total();
            let mut next = 0;
            for offset in lane.rest.offsets().take(depth) {
                census.add(hash, offset);
                (unlisted, next) = (unlisted - 1, offset.next().get());
            }
            census.count(unlisted, lane.rest.end());
            if unlisted > 0 {
                let more_from = &mut census.keys.entry(hash).or_default().more_from;
                *more_from = Some(more_from.map_or(next, |other| other.min(next)));
            }
            census.keys.get_mut(&hash).into_iter().for_each(|key| key.tenancy.merge(&lane.tenancy));
            if lane.spelling == Spelling::Several
                && let Some(key) = census.keys.get(&hash)
            {
                // Its spilled messages have no known offset, only the lower bound `more_from`.
                let offsets = key.offsets.first().copied().into_iter().chain(key.more_from);
                census.mixed_from = offsets.chain(census.mixed_from).min();
            }
        }
        census.unroutable.extend(unroutable);
        self.count_backlogs(epoch, census);
    }

    fn count_backlogs(&self, epoch: &Epoch, census: &mut Census) {
        let backlogs = self.tenants.iter().flat_map(|tenants| tenants.backlogs());
        for (queue, backlog) in backlogs.filter(|(_, backlog)| backlog.epoch == epoch.number) {
            let waiting = backlog.waiting();
            let Some(first) = waiting.offsets().next().map(Offset::get) else { continue };
            census.count(waiting.total(), waiting.end());
            let Some(guests) = backlog.guests() else {
                census.mixed_from = Some(census.mixed_from.map_or(first, |known| known.min(first)));
                continue;
            };
            let from = (first, guests.len() == 0);
            for tenant in guests.chain([&queue.tenant]) {
                let hash = stable_hash(tenant.name(), epoch.salt);
                census.ids.insert(hash, tenant.id());
                let listed = census.tenants.entry(hash);
                listed.and_modify(|known| *known = from.min(*known)).or_insert(from);
            }
        }
    }
}
