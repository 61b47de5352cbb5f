//! One member's shares of the group's rate limits, from round to round. A state machine without clock
//! or I/O.

use std::collections::BTreeMap;

use keylane::Bytes;

use super::controls::GroupLimits;
use super::holds::tenant_id;
use super::record::Pulse;
use super::shares::{Demand, divide};

/// A member is hungry if it has used this part of its share while messages waited.
const USED_UP: f64 = 0.9;
/// A rise by more than this part of the limit waits a round, until the others have lowered theirs.
const RISE_AT_ONCE: f64 = 0.05;
/// The part of a limit that a member without partitions has, so that it can start when it gets some.
const FLOOR: f64 = 0.005;
/// A tenant keeps a share of its own for this many rounds after it has last needed one.
const TENANT_ROUNDS: u32 = 10;
const TENANTS_MAX: usize = 1_000;

/// The messages of one round, in total or of one tenant.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Use {
    pub(crate) admitted: u64,
    pub(crate) has_waited: bool,
}

/// What a member knows when a round ends.
#[derive(Debug, Default)]
pub(crate) struct Round<'a> {
    pub(crate) seconds: f64,
    pub(crate) total: Use,
    pub(crate) tenants: Vec<(Bytes, Use)>,
    pub(crate) own_partitions: u32,
    /// Of the consumed topics, if that is known.
    pub(crate) all_partitions: Option<u32>,
    /// The latest pulses of the other members. `None` while the state topic is unavailable.
    pub(crate) peers: Option<&'a [Pulse]>,
}

/// What a member reports, and the rates that it applies until the next round.
#[derive(Debug, Default)]
pub(crate) struct Pace {
    pub(crate) demand: Demand,
    pub(crate) tenant_demands: BTreeMap<String, Demand>,
    pub(crate) total: Option<f64>,
    pub(crate) tenants: Vec<(Bytes, f64)>,
    pub(crate) other_tenants: Option<f64>,
}

#[derive(Debug, Clone, Copy)]
struct Share {
    applied: f64,
    /// What the previous round has computed.
    target: f64,
}

impl Share {
    fn at(rate: f64) -> Self {
        Self { applied: rate, target: rate }
    }

    fn demand(self, used: Use, seconds: f64) -> Demand {
        let admitted = used.admitted as f64;
        // One message more, because a share may allow less than one in a round.
        let is_used_up = admitted + 1.0 >= USED_UP * self.applied * seconds;
        let hungry = used.has_waited && is_used_up;
        // At a share of less than a message a round, the count jumps between none and several times the
        // share. The shares would follow, and lose a round with each rise.
        let per_second = if hungry { self.applied } else { admitted / seconds.max(0.1) };
        Demand { used: (per_second * 1e4).round() / 1e4, hungry }
    }

    fn move_to(&mut self, target: f64, limit: f64) -> f64 {
        let target = target.max(limit * FLOOR);
        *self = Self { applied: target.min(self.target + limit * RISE_AT_ONCE), target };
        self.applied
    }
}

#[derive(Debug)]
struct Tenant {
    name: Bytes,
    share: Share,
    rounds_left: u32,
}

#[derive(Debug, Default)]
pub(crate) struct Pacer {
    total: Option<Share>,
    /// By tenant id.
    tenants: BTreeMap<String, Tenant>,
    other_tenants: Option<f64>,
    /// What all members owned when the topic was last available.
    partitions_seen: u32,
}

impl Pacer {
    pub(crate) fn finish_round(&mut self, limits: GroupLimits, round: &Round<'_>) -> Pace {
        let part = self.part_of_limit(round);
        let peers = round.peers.unwrap_or_default();
        let mut pace = Pace::default();
        let unlimited = Share::at(f64::INFINITY);
        pace.demand = self.total.unwrap_or(unlimited).demand(round.total, round.seconds);
        self.total = limits.total.map(|limit| {
            let limit = limit.per_second;
            let target = own_share(limit * part, pace.demand, peers.iter().map(|it| it.demand));
            let mut share = self.total.unwrap_or(Share::at(target));
            pace.total = Some(share.move_to(target, limit));
            share
        });
        match limits.tenant {
            Some(limit) => self.pace_tenants((limit.per_second, part), round, &mut pace),
            None => (self.tenants, self.other_tenants) = (BTreeMap::new(), None),
        }
        pace
    }

    /// The members that hear each other divide the part of the limit that their partitions make up. A
    /// member that is cut off does the same alone, so the parts never add up to more than the whole.
    fn part_of_limit(&mut self, round: &Round<'_>) -> f64 {
        let of_peers = round.peers.unwrap_or_default().iter().map(|peer| peer.partitions);
        let owned = of_peers.fold(round.own_partitions, u32::saturating_add);
        if round.peers.is_some() {
            self.partitions_seen = owned;
        }
        let all = round.all_partitions.unwrap_or(self.partitions_seen).max(owned);
        f64::from(owned) / f64::from(all.max(1))
    }

    fn pace_tenants(&mut self, (limit, part): (f64, f64), round: &Round<'_>, pace: &mut Pace) {
        let peers = round.peers.unwrap_or_default();
        // A tenant that appears on all members at once must not exceed its limit before they know.
        let default = (limit * part / (peers.len() + 1) as f64 / 2.0).max(limit * FLOOR);
        let before = Share::at(self.other_tenants.replace(default).unwrap_or(default));
        for (name, used) in &round.tenants {
            let id = tenant_id(name);
            let known = self.tenants.get(&id).map(|tenant| tenant.share);
            let demand = known.unwrap_or(before).demand(*used, round.seconds);
            let is_contended =
                || peers.iter().any(|it| it.tenants.get(&id).is_some_and(|it| it.hungry));
            let needs_share = demand.hungry || demand.used >= default / 2.0 || is_contended();
            if needs_share && (known.is_some() || self.tenants.len() < TENANTS_MAX) {
                let share = known.unwrap_or(before);
                let tenant = Tenant { name: name.clone(), share, rounds_left: TENANT_ROUNDS };
                self.tenants.insert(id.clone(), tenant);
            }
            if self.tenants.contains_key(&id) {
                pace.tenant_demands.insert(id, demand);
            }
        }
        self.tenants.retain(|id, tenant| {
            let Some(rounds_left) = tenant.rounds_left.checked_sub(1) else { return false };
            tenant.rounds_left = rounds_left;
            let own = *pace.tenant_demands.entry(id.clone()).or_default();
            let others = peers.iter().filter_map(|peer| peer.tenants.get(id).copied());
            let rate = tenant.share.move_to(own_share(limit * part, own, others), limit);
            pace.tenants.push((tenant.name.clone(), rate));
            true
        });
        pace.other_tenants = Some(default);
    }
}

fn own_share(limit: f64, own: Demand, others: impl Iterator<Item = Demand>) -> f64 {
    divide(limit, &[own].into_iter().chain(others).collect::<Vec<_>>())[0]
}

#[cfg(test)]
mod tests;
