//! The successes and failures of each topic. They outlast rebalances.
//!
//! Topics often have different downstream services, so one topic's successes do not show that
//! another topic's messages are at fault. The atomics are relaxed, because a stale value only makes
//! a failed message wait until its next check.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use parking_lot::Mutex;

use super::claim::Waiters;
use super::tenant::TenantId;

/// All topics that a consumer has read.
#[derive(Debug)]
pub(crate) struct Topics {
    origin: Instant,
    by_name: Mutex<BTreeMap<Box<str>, Arc<Topic>>>,
    waiters: Arc<Waiters>,
}

impl Topics {
    pub(crate) fn new(now: Instant) -> Self {
        Self { origin: now, by_name: Mutex::default(), waiters: Arc::default() }
    }

    /// Returns each topic's index and successes.
    pub(crate) fn successes(&self) -> Vec<(usize, u64)> {
        self.by_name.lock().values().map(|topic| (topic.index, topic.successes())).collect()
    }

    pub(crate) fn get(&self, name: &str) -> Arc<Topic> {
        let mut by_name = self.by_name.lock();
        if let Some(topic) = by_name.get(name) {
            return Arc::clone(topic);
        }
        let topic = Arc::new(Topic {
            index: by_name.len(),
            origin: self.origin,
            successes: AtomicU64::new(0),
            failures: AtomicU64::new(0),
            worked_at: AtomicU64::new(0),
            streak: Mutex::new(None),
            waiters: Waiters::default(),
            consumer_waiters: Arc::clone(&self.waiters),
        });
        by_name.insert(name.into(), Arc::clone(&topic));
        topic
    }
}

/// One topic's record. Every shard writes it, so it has its own cache lines.
#[derive(Debug)]
#[repr(align(128))]
pub(crate) struct Topic {
    index: usize,
    origin: Instant,
    successes: AtomicU64,
    failures: AtomicU64,
    /// The latest start of a successful call, in nanoseconds since `origin`.
    worked_at: AtomicU64,
    streak: Mutex<Option<Streak>>,
    waiters: Waiters,
    consumer_waiters: Arc<Waiters>,
}

/// Consecutive failures. A success that starts after `since` ends them.
#[derive(Debug)]
struct Streak {
    since: Instant,
    first_key: u64,
    first_tenant: Option<TenantId>,
    spans_keys: bool,
    spans_tenants: bool,
}

impl Topic {
    /// Returns the topic's number. A consumer numbers its topics from zero.
    pub(crate) fn index(&self) -> usize {
        self.index
    }

    pub(crate) fn successes(&self) -> u64 {
        self.successes.load(Ordering::Relaxed)
    }

    /// Returns the failed attempts that were reported to flow control.
    pub(crate) fn failures(&self) -> u64 {
        self.failures.load(Ordering::Relaxed)
    }

    pub(crate) fn count_failure(&self) {
        self.failures.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the messages that wait for a token: those of the topic, then all of the consumer.
    pub(crate) fn waiters(&self) -> [&Waiters; 2] {
        [&self.waiters, &self.consumer_waiters]
    }

    #[inline]
    fn nanos(&self, at: Instant) -> u64 {
        u64::try_from(at.saturating_duration_since(self.origin).as_nanos()).unwrap_or(u64::MAX)
    }

    #[inline]
    pub(crate) fn record_successes(&self, messages: usize, started: Instant) {
        self.successes.fetch_add(messages as u64, Ordering::Relaxed);
        self.worked_at.fetch_max(self.nanos(started), Ordering::Relaxed);
    }

    /// Returns whether a call of this topic has started after `since`, and succeeded.
    pub(crate) fn has_worked_since(&self, since: Instant) -> bool {
        self.worked_at.load(Ordering::Relaxed) > self.nanos(since)
    }

    /// Records a failure of a message, unless the topic has worked since its `first_failure`.
    pub(crate) fn record_failure(
        &self,
        key: u64,
        tenant: Option<TenantId>,
        first_failure: Instant,
        now: Instant,
    ) {
        if self.has_worked_since(first_failure) {
            return;
        }
        let mut streak = self.streak.lock();
        streak.take_if(|streak| self.has_worked_since(streak.since));
        let streak = streak.get_or_insert(Streak {
            since: now,
            first_key: key,
            first_tenant: tenant,
            spans_keys: false,
            spans_tenants: false,
        });
        streak.spans_keys |= key != streak.first_key;
        streak.spans_tenants |= tenant != streak.first_tenant;
    }

    /// Returns since when calls have failed without a success, if they are of several keys. A tenant
    /// that is down explains the failures of its own keys, so for its messages another tenant has to
    /// fail too.
    pub(crate) fn failing_since(&self, is_tenant_down: bool) -> Option<Instant> {
        let streak = self.streak.lock();
        let streak = streak.as_ref()?;
        let is_wide = if is_tenant_down { streak.spans_tenants } else { streak.spans_keys };
        (is_wide && !self.has_worked_since(streak.since)).then_some(streak.since)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::time::Clock;

    #[test]
    fn failures_span_keys_or_tenants_until_a_later_call_succeeds() {
        let start = Clock.now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let topic = Topics::new(start).get("orders");
        let several = || [false, true].map(|is_down| topic.failing_since(is_down).is_some());
        topic.record_failure(1, Some(7), at(2), at(2));
        topic.record_failure(1, Some(7), at(2), at(3));
        assert_eq!(several(), [false, false]);
        topic.record_failure(2, Some(7), at(3), at(3));
        assert_eq!(several(), [true, false]);
        topic.record_failure(3, Some(8), at(3), at(3));
        topic.record_successes(1, at(1));
        assert_eq!(several(), [true, true], "the call started before the failures");
        topic.record_successes(1, at(4));
        topic.record_failure(1, Some(7), at(2), at(5));
        topic.record_failure(4, Some(8), at(5), at(5));
        assert_eq!(several(), [false, false], "key 1 has failed while the topic worked");
    }
}
