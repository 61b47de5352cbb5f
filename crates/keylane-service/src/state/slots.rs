//! Computes one member's part of a limit on the group's concurrent calls. A state machine without
//! clock or I/O.
//!
//! A running call cannot be taken back, so members do not rely on computing the same shares. A member
//! first publishes a *claim*, and uses it only after it has read that pulse back, and only as far as
//! the others' claims leave room. The state topic orders all pulses, so of two members that claim the
//! same slot, at least one sees the other.

use std::collections::VecDeque;

use keylane::CallUsage;
use serde::{Deserialize, Serialize};

use super::shares::max_min;

/// Each idle member keeps one slot, if together they leave no more than this part of the limit
/// unused. Its next message then starts without waiting for the other members.
const SPARE_PART: u32 = 10;

/// A member's need for slots, and the slots that it uses or is about to use.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Claim {
    pub(crate) slots: u32,
    wanted: u32,
    /// Whether the member used all its slots while messages were waiting.
    hungry: bool,
}

/// The group as one member sees it at the end of a round.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Round<'a> {
    /// The time in the pulse that will carry the claim.
    pub(crate) time_ms: i64,
    /// The fraction of the limit that this member and its peers divide.
    pub(crate) part: f64,
    /// The claims of the other members, or `None` while the state topic is unavailable.
    pub(crate) peers: Option<&'a [Claim]>,
    /// This member's place among its `peers`, in an order on which all members agree.
    pub(crate) rank: usize,
    pub(crate) has_partitions: bool,
}

#[derive(Debug)]
pub(crate) struct Slots {
    limit: u32,
    granted: u32,
    /// The time and the share of the last claim that was read back, and of those sent since.
    claims: VecDeque<(i64, u32)>,
    /// How many more slots the member has asked for. It doubles while that is not enough, because
    /// the real demand is unknown.
    step: u32,
}

fn small(calls: usize) -> u32 {
    u32::try_from(calls).unwrap_or(u32::MAX)
}

#[expect(clippy::cast_possible_truncation, reason = "the value is at most the limit")]
fn whole(slots: f64) -> u32 {
    slots.round() as u32
}

impl Slots {
    pub(crate) fn new(limit: u32) -> Self {
        Self { limit, granted: 0, claims: VecDeque::new(), step: 0 }
    }

    /// Returns how many calls the member may run now.
    pub(crate) fn granted(&self) -> u32 {
        self.granted
    }

    /// Lowers the grant to this member's share, and returns the claim to publish. The caller must
    /// raise its slots to the calls that still run after it has applied the grant.
    pub(crate) fn finish_round(&mut self, usage: CallUsage, round: Round<'_>) -> Claim {
        let peak = small(usage.peak);
        let hungry = usage.has_waited && peak >= self.granted;
        self.step = if hungry { self.step.saturating_mul(2).clamp(1, self.limit) } else { 0 };
        let limit = whole((f64::from(self.limit) * round.part).floor());
        let Some(peers) = round.peers else {
            self.granted = limit.max(round.has_partitions.into());
            self.claims.clear();
            return Claim { slots: self.granted, wanted: self.granted, hungry };
        };
        let has_spare = round.has_partitions && small(peers.len()) <= limit / SPARE_PART;
        let wanted = peak.saturating_add(self.step).max(has_spare.into());
        let own = Claim { slots: 0, wanted, hungry };
        let mut all = peers.to_vec();
        all.insert(round.rank, own);
        let share = share_of(round.rank, limit.max(1), &all);
        self.granted = self.granted.min(share);
        self.claims.push_back((round.time_ms, share));
        Claim { slots: share, ..own }
    }

    /// Raises the grant towards the claim of `read_ms`, which has been read back. Later claims may
    /// be lower, and the other members may already rely on them.
    pub(crate) fn confirm(&mut self, read_ms: i64, peers: &[Claim]) {
        let Some(read) = self.claims.iter().position(|claim| claim.0 == read_ms) else { return };
        self.claims.drain(..read);
        let free = peers.iter().fold(self.limit, |free, peer| free.saturating_sub(peer.slots));
        let allowed = self.claims.iter().fold(free, |allowed, claim| allowed.min(claim.1));
        self.granted = self.granted.max(allowed);
    }
}

/// Returns one member's max-min fair share. The rest goes to the hungry members, or else to all.
fn share_of(member: usize, limit: u32, all: &[Claim]) -> u32 {
    let wants: Vec<_> = all.iter().map(|claim| f64::from(claim.wanted)).collect();
    let (mut shares, left) = max_min(f64::from(limit), &wants);
    let hungry = all.iter().filter(|claim| claim.hungry).count();
    for (share, claim) in shares.iter_mut().zip(all) {
        *share += match hungry {
            0 => left / all.len() as f64,
            _ if claim.hungry => left / hungry as f64,
            _ => 0.0,
        };
    }
    // Round the running totals, so that the whole shares add up to the limit.
    let before: f64 = shares[..member].iter().sum();
    whole(before + shares[member]) - whole(before)
}

#[cfg(test)]
mod tests;
