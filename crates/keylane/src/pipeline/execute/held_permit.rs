//! The permit of a worker's call. While other shards wait for a permit, a thread may reuse its
//! permit for further calls during a short time slice, its *turn*.
//!
//! Handing a permit over parks one thread and wakes another, which can cost more than a short call.
//!
//! Invariant: *a permit outlives its call only until the thread next checks a shard or runs a
//! hook.*

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::cell::ShardCell;
use crate::pipeline::flow::permits::{Permit, Permits};

/// A permit, with the shard that it was acquired for and the time of its first call.
pub(super) struct HeldPermit {
    /// Shared with the call's tickets.
    permit: Arc<Permit>,
    shard: usize,
    since: Instant,
}

impl HeldPermit {
    pub(super) fn acquire(
        permits: &Arc<Permits>,
        cell: &Arc<ShardCell>,
        wanted: usize,
        now: Instant,
    ) -> Option<Self> {
        let permit = Arc::new(permits.acquire(cell.index, wanted, cell)?);
        Some(Self { permit, shard: cell.index, since: now })
    }

    pub(super) fn shared(&self) -> &Arc<Permit> {
        &self.permit
    }

    pub(super) fn into_permit(self) -> Option<Permit> {
        Arc::into_inner(self.permit)
    }

    /// Returns how long the permit may be reused for further calls. Returns zero if a ticket (a
    /// result that the listener will report later) shares the permit, or if releasing it is cheap.
    pub(super) fn time_slice(&self) -> Duration {
        if Arc::strong_count(&self.permit) > 1 { Duration::ZERO } else { self.permit.time_slice() }
    }

    pub(super) fn slice_left(&self, now: Instant) -> Duration {
        self.time_slice().saturating_sub(now.saturating_duration_since(self.since))
    }

    /// Returns whether the permit may be reused for another call of `shard`.
    pub(super) fn may_start(&self, shard: usize, now: Instant) -> bool {
        shard == self.shard && !self.slice_left(now).is_zero() && !self.permit.is_over_limit()
    }
}

#[cfg(test)]
mod tests {
    use keylane_source::SourceWaker;

    use super::*;
    use crate::config::Config;
    use crate::listener::{IntoListener, listen};
    use crate::outcome::Outcome;
    use crate::pipeline::route::order::lay_out;
    use crate::time::Clock;

    #[test]
    fn a_turn_needs_a_waiter_and_ends_with_its_time_a_ticket_or_a_lower_limit() {
        let (mut config, now) = (Config { shards: 3, ..Config::default() }, Clock.now());
        config.flow.concurrency_limit = Some(2);
        let factory = listen::each(|_, _| Ok(Outcome::Done)).into_factory().unwrap();
        let flow = factory.flow_control(&config, &SourceWaker::noop());
        let cells = lay_out(&config, false, &factory, &flow).cells;
        let acquire = |shard: usize| HeldPermit::acquire(&flow.permits, &cells[shard], 1, now);
        let (held, _other) = (acquire(0).unwrap(), acquire(1).unwrap());
        assert!(held.time_slice().is_zero());
        assert!(acquire(2).is_none());
        let renews = |shard, micros| held.may_start(shard, now + Duration::from_micros(micros));
        assert_eq!([renews(0, 199), renews(0, 200), renews(1, 0)], [true, false, false]);
        let ticket = Arc::clone(held.shared());
        assert!(!renews(0, 0));
        drop(ticket);
        flow.set_concurrency_limit(Some(1), now);
        assert!(!renews(0, 0));
    }
}
