//! The options of flow control.

use std::time::Duration;

use super::{HOUR, MILLISECOND, Shown, within};
use crate::error::Error;
use crate::time::LONGEST;

/// A rate limit in messages per second, enforced by a token bucket.
///
/// Within any `t` seconds, at most `burst + rate × t` messages are admitted. Retries count. A
/// [call per key](crate::listen::per_key) can exceed that by its messages, and later calls wait longer.
///
/// ```
/// let rate = keylane::Rate::per_second(500).burst(20);
/// let once_a_minute = keylane::Rate::per_second(1.0 / 60.0);
/// ```
#[derive(Debug, Clone, Copy, PartialEq)]
#[cfg_attr(feature = "serde", derive(serde::Deserialize), serde(deny_unknown_fields))]
pub struct Rate {
    pub(crate) per_second: f64,
    burst: Option<u32>,
}

impl Rate {
    /// Creates a limit of 0.000001 to one billion messages per second.
    pub fn per_second(messages: impl Into<f64>) -> Self {
        Self { per_second: messages.into(), burst: None }
    }

    /// Sets how many messages may be admitted at once after an idle period. Default: 100 ms worth
    /// of messages, rounded up; at least 1.
    #[must_use]
    pub fn burst(mut self, messages: u32) -> Self {
        self.burst = Some(messages);
        self
    }

    #[expect(clippy::cast_possible_truncation, reason = "the rate is at most a billion")]
    pub(crate) fn capacity(self) -> u32 {
        self.burst.unwrap_or((self.per_second / 10.0).ceil() as u32)
    }

    pub(crate) fn check_for_consumer(self) -> Result<(), Error> {
        self.check("rate_limit.per_second", "rate_limit.burst")
    }

    pub(crate) fn check_for_key(self) -> Result<(), Error> {
        self.check("key_rate_limit.per_second", "key_rate_limit.burst")
    }

    pub(super) fn check(self, per_second: &'static str, burst: &'static str) -> Result<(), Error> {
        within(per_second, self.per_second, 1e-6, 1e9)?;
        within(burst, self.capacity(), 1, u32::MAX)
    }
}

/// Suspends calls and the failure policy while the downstream service is unavailable.
///
/// The breaker opens when calls for more than one key or queue fail with no success in between.
/// While it is open, single messages probe the service, and no attempt is counted. The first
/// successful probe closes it. After timeouts or an outage of 2 s, concurrency rises in steps.
///
/// Poison messages that block every key look like an outage. So while nothing succeeds, the failure
/// policy gives up one message after [`give_up_after`](crate::FailurePolicy::give_up_after), or
/// without it after `stall_after`, and each further one after twice the previous wait. A message that
/// has returned [`Unavailable`](crate::Unavailable) is never given up in that way.
///
/// ```
/// # use std::time::Duration;
/// let breaker = keylane::CircuitBreaker::default().open_time_max(Duration::from_secs(3_600));
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CircuitBreaker {
    pub(crate) failures: u32,
    pub(crate) probe_interval: Duration,
    pub(crate) open_time_max: Option<Duration>,
}

impl Default for CircuitBreaker {
    fn default() -> Self {
        Self { failures: 20, probe_interval: Duration::from_millis(500), open_time_max: None }
    }
}

impl CircuitBreaker {
    /// Sets how many consecutive failed calls open the breaker. Default: 20; 2 to 1,000,000.
    ///
    /// The breaker also needs at least one failure for every four calls that are still running.
    /// Fewer failures suffice when a message would otherwise exhaust its retries.
    #[must_use]
    pub fn failures(mut self, calls: u32) -> Self {
        self.failures = calls;
        self
    }

    /// Sets the longest delay between a failed probe and the next one. The delay starts at 1 ms and
    /// doubles. Default: 500 ms; 1 ms to 1 h.
    #[must_use]
    pub fn probe_interval(mut self, interval: Duration) -> Self {
        self.probe_interval = interval;
        self
    }

    /// Sets the maximum time for which the breaker stays open. After that the failure policy
    /// applies, and the breaker does not open again before a call succeeds or no message is left.
    /// Default: no limit; 1 ms to 100 years.
    ///
    /// With this option, no message is given up while the consumer's breaker is open.
    #[must_use]
    pub fn open_time_max(mut self, time: Duration) -> Self {
        self.open_time_max = Some(time);
        self
    }

    pub(super) fn check(self) -> Result<(), Error> {
        within("circuit_breaker.failures", self.failures, 2, 1_000_000)?;
        time_within("circuit_breaker.probe_interval", Some(self.probe_interval), HOUR)?;
        time_within("circuit_breaker.open_time_max", self.open_time_max, LONGEST)
    }
}

/// The settings of [`adaptive_concurrency`](crate::ConsumerBuilder::adaptive_concurrency).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Adaptive {
    pub(crate) initial: usize,
}

impl Default for Adaptive {
    fn default() -> Self {
        Self { initial: 16 }
    }
}

impl Adaptive {
    /// Sets the initial concurrency limit, which is still capped by the ceiling. Default: 16; 1 to
    /// 1,000,000.
    ///
    /// While messages are waiting, the limit doubles once per call duration, until latency rises.
    #[must_use]
    pub fn initial(mut self, calls: usize) -> Self {
        self.initial = calls;
        self
    }
}

