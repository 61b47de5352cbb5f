//! Decides whether and when to retry after a failed attempt. The decision is a pure function of the
//! policy, the attempts and a random number.

use std::time::Duration;

use crate::config::{Exhausted, FailurePolicy};
use crate::time::LONGEST;

/// The retry policy for the engine's own requests, such as lookups and commits. The option
/// `failure` applies only to messages: its backoff may be an hour, which would stall a queue.
pub(crate) const INTERNAL_RETRY_POLICY: FailurePolicy = FailurePolicy {
    backoff_first: Duration::from_millis(100),
    backoff_max: Duration::from_secs(3),
    jitter: 0.2,
    attempts_max: None,
    give_up_after: None,
    exhausted: Exhausted::Stop,
};

/// The bounds on the interval at which a malformed message checks whether the dead-letter budget
/// has room. At the upper bound, a queue's waiting messages also take turns to call the listener.
/// If they block every key, only a call can show that the cause is gone.
const MALFORMED_CHECK_MIN: Duration = Duration::from_millis(20);
pub(crate) const MALFORMED_CHECK_MAX: Duration = Duration::from_secs(10);

/// Returns the time until a malformed message's next check. Within the bounds, it equals the time
/// that the message has `waited`. At the upper bound it is random, so that a queue's turns go to
/// different messages.
pub(crate) fn malformed_delay(waited: Duration, random: &mut Random) -> Duration {
    if waited < MALFORMED_CHECK_MAX {
        return waited.max(MALFORMED_CHECK_MIN);
    }
    MALFORMED_CHECK_MAX.mul_f64(1.0 - random.fraction() / 2.0)
}

/// The decision after a failed attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Retry {
    /// Retry after this delay.
    Again(Duration),
    /// The message has reached its limit of attempts or of time.
    Exhausted,
}

impl Retry {
    pub(crate) fn delay(self) -> Option<Duration> {
        let Self::Again(delay) = self else { return None };
        Some(delay)
    }
}

impl FailurePolicy {
    /// Decides what follows the failure of attempt number `attempts`. `failing_for` is the time
    /// since the first failure, and `requested_delay` is the delay that the listener requested.
    pub(crate) fn next(
        &self,
        attempts: u32,
        failing_for: Duration,
        requested_delay: Option<Duration>,
        random: &mut Random,
    ) -> Retry {
        if self.limit().is_some_and(|limit| attempts >= limit.get()) {
            return Retry::Exhausted;
        }
        let delay = requested_delay.unwrap_or_else(|| self.delay(attempts, random)).min(LONGEST);
        match self.give_up_after {
            Some(most) if failing_for >= most => Retry::Exhausted,
            Some(most) => Retry::Again(delay.min(most - failing_for)),
            None => Retry::Again(delay),
        }
    }

    /// Returns the backoff after this many consecutive failures, counted from one.
    pub(crate) fn delay(&self, failures: u32, random: &mut Random) -> Duration {
        let doublings = failures.saturating_sub(1).min(31);
        let delay = self.backoff_first.saturating_mul(1 << doublings).min(self.backoff_max);
        self.with_jitter(delay, random)
    }

    /// Returns the backoff of a message whose attempts are not counted. The backoff is the initial
    /// delay plus the time spent failing so far, so it still grows exponentially.
    pub(crate) fn delay_after(&self, failing_for: Duration, random: &mut Random) -> Duration {
        let delay = self.backoff_first.saturating_add(failing_for).min(self.backoff_max);
        self.with_jitter(delay, random)
    }

    fn with_jitter(&self, delay: Duration, random: &mut Random) -> Duration {
        delay.mul_f64(1.0 + self.jitter * (2.0 * random.fraction() - 1.0))
    }
}

/// A small, non-cryptographic random number generator (SplitMix64, Steele et al. 2014).
#[derive(Debug, Clone)]
pub(crate) struct Random(u64);

impl Random {
    pub(crate) fn new(seed: u64) -> Self {
        Self(seed)
    }

    /// Returns a number in `0..end`, or 0 if `end` is 0.
    #[expect(clippy::cast_possible_truncation, reason = "it is below `end`")]
    pub(crate) fn below(&mut self, end: usize) -> usize {
        (self.fraction() * end as f64) as usize
    }

    /// Returns a number in `0.0..1.0`.
    pub(crate) fn fraction(&mut self) -> f64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        ((z ^ (z >> 31)) >> 11) as f64 / (1_u64 << 53) as f64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn policy() -> FailurePolicy {
        FailurePolicy::default().backoff(100 * MS, 30_000 * MS).jitter(0.0)
    }

    #[test]
    fn delays_double_up_to_the_cap() {
        let delays = [1, 2, 3, 9, 10, u32::MAX].map(|n| policy().delay(n, &mut Random::new(1)));
        assert_eq!(delays, [100 * MS, 200 * MS, 400 * MS, 25_600 * MS, 30_000 * MS, 30_000 * MS]);
    }

    #[test]
    fn jitter_stays_inside_its_share_and_varies() {
        let policy = policy().jitter(0.2);
        let mut random = Random::new(7);
        let delays: Vec<_> = (0..100).map(|_| policy.delay(1, &mut random)).collect();
        assert!(delays.iter().all(|delay| (80 * MS..=120 * MS).contains(delay)), "{delays:?}");
        assert!(delays.iter().any(|&delay| delay < 90 * MS));
        assert!(delays.iter().any(|&delay| delay > 110 * MS));
    }

    #[test]
    fn the_limit_counts_all_attempts() {
        let policy = policy().attempts_max(3);
        let mut random = Random::new(1);
        let mut next = |attempts, requested_delay| {
            policy.next(attempts, 900 * MS, requested_delay, &mut random)
        };
        assert_eq!(next(2, None), Retry::Again(200 * MS));
        assert_eq!(next(3, None), Retry::Exhausted);
        assert_eq!(next(2, Some(5 * MS)), Retry::Again(5 * MS));
    }

    #[test]
    fn the_last_attempt_starts_at_the_deadline() {
        let policy = policy().give_up_after(1_000 * MS);
        let mut random = Random::new(1);
        let mut next = |failing_for, requested_delay| {
            policy.next(2, failing_for, requested_delay, &mut random)
        };
        assert_eq!(next(800 * MS, None), Retry::Again(200 * MS));
        assert_eq!(next(950 * MS, None), Retry::Again(50 * MS));
        assert_eq!(next(1_000 * MS, None), Retry::Exhausted);
        assert_eq!(next(Duration::ZERO, Some(2_000 * MS)), Retry::Again(1_000 * MS));
    }
}
