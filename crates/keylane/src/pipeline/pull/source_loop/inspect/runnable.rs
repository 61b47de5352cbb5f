//! Estimates how many waiting messages could run now if there were more workers.

use super::SourceLoop;
use crate::control::TenantState;
use crate::metrics::{BreakerState, Metrics};
use crate::pipeline::shard::TenantLoads;
use crate::pipeline::shared::tenant::Tenant;

impl SourceLoop {
    pub(super) fn runnable(&self, metrics: &Metrics, tenants: &TenantLoads) -> u64 {
        if metrics.paused
            || metrics.flow.held_for.is_some()
            || metrics.flow.breaker != BreakerState::Closed
            || self.flow().is_throttled()
        {
            return 0;
        }
        let is_served = |tenant: &Tenant| {
            tenants
                .get(&tenant.id())
                .is_none_or(|(_, it)| it.state <= TenantState::Limited && !it.is_at_own_limit)
        };
        let of_shards = self.shards.iter().map(|cell| {
            let incoming = cell.waiting() + self.router.overflow_of(cell.index);
            cell.shard.lock().runnable(incoming, self.config.routing().is_some(), is_served) as u64
        });
        let admitted = of_shards.sum::<u64>().min(metrics.in_flight);
        let read = metrics.queues.iter().filter(|queue| !queue.paused_by_request);
        let ahead: u64 =
            read.filter_map(|it| it.unfinished?.checked_sub(it.in_flight + it.delayed)).sum();
        // The keys of unadmitted messages are unknown, so estimate their runnable fraction from the
        // messages that wait in the shards. Running messages are left out, because they would
        // dominate the estimate if few messages are in flight.
        let running = metrics.shards.iter().map(|shard| shard.running).sum();
        let waiting = metrics.in_flight.saturating_sub(running).max(admitted);
        admitted + ahead.saturating_mul(admitted) / waiting.max(1)
    }
}
