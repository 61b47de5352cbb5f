//! A time during which no call starts, because the listener has asked for it. A state machine without
//! clock or I/O.

use std::time::{Duration, Instant};

use crate::pipeline::shared::tenant::TenantId;

pub(super) const DELAY_MAX: Duration = Duration::from_secs(24 * 3_600);

/// The hold of one tenant, or of a whole consumer.
#[derive(Debug, Default)]
pub(super) struct Hold {
    period: Option<Period>,
    /// The end of the hold that throttled keys have [agreed](super::agreement) on.
    inferred_until: Option<Instant>,
}

#[derive(Debug, Clone, Copy)]
struct Period {
    until: Instant,
    /// The end as it was last reported.
    reported: Instant,
}

impl Hold {
    /// Holds for `delay`, unless a longer hold is in force. Returns the delay if it should be reported.
    ///
    /// The calls that were running when a hold began repeat it, each a little later. So an extension
    /// is reported only if it doubles what was left.
    pub(super) fn extend(&mut self, delay: Duration, now: Instant) -> Option<Duration> {
        let delay = delay.min(DELAY_MAX);
        let until = now + delay;
        let Some(period) = self.period.as_mut().filter(|period| now < period.until) else {
            self.period = Some(Period { until, reported: until });
            return Some(delay);
        };
        period.until = period.until.max(until);
        if delay <= 2 * period.reported.saturating_duration_since(now) {
            return None;
        }
        period.reported = until;
        Some(delay)
    }

    /// Holds for `delay`, unless that is refuted. Returns whether this begins a hold.
    pub(super) fn infer(&mut self, delay: Duration, now: Instant) -> bool {
        let begins = self.until(now).is_none();
        self.inferred_until = self.inferred_until.max(Some(now + delay));
        begins
    }

    /// Ends only an inferred hold. Returns whether it was in force.
    pub(super) fn refute(&mut self, now: Instant) -> bool {
        self.inferred_until.take().is_some_and(|until| now < until)
    }

    /// Returns whether it was in force.
    pub(super) fn release(&mut self, now: Instant) -> bool {
        std::mem::take(self).until(now).is_some()
    }

    /// Its end, if it is in force.
    pub(super) fn until(&self, now: Instant) -> Option<Instant> {
        self.period.map(|period| period.until).max(self.inferred_until).filter(|until| now < *until)
    }

    /// The time that is left of it, if it is in force.
    pub(super) fn left(&self, now: Instant) -> Option<Duration> {
        self.until(now).map(|until| until - now)
    }
}

/// Counts an operator's releases.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Releases {
    count: u64,
    last_tenant: Option<TenantId>,
}

impl Releases {
    pub(super) fn add(&mut self, tenant: Option<TenantId>) {
        *self = Self { count: self.count + 1, last_tenant: tenant };
    }

    /// `None` if the releases since then may concern any tenant.
    pub(crate) fn only_tenant_since(self, before: Self) -> Option<TenantId> {
        self.last_tenant.filter(|_| self.count == before.count + 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::Clock;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn a_refutation_leaves_the_listeners_own_hold() {
        let (mut hold, now) = (Hold::default(), Clock.now());
        assert!(hold.infer(60 * SECOND, now));
        hold.extend(30 * SECOND, now);
        assert_eq!(hold.left(now), Some(60 * SECOND));
        assert!(hold.refute(now));
        assert_eq!(hold.left(now), Some(30 * SECOND));
    }

    #[test]
    fn the_longest_hold_applies_and_only_news_is_reported() {
        let (mut hold, start) = (Hold::default(), Clock.now());
        assert_eq!(hold.extend(5 * SECOND, start), Some(5 * SECOND));
        assert_eq!(hold.extend(5 * SECOND, start + SECOND), None);
        assert_eq!(hold.extend(SECOND, start + SECOND), None);
        assert_eq!(hold.left(start + SECOND), Some(5 * SECOND));
        assert_eq!(hold.extend(Duration::MAX, start + SECOND), Some(DELAY_MAX));
        assert!(hold.release(start + SECOND));
        assert_eq!(hold.until(start + SECOND), None);
        assert!(!hold.release(start + SECOND));
    }
}
