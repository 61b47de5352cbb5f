//! Admits a single call. A call is *metered* if its messages are counted against a limit.
//!
//! | limits in force | the call is | and takes |
//! | --- | --- | --- |
//! | none | unmetered, and may have several messages even for a single-message listener | a permit |
//! | only fixed limits, with plenty of tokens | metered | [leased](crate::pipeline::flow::lease) tokens and a permit |
//! | any others | metered | the lock, tokens from the bucket and a permit |
//!
//! In the first two cases, a success is recorded only in its shard, unless the breaker is waiting
//! for a success.

use std::time::Instant;

use super::Flow;
use crate::pipeline::flow::lease::Receipt;
use crate::pipeline::flow::limiter::Taken;

/// The right to start one call.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Admission {
    pub(crate) messages: usize,
    pub(crate) is_probe: bool,
    tokens: TokensFrom,
}

#[derive(Debug, Clone, Copy)]
enum TokensFrom {
    Nowhere,
    Lease(Receipt),
    Limiter,
}

impl Flow {
    /// Tries to admit a call of at most the size given by `messages`. The `acquire` callback
    /// receives the call size, and returns whether it has acquired or renewed a permit.
    pub(crate) fn admit(
        &self,
        mut messages: usize,
        now: Instant,
        acquire: impl FnOnce(usize) -> bool,
    ) -> Option<Admission> {
        let mut tokens = TokensFrom::Nowhere;
        if self.is_metered() {
            messages = messages.min(self.batch_max);
            let take = || self.lease.take(messages, now);
            // The token lease may be empty only because the lock holder is renewing it, so try the
            // lease again after acquiring the lock. Otherwise each waiting thread would end the new
            // lease, and no thread could ever use a lease.
            let leased = take().map(Ok).unwrap_or_else(|| {
                let state = self.state.lock();
                take().ok_or(state)
            });
            match leased {
                Ok(receipt) => tokens = TokensFrom::Lease(receipt),
                Err(state) => {
                    let Taken { messages, is_probe } = self.update_locked(state, now, |state| {
                        self.apply_limits(state);
                        acquire(messages).then(|| state.limiter.take(messages, state.now))
                    })?;
                    return Some(Admission { messages, is_probe, tokens: TokensFrom::Limiter });
                }
            }
        }
        let admission = Admission { messages, is_probe: false, tokens };
        if acquire(messages) {
            return Some(admission);
        }
        self.refund(admission, 0, now);
        self.record_denial(now);
        None
    }

    /// Plans the wake-up of a shard that was denied a permit, and may be waiting for a token or a
    /// probe.
    pub(crate) fn record_denial(&self, now: Instant) {
        if self.is_metered() {
            self.update(now, |_| ());
        }
    }

    /// Refunds the unused part of an admission. `used` is the number of messages that the call
    /// actually contains.
    pub(crate) fn refund(&self, admission: Admission, used: usize, now: Instant) {
        let Admission { messages, is_probe, tokens } = admission;
        if used >= messages {
            return;
        }
        match tokens {
            TokensFrom::Nowhere => {}
            TokensFrom::Lease(receipt) => {
                if !self.lease.put_back(receipt, messages - used) {
                    self.update(now, |state| state.limiter.refund_tokens(messages - used));
                }
            }
            TokensFrom::Limiter => {
                let taken = Taken { messages, is_probe };
                self.update(now, |state| state.limiter.refund(taken, used, state.now));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::AtomicUsize;
    use std::time::Duration;

    use keylane_harness::workload::Prng;
    use keylane_source::SourceWaker;

    use super::*;
    use crate::config::{Ceiling, Config, Rate};
    use crate::pipeline::flow::permits::Permit;
    use crate::time::Clock;

    const BATCH: usize = 4;

    fn flow(rate: Option<Rate>, now: Instant) -> Flow {
        let mut config = Config::default();
        (config.flow.concurrency_limit, config.flow.rate_limit) = (Some(2), rate);
        let ceiling = Ceiling { option: "shards", calls: 8 };
        Flow::new(&config, ceiling, BATCH, SourceWaker::noop(), (now, Duration::ZERO))
    }

    fn call(flow: &Flow, used: usize, now: Instant) -> Option<Permit> {
        let mut permit = None;
        let admission = flow.admit(BATCH, now, |_| {
            permit = flow.permits.acquire(0, 1, &Arc::new(AtomicUsize::new(0)));
            permit.is_some()
        })?;
        flow.refund(admission, used, now);
        permit
    }

    #[test]
    fn limits_that_do_not_bind_need_no_lock() {
        for rate in [None, Some(Rate::per_second(10_000))] {
            let now = Clock.now();
            let flow = Arc::new(flow(rate, now));
            let (locked, shared) = (flow.state.lock(), Arc::clone(&flow));
            let (sender, admitted) = std::sync::mpsc::channel();
            rayon::spawn(move || drop(sender.send([1, BATCH].map(|it| call(&shared, it, now)))));
            let permits = admitted.recv_timeout(Duration::from_secs(20)).expect("it takes no lock");
            drop(locked);
            assert!(permits.iter().all(Option::is_some) && !flow.wants_successes());
            assert!(call(&flow, 1, now).is_none(), "the limit is two");
        }
    }

    /// Compares with a reference bucket that counts thousandths of a token, and gains one per
    /// microsecond.
    #[test]
    fn leases_never_exceed_the_rate_and_lose_only_what_accrues_during_one() {
        const BURST: usize = 200_000;
        for seed in 0..20 {
            let (mut now, mut random) = (Clock.now(), Prng::new(seed));
            let flow = flow(Some(Rate::per_second(1_000).burst(200)), now);
            let (mut bucket, mut denials) = (BURST, 0);
            for step in 0..3_000 {
                let micros = match random.below(1_000) {
                    0..4 => 300_000,
                    4..50 => 7_000,
                    50..500 => 100,
                    _ => 0,
                };
                now += Duration::from_micros(micros as u64);
                bucket = BURST.min(bucket + micros);
                let used = step % (BATCH + 1);
                if call(&flow, used, now).is_some() {
                    bucket = bucket.checked_sub(1_000 * used).expect("the rate is not exceeded");
                } else {
                    assert!(bucket < 1_000 * BATCH + 5_000, "seed {seed}: denied with {bucket}");
                    denials += 1;
                }
            }
            assert!(denials > 0, "seed {seed}: the limit never binds");
        }
    }
}
