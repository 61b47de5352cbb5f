//! How the tenant table treats [independent topics](IndependentTopic).

use std::time::{Duration, Instant};

use super::TenantTable;
use crate::config::{Calls, Config, Exhausted, IndependentTopic, Limits, Rate};
use crate::control::CallUsage;
use crate::pipeline::shared::tenant::Tenant;

/// An independent topic's own workers.
#[derive(Debug, Clone, Copy)]
pub(super) struct Share {
    workers: usize,
    needs_admission: bool,
    is_unbatched: bool,
    rate: Option<Rate>,
    /// This member's share of its group's calls, which can be zero.
    cap: usize,
    usage: CallUsage,
}

impl Share {
    pub(super) fn of(topic: &IndependentTopic) -> Self {
        Self {
            workers: topic.workers,
            needs_admission: topic.needs_admission(),
            is_unbatched: topic.calls == Calls::Each,
            rate: topic.rate_limit,
            cap: usize::MAX,
            usage: CallUsage::default(),
        }
    }

    pub(super) fn workers(self) -> usize {
        self.workers.min(self.cap)
    }

    pub(super) fn record_usage(&mut self, running: usize, has_waiters: bool) {
        self.usage.record(running, has_waiters && running >= self.cap);
    }

    /// Returns the topic's limits, which rules can override.
    pub(super) fn limits(self, defaults: Limits) -> Limits {
        Limits { rate: self.rate.map(Some).or(defaults.rate), ..defaults }
    }

    /// Returns the size of a call for which a shard has requested this many `messages`.
    pub(super) fn call_size(self, messages: usize) -> usize {
        if self.is_unbatched { 1 } else { messages }
    }

    /// Returns whether the table has to admit each call. It does not count short calls that bypass
    /// it, so it takes over once long calls use half of the share.
    pub(super) fn needs_admission(self, running: usize) -> bool {
        self.needs_admission || 2 * running > self.workers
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

    /// Caps a topic's concurrent calls, and returns how many are running.
    pub(crate) fn cap_calls(&self, topic: &str, calls: usize, now: Instant) -> usize {
        self.update(&self.named(topic.as_bytes()), now, |account, _, _| {
            if let Some(share) = &mut account.share {
                share.cap = calls;
            }
            account.usage.running()
        })
    }

    pub(crate) fn take_call_usage(&self, topic: &str, now: Instant) -> CallUsage {
        self.update(&self.named(topic.as_bytes()), now, |account, _, _| {
            account.share.as_mut().map(|share| std::mem::take(&mut share.usage)).unwrap_or_default()
        })
    }

    /// Returns how long the tenant's breaker has been open in total.
    pub(in crate::pipeline::flow) fn open_time(&self, tenant: &Tenant, now: Instant) -> Duration {
        let state = self.state.lock();
        state.accounts.get(&tenant.id()).map_or(Duration::ZERO, |account| account.open_time(now))
    }
}
