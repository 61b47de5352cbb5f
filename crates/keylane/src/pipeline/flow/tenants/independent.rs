//! How the tenant table treats [independent topics](IndependentTopic).

use std::time::{Duration, Instant};

use super::TenantTable;
use crate::config::{Config, Exhausted, IndependentTopic};
use crate::pipeline::shared::tenant::Tenant;

/// An independent topic's own workers.
#[derive(Debug, Clone, Copy)]
pub(super) struct Share {
    workers: usize,
    is_exact: bool,
    is_unbatched: bool,
}

impl Share {
    pub(super) fn of(topic: &IndependentTopic) -> Self {
        Self {
            workers: topic.workers,
            is_exact: topic.is_limit_exact,
            is_unbatched: topic.is_unbatched,
        }
    }

    pub(super) fn workers(self) -> usize {
        self.workers
    }

    /// Returns the size of a call for which a shard has requested this many `messages`.
    pub(super) fn call_size(self, messages: usize) -> usize {
        if self.is_unbatched { 1 } else { messages }
    }

    /// Returns whether the table has to admit each call. It does not count short calls that bypass
    /// it, so it takes over once long calls use half of the share.
    pub(super) fn needs_admission(self, running: usize) -> bool {
        self.is_exact || 2 * running > self.workers
    }
}

/// Returns when the messages of a tenant that is down are dead-lettered or skipped, if ever.
pub(super) fn abandon_after(config: &Config) -> Option<Duration> {
    // One tenant's outage must not stop the consumer. And the successes of other topics do not show
    // that an independent topic's service is gone for good.
    let is_kept = config.failure.exhausted == Exhausted::Stop || config.has_independent_topics();
    if is_kept { None } else { config.failure.give_up_after }
}

impl TenantTable {
    /// Creates the accounts at the start, so that no first call can bypass an exact limit.
    pub(super) fn add_independent_topics(&self) {
        let mut state = self.state.lock();
        for topic in state.independent.clone().iter() {
            state.update(&self.named(topic.name.as_bytes()), |_, _, _| ());
        }
    }

    /// Returns how long the tenant's breaker has been open in total.
    pub(in crate::pipeline::flow) fn open_time(&self, tenant: &Tenant, now: Instant) -> Duration {
        let state = self.state.lock();
        state.accounts.get(&tenant.id()).map_or(Duration::ZERO, |account| account.open_time(now))
    }
}