/// The settings of [`dead_letter_budget`](crate::ConsumerBuilder::dead_letter_budget): a token
/// bucket that successes fill. Each message that the failure policy dead-letters or skips takes a
/// token.
///
/// *Invalid* messages are those that are [rejected](crate::Outcome::Reject),
/// [malformed](crate::Outcome::Malformed) or unroutable. They have a bucket of the same size for
/// each topic and one for the consumer, which time does not refill. A process therefore gives up at
/// most `burst` of them, plus a tenth of its successes. If such messages block every key,
/// [`Consumer::lift_dead_letter_budget`](crate::Consumer::lift_dead_letter_budget) releases them.
///
/// ```
/// let budget = keylane::DeadLetterBudget::default().share(0.05).burst(100);
/// ```
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct DeadLetterBudget {
    pub(crate) share: f64,
    pub(crate) invalid_share: f64,
    pub(crate) burst: u32,
    pub(crate) interval: Duration,
    pub(crate) malformed: bool,
}

impl Default for DeadLetterBudget {
    fn default() -> Self {
        Self {
            share: 0.01,
            invalid_share: 0.1,
            burst: 20,
            interval: Duration::from_secs(10),
            malformed: true,
        }
    }
}

impl DeadLetterBudget {
    /// Sets the tokens that each successful message adds to each bucket: 0 to 1. Default: 0.01, and
    /// 0.1 for invalid messages, which is enough while up to about 8 % of a topic are invalid.
    #[must_use]
    pub fn share(mut self, share: f64) -> Self {
        self.share = share;
        self.invalid_share = share;
        self
    }

    /// Sets the size of the bucket, which starts full. Default: 20; at least 1.
    #[must_use]
    pub fn burst(mut self, messages: u32) -> Self {
        self.burst = messages;
        self
    }

    /// Sets the interval at which one token is added even without any success, so that poison
    /// messages are dead-lettered even on an idle topic. Default: 10 s; 1 ms to 24 h.
    #[must_use]
    pub fn interval(mut self, interval: Duration) -> Self {
        self.interval = interval;
        self
    }

    /// Sets whether the budget applies to [malformed](crate::Outcome::Malformed) messages. With
    /// `false` each is dead-lettered at once, even if the whole topic is undecodable. Default:
    /// `true`.
    #[must_use]
    pub fn malformed(mut self, applies: bool) -> Self {
        self.malformed = applies;
        self
    }

    fn check(self) -> Result<(), Error> {
        if !(0.0..=1.0).contains(&self.share) {
            return Err(Error::config("dead_letter_budget.share", self.share, "0 to 1"));
        }
        within("dead_letter_budget.burst", self.burst, 1, u32::MAX)?;
        time_within("dead_letter_budget.interval", Some(self.interval), 24 * HOUR)
    }
}

/// The flow-control options.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) struct FlowConfig {
    pub(crate) call_timeout: Option<Duration>,
    pub(crate) expire_tickets: bool,
    pub(crate) concurrency_limit: Option<usize>,
    pub(crate) rate_limit: Option<Rate>,
    pub(crate) key_rate_limit: Option<Rate>,
    pub(crate) circuit_breaker: Option<CircuitBreaker>,
    pub(crate) dead_key_after: Option<u32>,
    pub(crate) dead_letter_budget: Option<DeadLetterBudget>,
    pub(crate) adaptive: Option<Adaptive>,
}

impl FlowConfig {
    /// Returns whether a limit applies to the consumer as a whole.
    pub(crate) fn has_limit(&self) -> bool {
        self.concurrency_limit.is_some() || self.rate_limit.is_some() || self.adaptive.is_some()
    }

    /// Returns the circuit breaker's settings. Adaptive concurrency implies the default breaker,
    /// because the adaptive limit relies on a breaker during an outage.
    pub(crate) fn breaker(&self) -> Option<CircuitBreaker> {
        self.circuit_breaker.or(self.adaptive.map(|_| CircuitBreaker::default()))
    }

    pub(super) fn check(&self, limits_failures: bool) -> Result<(), Error> {
        time_within("call_timeout", self.call_timeout, 24 * HOUR)?;
        if self.expire_tickets && self.call_timeout.is_none() {
            return Err(Error::config("expire_tickets", true, "only together with call_timeout"));
        }
        if self.concurrency_limit == Some(0) {
            return Err(Error::config("concurrency_limit", 0, "1 up to shards or open_max"));
        }
        self.rate_limit.map_or(Ok(()), Rate::check_for_consumer)?;
        self.key_rate_limit.map_or(Ok(()), Rate::check_for_key)?;
        self.circuit_breaker.map_or(Ok(()), CircuitBreaker::check)?;
        self.dead_letter_budget.map_or(Ok(()), DeadLetterBudget::check)?;
        if let Some(adaptive) = self.adaptive {
            within("adaptive_concurrency.initial", adaptive.initial, 1, 1_000_000)?;
        }
        let Some(messages) = self.dead_key_after else { return Ok(()) };
        within("dead_key_after", messages, 1, u32::MAX)?;
        if !limits_failures {
            let value = format!("{messages} with unlimited retries");
            let allowed = "a failure policy with attempts_max or give_up_after";
            return Err(Error::config("dead_key_after", value, allowed));
        }
        Ok(())
    }
}

/// The upper bound of the concurrency limit, and the name of the option that sets it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Ceiling {
    pub(crate) option: &'static str,
    pub(crate) calls: usize,
}

impl Ceiling {
    pub(crate) fn check(self, limit: usize) -> Result<(), Error> {
        let Self { option, calls } = self;
        if (1..=calls).contains(&limit) {
            return Ok(());
        }
        let allowed = format!("1..={calls}; for more, raise the option {option}");
        Err(Error::config("concurrency_limit", limit, allowed))
    }
}

pub(super) fn time_within(
    option: &'static str,
    time: Option<Duration>,
    max: Duration,
) -> Result<(), Error> {
    time.map_or(Ok(()), |time| within(option, Shown(time), Shown(MILLISECOND), Shown(max)))
}
