//! Computes one member's share of the group's rate limits in each round. A state machine without
//! clock or I/O.

use std::collections::BTreeMap;

use keylane::Bytes;

use super::controls::GroupLimits;
use super::holds::tenant_id;
use super::record::Pulse;
use super::shares::{Demand, divide};

/// A member wants a larger share of the rate limit (it is "hungry") if it has used this fraction of
/// its share while messages were waiting.
const USED_UP: f64 = 0.9;
/// The fraction of the limit by which a share may rise immediately. The rest of an increase waits
/// one round, so that the other members can lower their shares first.
const RISE_AT_ONCE: f64 = 0.05;
/// A member's minimum share, as a fraction of the rate limit. It lets a member without partitions
/// start working as soon as it is assigned a partition.
const FLOOR: f64 = 0.005;
/// A tenant keeps an individually computed share of the rate limit for this many rounds after it
/// last needed such a share.
const TENANT_ROUNDS: u32 = 10;
const TENANTS_MAX: usize = 1_000;

/// The usage of a rate limit during one round, in total or by one tenant.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Use {
    pub(crate) admitted: u64,
    pub(crate) has_waited: bool,
}

/// The measurements of a finished round, from which the next shares are computed.
#[derive(Debug, Default)]
pub(crate) struct Round<'a> {
    pub(crate) seconds: f64,
    pub(crate) total: Use,
    pub(crate) tenants: Vec<(Bytes, Use)>,
    pub(crate) own_partitions: u32,
    /// The total number of partitions of the consumed topics, if known.
    pub(crate) all_partitions: Option<u32>,
    /// The latest pulses (heartbeats) of the other members. `None` while the state topic is
    /// unavailable.
    pub(crate) peers: Option<&'a [Pulse]>,
}

/// The demand that a member publishes, and the rates that it applies until the next round.
#[derive(Debug, Default)]
pub(crate) struct Pace {
    /// The fraction of a limit that this member and its peers divide.
    pub(crate) part: f64,
    pub(crate) demand: Demand,
    pub(crate) tenant_demands: BTreeMap<String, Demand>,
    pub(crate) total: Option<f64>,
    pub(crate) tenants: Vec<(Bytes, f64)>,
    pub(crate) other_tenants: Option<f64>,
}

#[derive(Debug, Clone, Copy)]
struct Share {
    applied: f64,
    /// The share that the previous round computed. `applied` may still be lower.
    target: f64,
}

impl Share {
    fn at(rate: f64) -> Self {
        Self { applied: rate, target: rate }
    }

    fn demand(self, used: Use, seconds: f64) -> Demand {
        let admitted = used.admitted as f64;
        // Allow a tolerance of one message, because a small share may admit less than one message
        // per round.
        let is_used_up = admitted + 1.0 >= USED_UP * self.applied * seconds;
        let hungry = used.has_waited && is_used_up;
        // A member that has used up its share reports that share instead of its measured rate. If
        // the share is below one message per round, the measured rate jumps between zero and
        // several times the share. The computed shares would then oscillate too, and each increase
        // would be delayed by a round.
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
    /// The tenants that have an individual share, by tenant id.
    tenants: BTreeMap<String, Tenant>,
    other_tenants: Option<f64>,
    /// The number of partitions that all members owned when the state topic was last available.
    partitions_seen: u32,
}

impl Pacer {
    pub(crate) fn finish_round(&mut self, limits: GroupLimits, round: &Round<'_>) -> Pace {
        let part = self.part_of_limit(round);
        let peers = round.peers.unwrap_or_default();
        let mut pace = Pace { part, ..Pace::default() };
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

    /// Returns the fraction of the rate limit that this member and the peers it can reach divide
    /// among themselves. It equals the fraction of all partitions that they own. A member that is
    /// cut off counts only its own partitions, so the group never exceeds the limit.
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
        // Tenants without an individual share get half of an even share. So a tenant that appears
        // on all members at once stays within its limit until the members have exchanged their
        // demands.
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
