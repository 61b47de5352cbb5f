//! Decides whether async calls that wait, for example on I/O, are short enough to serve tenants in
//! order of arrival. A state machine without clock or I/O.

use std::time::{Duration, Instant};

/// A call is short if it takes less than this duration multiplied by the number of concurrent
/// futures. With 1,000 futures that is 40 ms, which corresponds to 25,000 messages per second.
const TIME_PER_WORKER: Duration = Duration::from_micros(40);
const SHORT_MAX: Duration = Duration::from_millis(50);
const CHECK_INTERVAL: Duration = Duration::from_millis(10);

const VACANCIES_LAST: Duration = Duration::from_secs(1);

/// Fair order applies once this many consecutive checks have found too many long calls. A single
/// such check may be due to a pause of the whole process.
const LONG_CHECKS: u8 = 3;

/// Returns the duration below which a call is short.
pub(super) fn short_for(workers: usize) -> Duration {
    TIME_PER_WORKER.saturating_mul(u32::try_from(workers).unwrap_or(u32::MAX)).min(SHORT_MAX)
}

/// Tracks whether most of a shard's async calls are short.
#[derive(Debug)]
pub(super) struct ShortCalls {
    short: Duration,
    /// The most calls that the shard runs in order of arrival.
    calls_max: usize,
    shards: u32,
    checked_at: Instant,
    check_at: Instant,
    /// The short calls that have ended since the last check.
    ended: u32,
    long_checks: u8,
    /// The long calls that the last check has found.
    long_calls: usize,
    /// The number of short calls that have recently ended and were not replaced. A call may bypass
    /// the tenant table only by replacing such a call, so only calls that the table admits can
    /// raise concurrency. The table's limits thus also apply to a burst of hanging calls on a quiet
    /// consumer.
    vacancies: usize,
    vacancies_expire: Instant,
}

impl ShortCalls {
    /// Returns `None` if there are too few workers per shard.
    pub(in crate::pipeline::shard) fn new(
        (workers, shards): (usize, usize),
        now: Instant,
    ) -> Option<Self> {
        let short = short_for(workers);
        let calls_max = (workers - workers / 16) / shards;
        let new = Self {
            short,
            calls_max,
            shards: u32::try_from(shards).unwrap_or(u32::MAX),
            checked_at: now,
            check_at: now,
            ended: 0,
            long_checks: 0,
            long_calls: 0,
            vacancies: 0,
            vacancies_expire: now,
        };
        (calls_max >= 8).then_some(new)
    }

    /// If a check is due, returns the age from which a running call counts as long.
    pub(super) fn due_check(&self, now: Instant) -> Option<Duration> {
        (self.check_at <= now).then_some(self.short)
    }

    pub(super) fn check(&mut self, long_calls: usize, now: Instant) {
        let are_short = long_calls <= self.calls_max / 8 || self.has_full_rate(now);
        (self.checked_at, self.ended) = (now, 0);
        self.long_calls = long_calls;
        self.long_checks = if are_short { 0 } else { LONG_CHECKS.min(self.long_checks + 1) };
        self.check_at = now + CHECK_INTERVAL;
        if self.vacancies_expire <= now {
            (self.vacancies, self.vacancies_expire) = (0, now + VACANCIES_LAST);
        }
    }

    /// Returns whether the short calls alone reach the expected rate, however many other calls are
    /// long. In that case the long calls are ignored. A runtime that lacks CPU time does not poll
    /// its tasks evenly: most wait in its queue and look long, while a few run at full speed.
    /// Switching to fair order would then only cost more CPU time.
    fn has_full_rate(&self, now: Instant) -> bool {
        let elapsed = now.saturating_duration_since(self.checked_at).max(CHECK_INTERVAL);
        TIME_PER_WORKER.saturating_mul(self.ended).saturating_mul(self.shards) >= elapsed
    }

    pub(super) fn long_calls(&self) -> usize {
        self.long_calls
    }

    pub(super) fn are_mostly_short(&self) -> bool {
        self.long_checks < LONG_CHECKS
    }

    /// Returns the time of the next check if the number of `running` calls has reached the limit.
    /// No call may start before that check.
    pub(super) fn full_until(&self, running: usize) -> Option<Instant> {
        (self.are_mostly_short() && running >= self.calls_max).then_some(self.check_at)
    }

    pub(super) fn has_vacancy(&self) -> bool {
        self.vacancies > 0
    }

    pub(super) fn start_call(&mut self) {
        self.vacancies = self.vacancies.saturating_sub(1);
    }

    /// Returns whether the call was short.
    pub(super) fn end_call(&mut self, took: Duration) -> bool {
        let is_short = took < self.short;
        self.ended = self.ended.saturating_add(u32::from(is_short));
        self.vacancies += usize::from(is_short);
        is_short
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::Clock;

    #[test]
    fn it_needs_many_futures_and_few_long_calls() {
        let is_full = |running, long_calls, checks| {
            let mut calls = ShortCalls::new((1_000, 2), Clock.now()).unwrap();
            (0..checks).for_each(|_| calls.check(long_calls, Clock.now()));
            calls.full_until(running).is_some()
        };
        assert!(is_full(469, 58, 9) && !is_full(468, 58, 9));
        assert!(is_full(469, 59, 2) && !is_full(469, 59, 3));
        assert!(ShortCalls::new((128, 64), Clock.now()).is_none());
    }

    #[test]
    fn long_calls_do_not_count_while_calls_end_at_the_rate_of_short_ones() {
        let are_usual = |ended_per_check| {
            let start = Clock.now();
            let mut calls = ShortCalls::new((1_000, 2), start).unwrap();
            for check in 1..=9 {
                (0..ended_per_check).for_each(|_| _ = calls.end_call(Duration::ZERO));
                calls.check(400, start + CHECK_INTERVAL * check);
            }
            calls.are_mostly_short()
        };
        // Each of the two shards must finish half of 25,000 calls per second.
        assert!(are_usual(125) && !are_usual(124));
    }

    #[test]
    fn only_a_short_call_leaves_a_vacancy_and_that_expires() {
        let mut calls = ShortCalls::new((1_000, 2), Clock.now()).unwrap();
        calls.end_call(SHORT_MAX);
        assert!(!calls.has_vacancy());
        calls.end_call(SHORT_MAX / 2);
        assert!(calls.has_vacancy());
        calls.start_call();
        assert!(!calls.has_vacancy());
        calls.end_call(SHORT_MAX / 2);
        calls.check(0, Clock.now() + VACANCIES_LAST);
        assert!(!calls.has_vacancy());
    }
}
