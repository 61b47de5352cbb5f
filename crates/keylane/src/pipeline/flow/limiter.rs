//! The limits of one *scope*, which is a consumer or a tenant: its rate limit, its hold (a
//! requested pause of calls), its [detection of throttling](super::agreement), and its breaker. A
//! state machine without clock or I/O.
//!
//! Each part allows some number of further calls, and the smallest number is the scope's *room*.
//! The limiter's owner applies the concurrency limit, because it counts the running calls.

use std::time::{Duration, Instant};

use super::agreement::Agreement;
use super::breaker::Breaker;
use super::evidence::SuccessHistory;
use super::hold::Hold;
use super::lease::Spare;
use super::rate::RateLimit;
use crate::config::{CircuitBreaker, Rate};

/// The limits of one scope. The larger parts are boxed, because most tenants do not need them.
#[derive(Debug, Default)]
pub(super) struct Limiter {
    rate: Option<Box<RateLimit>>,
    hold: Hold,
    agreement: Agreement,
    breaker: Option<Box<Breaker>>,
    /// Whether a call may take more tokens than the bucket has. Otherwise a low rate would limit a call
    /// per key to one message.
    gives_credit: bool,
}

/// The allowance that a limiter has granted to one call.
#[derive(Debug, Clone, Copy)]
pub(super) struct Taken {
    pub(super) messages: usize,
    pub(super) is_probe: bool,
}

/// The result of a throttled call that confirms that all calls must be paused.
#[derive(Debug, Clone, Copy)]
pub(super) enum InferredHold {
    Begins(Duration),
    Continues,
}

impl Limiter {
    /// Returns how many more calls may start.
    pub(super) fn room(&self, now: Instant) -> usize {
        self.quota(now).min(self.tokens(now).unwrap_or(usize::MAX))
    }

    /// Returns how many more calls may start, considering holds, the probes after throttled calls,
    /// and the breaker. Ignores the rate limit.
    fn quota(&self, now: Instant) -> usize {
        let quotas = [
            self.held_until(now).map(|_| 0),
            self.agreement.quota(now).map(|(calls, _)| calls),
            self.probe_at().map(|at| usize::from(at <= now)),
        ];
        quotas.into_iter().flatten().fold(usize::MAX, usize::min)
    }

    pub(super) fn is_limited(&self, now: Instant) -> bool {
        self.rate.is_some() || self.room(now) < usize::MAX
    }

    /// Returns the tokens that can be leased to shards, which then skip [`take`](Self::take).
    pub(super) fn spare(&self, now: Instant) -> Spare {
        match self.rate() {
            _ if self.quota(now) < usize::MAX => Spare::None,
            Some(rate) => rate.spare(now).map_or(Spare::None, Spare::Tokens),
            None => Spare::Unlimited,
        }
    }

    pub(super) fn take_tokens(&mut self, messages: usize, at: Instant) {
        if let Some(rate) = &mut self.rate {
            rate.take(messages, at);
        }
    }

    pub(super) fn refund_tokens(&mut self, messages: usize) {
        if let Some(rate) = &mut self.rate {
            rate.refund(messages);
        }
    }

    pub(super) fn set_credit(&mut self, gives_credit: bool) {
        self.gives_credit = gives_credit;
    }

    /// Records the start of a call, and returns how many of the requested messages the call may
    /// contain.
    pub(super) fn take(&mut self, messages: usize, now: Instant) -> Taken {
        let mut taken =
            Taken { messages: self.agreement.start_call(messages, now), is_probe: false };
        if let Some(breaker) = self.breaker_mut().filter(|breaker| breaker.is_open()) {
            breaker.start_probe(now);
            // A probe has one message, because a poison message in a batch would hide the recovery.
            taken = Taken { messages: 1, is_probe: true };
        }
        if let Some(rate) = &mut self.rate {
            if !self.gives_credit {
                taken.messages = taken.messages.min(rate.call_size());
            }
            rate.take(taken.messages, now);
        }
        taken
    }

    /// Refunds the unused part of the `taken` allowance. If `used` is zero, the call did not start
    /// at all.
    pub(super) fn refund(&mut self, taken: Taken, used: usize, now: Instant) {
        debug_assert!(used <= taken.messages, "{used} messages exceed {taken:?}");
        self.refund_tokens(taken.messages - used);
        if used == 0 {
            self.agreement.cancel_call(now);
            if let Some(breaker) = self.breaker_mut().filter(|_| taken.is_probe) {
                breaker.cancel_probe(now);
            }
        }
    }

