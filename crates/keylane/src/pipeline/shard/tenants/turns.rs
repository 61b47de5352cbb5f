//! Orders a shard's runnable tenants by their [virtual time](Time), as far as the shard knows it. Other
//! shards advance it too, so the tenant table checks the first one before it admits a call.

use std::collections::BTreeSet;

use super::Slot;
use crate::pipeline::flow::tenants::Time;

/// The runnable tenants of a shard.
#[derive(Debug, Default)]
pub(super) struct Turns {
    /// By time, then by arrival.
    order: BTreeSet<(Time, u64, Slot)>,
    arrivals: u64,
    /// The time of a tenant that is new or was idle.
    floor: Time,
}

/// One tenant's place.
#[derive(Debug, Default)]
pub(super) struct Place {
    time: Time,
    /// Set while it is runnable.
    arrival: Option<u64>,
}

impl Turns {
    pub(super) fn iter(&self) -> impl Iterator<Item = Slot> {
        self.order.iter().map(|(.., slot)| *slot)
    }

    pub(super) fn len(&self) -> usize {
        self.order.len()
    }

    /// The time of the second tenant.
    pub(super) fn rival(&self) -> Option<Time> {
        self.order.iter().nth(1).map(|(time, ..)| *time)
    }

    pub(super) fn set_floor(&mut self, floor: Time) {
        self.floor = floor;
    }

    pub(super) fn set_runnable(&mut self, slot: Slot, place: &mut Place, is_runnable: bool) {
        match place.arrival {
            None if is_runnable => {
                self.arrivals += 1;
                (place.time, place.arrival) = (place.time.max(self.floor), Some(self.arrivals));
                self.order.insert((place.time, self.arrivals, slot));
            }
            Some(arrival) if !is_runnable => {
                let was_listed = self.order.remove(&(place.time, arrival, slot));
                debug_assert!(was_listed, "a listed time does not change");
                place.arrival = None;
            }
            _ => {}
        }
    }

    /// The tenant is no longer runnable afterwards.
    pub(super) fn set_time(&mut self, slot: Slot, place: &mut Place, time: Time) {
        self.set_runnable(slot, place, false);
        place.time = time;
    }
}
