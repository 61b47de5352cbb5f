//! Serves an async listener in order of arrival while its calls are short, and it has many futures.
//!
//! Such a consumer finishes tens of thousands of messages per second, so it works off what it could read
//! ahead within about a second. Reading ahead would cost more CPU time than the calls: every message
//! would be copied, and would have left the cache by its turn.
//!
//! Messages then stay in `pending` until a call can start. Each still passes through its tenant's
//! backlog and is admitted by the tenant table, so limits, holds and breakers apply as usual.

use std::time::{Duration, Instant};

use super::Shard;
use super::fill::Fill;

/// The time per future within which most calls have to end: 20 ms with 1,000 futures, which is
/// 50,000 messages per second.
const TIME_PER_WORKER: Duration = Duration::from_micros(20);
const SHORT_MAX: Duration = Duration::from_millis(50);
const CHECK_INTERVAL_MIN: Duration = Duration::from_millis(5);

/// Calls have to be long in so many checks in a row. One may be due to a pause of the whole process.
const LONG_CHECKS: u8 = 4;

/// While tenants have other work, one in so many calls takes a pending message in. Backlogs then
/// shrink, and retries cannot starve new messages.
const INTAKE_EVERY: u64 = 4;

/// Whether a shard serves in order of arrival. A state machine without clock or I/O.
#[derive(Debug, Default)]
pub(super) struct ArrivalOrder {
    check_at: Option<Instant>,
    /// The most calls that the shard then runs. `None`: it reads ahead, and serves in fair order.
    calls_max: Option<usize>,
    long_checks: u8,
}

impl ArrivalOrder {
    fn is_due(&self, now: Instant) -> bool {
        self.check_at.is_none_or(|at| at <= now)
    }

    /// `older_than` counts the shard's running calls.
    fn check(
        &mut self,
        (workers, shards): (usize, usize),
        older_than: impl FnOnce(Duration) -> usize,
        now: Instant,
    ) {
        let short = TIME_PER_WORKER.saturating_mul(u32::try_from(workers).unwrap_or(u32::MAX));
        let short = short.min(SHORT_MAX);
        // With the rest free, the table denies a worker only to a tenant that has half of them.
        let calls_max = (workers - workers / 16) / shards;
        let are_short = older_than(short) <= calls_max / 8;
        self.long_checks = if are_short { 0 } else { LONG_CHECKS.min(self.long_checks + 1) };
        self.calls_max = (calls_max >= 8 && self.long_checks < LONG_CHECKS).then_some(calls_max);
        self.check_at = Some(now + CHECK_INTERVAL_MIN.max(short / 2));
    }
}

impl Shard {
    /// Decides anew, if that is due.
    pub(super) fn check_arrival_order(&mut self, now: Instant) {
        let Self { flow: Some(flow), tenants: Some(queues), in_flight, .. } = self else { return };
        let waits = self.settings.per_message && self.scheduler.pace().messages() == 1;
        let may = self.settings.has_futures && waits && !flow.shared.is_metered();
        let table = flow.shared.tenants.as_ref().filter(|_| may);
        match table.and_then(|table| table.workers_in_arrival_order()) {
            None => queues.arrival_order = ArrivalOrder::default(),
            Some(layout) if queues.arrival_order.is_due(now) => {
                let older_than =
                    |age| in_flight.calls().filter(|(_, since)| now >= *since + age).count();
                queues.arrival_order.check(layout, older_than, now);
            }
            Some(_) => {}
        }
    }

    pub(super) fn serves_in_arrival_order(&self) -> bool {
        self.tenants.as_ref().is_some_and(|queues| queues.arrival_order.calls_max.is_some())
    }

    /// If the shard waits for one of its calls to end: when it checks whether they are still short.
    pub(super) fn awaits_own_calls(&self) -> Option<Instant> {
        let order = &self.tenants.as_ref()?.arrival_order;
        order.check_at.filter(|_| order.calls_max.is_some_and(|most| self.running() >= most))
    }

    pub(super) fn fill_in_arrival_order(&mut self, fill: &mut Fill<'_>) {
        if self.in_flight.calls_started().is_multiple_of(INTAKE_EVERY) {
            self.sort_some_by_tenant(1, fill.now);
        }
        self.fill_by_tenant(fill);
        while fill.call.is_empty() && self.intake.pending_messages() > 0 {
            self.sort_some_by_tenant(1, fill.now);
            self.fill_by_tenant(fill);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::Clock;

    #[test]
    fn it_needs_many_futures_and_few_long_calls() {
        let calls_max = |layout, long_calls, checks| {
            let mut order = ArrivalOrder::default();
            (0..checks).for_each(|_| order.check(layout, |_| long_calls, Clock.now()));
            order.calls_max
        };
        assert_eq!(calls_max((1_000, 2), 58, 9), Some(469));
        assert_eq!(calls_max((1_000, 2), 59, 3), Some(469));
        assert_eq!(calls_max((1_000, 2), 59, 4), None);
        assert_eq!(calls_max((128, 64), 0, 1), None);
    }
}