    /// Returns whether a success could change how many calls may start.
    pub(super) fn needs_successes(&self) -> bool {
        self.agreement.needs_successes() || self.breaker().is_some_and(Breaker::needs_successes)
    }

    /// Returns when the hold ends or the breaker expires, whichever is earlier.
    pub(super) fn next_expiry(&self, now: Instant) -> Option<Instant> {
        self.breaker().and_then(Breaker::expires_at).into_iter().chain(self.held_until(now)).min()
    }

    pub(super) fn expire(&mut self, now: Instant) {
        if let Some(breaker) = &mut self.breaker {
            breaker.expire(now);
        }
    }

    /// Sets or removes the rate limit. Tokens that were already used count against the new rate.
    pub(super) fn set_rate(&mut self, rate: Option<Rate>, batch_max: usize, now: Instant) {
        self.rate = rate.map(|rate| {
            Box::new(match self.rate.take() {
                Some(bucket) => bucket.with_rate(rate, now),
                None => RateLimit::new(rate, batch_max, now),
            })
        });
    }

    pub(super) fn rate(&self) -> Option<&RateLimit> {
        self.rate.as_deref()
    }

    /// Returns how many calls the rate limit allows now, or `None` without a rate limit.
    pub(super) fn tokens(&self, now: Instant) -> Option<usize> {
        self.rate().map(|rate| rate.calls(now))
    }

    /// Creates the breaker, changes its options, or removes it if `options` is `None`.
    pub(super) fn set_breaker(&mut self, options: Option<CircuitBreaker>) {
        match (options, &mut self.breaker) {
            (Some(options), Some(breaker)) => breaker.set_options(options),
            (options, breaker) => *breaker = options.map(|it| Box::new(Breaker::new(it))),
        }
    }

    pub(super) fn breaker(&self) -> Option<&Breaker> {
        self.breaker.as_deref()
    }

    pub(super) fn breaker_mut(&mut self) -> Option<&mut Breaker> {
        self.breaker.as_deref_mut()
    }

    /// Returns the record of successful calls, which is empty if the scope has no breaker.
    pub(super) fn evidence(&self) -> SuccessHistory {
        self.breaker().map(|breaker| *breaker.evidence()).unwrap_or_default()
    }

    pub(super) fn is_open(&self) -> bool {
        self.breaker().is_some_and(Breaker::is_open)
    }

    /// Returns when the next probe may start, or `None` unless the breaker is open.
    pub(super) fn probe_at(&self) -> Option<Instant> {
        self.breaker()?.probe_at()
    }

    /// Returns when the current round of probes ends, if probes are testing whether all keys are
    /// throttled.
    pub(super) fn probing_until(&self, now: Instant) -> Option<Instant> {
        self.agreement.quota(now).map(|(_, until)| until)
    }

    pub(super) fn held_until(&self, now: Instant) -> Option<Instant> {
        self.hold.until(now)
    }

    pub(super) fn held_for(&self, now: Instant) -> Option<Duration> {
        self.hold.left(now)
    }

    /// Starts or extends a hold. Returns the delay if it should be reported.
    pub(super) fn hold(&mut self, delay: Duration, now: Instant) -> Option<Duration> {
        self.hold.extend(delay, now)
    }

    /// Ends any hold, and forgets which keys were throttled. Returns whether a hold was in force.
    pub(super) fn release(&mut self, now: Instant) -> bool {
        self.agreement = Agreement::default();
        self.hold.release(now)
    }

    /// Records a call in which no message succeeded, and returns the resulting hold if the call
    /// confirms that all keys are throttled. `throttled_for` is the delay that the service
    /// requested on a message's first attempt.
    pub(super) fn infer_hold(
        &mut self,
        throttled_for: Option<Duration>,
        started: Instant,
        now: Instant,
    ) -> Option<InferredHold> {
        let Some(delay) = throttled_for else {
            self.agreement.cancel_call(started);
            return None;
        };
        let delay = self.agreement.record_throttled(delay, started, now)?;
        let begins = self.hold.infer(delay, now);
        Some(if begins { InferredHold::Begins(delay) } else { InferredHold::Continues })
    }

    /// Records a success. Returns whether it has ended a hold that was inferred from throttled
    /// keys.
    pub(super) fn refute_hold(&mut self, started: Instant, now: Instant) -> bool {
        self.agreement.record_success(started, now) && self.hold.refute(now)
    }
}
