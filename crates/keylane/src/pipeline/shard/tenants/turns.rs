//! Orders a shard's runnable tenants by the listener time that they have had, divided by their weight.
//!
//! This is fair queuing in virtual time. A call is charged its tenant's mean duration when it starts, so
//! running calls count, and the difference when it ends. A state machine without clock or I/O.

use std::collections::BTreeSet;
use std::time::Duration;

use super::Slot;
use crate::pipeline::flow::tenants::Grant;

/// The least that a call costs, so that instant failures cannot starve other tenants.
const CHARGE_MIN: Duration = Duration::from_micros(10);
/// The price of probing the consumer's breaker, which makes tenants take turns at it.
const PROBE_CHARGE: Duration = Duration::from_secs(1);
/// A tenant that was denied keeps its claim to this many typical calls.
const CREDIT_CALLS: u32 = 8;

/// Virtual time, in nanoseconds at weight 1.
type Time = u128;

/// The runnable tenants of a shard.
#[derive(Debug, Default)]
pub(super) struct Turns {
    /// By time, then by arrival.
    order: BTreeSet<(Time, u64, Slot)>,
    arrivals: u64,
    /// The sum of their weights.
    weights: u64,
    /// The time that each of them would have reached with perfectly divisible calls.
    now: Time,
    /// The moving average of the duration of all calls.
    typical: Duration,
}

/// One tenant's place.
#[derive(Debug)]
pub(super) struct Share {
    time: Time,
    weight: u32,
    /// Set while it is runnable.
    arrival: Option<u64>,
    was_denied: bool,
}

impl Default for Share {
    fn default() -> Self {
        Self { time: 0, weight: 1, arrival: None, was_denied: false }
    }
}

impl Turns {
    pub(super) fn first(&self) -> Option<Slot> {
        self.iter().next()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = Slot> {
        self.order.iter().map(|(.., slot)| *slot)
    }

    pub(super) fn set_runnable(
        &mut self,
        slot: Slot,
        share: &mut Share,
        is_runnable: bool,
        is_denied: bool,
    ) {
        if !is_runnable {
            self.remove(slot, share);
            share.was_denied = is_denied;
        } else if share.arrival.is_none() {
            // Idle time earns no credit.
            let credit = self.typical * if share.was_denied { CREDIT_CALLS } else { 0 };
            share.time = share.time.max(self.now.saturating_sub(credit.as_nanos()));
            self.insert(slot, share);
        }
    }

    /// Charges the first tenant for a call. Returns the part that [`end`](Self::end) refunds.
    pub(super) fn start(
        &mut self,
        slot: Slot,
        share: &mut Share,
        grant: Grant,
        is_probe: bool,
    ) -> Duration {
        let charged = grant.estimate.unwrap_or(self.typical).max(CHARGE_MIN);
        let price = (charged + if is_probe { PROBE_CHARGE } else { Duration::ZERO }).as_nanos();
        self.now = self.now.max(share.time) + price / Time::from(self.weights.max(1));
        self.change(slot, share, |share| {
            share.weight = grant.weight;
            share.time += price / Time::from(share.weight);
        });
        // An estimate must not carry the clock past the tenants, whose charges are corrected.
        self.now = self.now.min(self.order.last().map_or(share.time, |(time, ..)| *time));
        charged
    }

    pub(super) fn end(&mut self, slot: Slot, share: &mut Share, charged: Duration, took: Duration) {
        let took = took.max(CHARGE_MIN);
        self.typical = (self.typical * 15 + took) / 16;
        self.change(slot, share, |share| {
            let weight = Time::from(share.weight);
            share.time =
                (share.time + took.as_nanos() / weight).saturating_sub(charged.as_nanos() / weight);
        });
    }

    fn change(&mut self, slot: Slot, share: &mut Share, change: impl FnOnce(&mut Share)) {
        let was_runnable = self.remove(slot, share);
        change(share);
        if was_runnable {
            self.insert(slot, share);
        }
    }

    fn insert(&mut self, slot: Slot, share: &mut Share) {
        self.arrivals += 1;
        share.arrival = Some(self.arrivals);
        self.order.insert((share.time, self.arrivals, slot));
        self.weights += u64::from(share.weight);
    }

    fn remove(&mut self, slot: Slot, share: &mut Share) -> bool {
        let Some(arrival) = share.arrival.take() else { return false };
        let was_listed = self.order.remove(&(share.time, arrival, slot));
        debug_assert!(was_listed, "a share changes only through `change`");
        self.weights -= u64::from(share.weight);
        true
    }
}
