//! The listener and the options that the arguments select.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use keylane::{
    BatchOutcome, CircuitBreaker, Consumer, ConsumerBuilder, Message, Outcome, Tenants, listen,
};
use keylane_log::LogSource;

use crate::KEYS;
use crate::runner::has_argument;

/// Counts calls, and checks each key's order.
pub(crate) struct Checker {
    pub(crate) calls: AtomicU64,
    next_offsets: Vec<AtomicU64>,
}

impl Checker {
    pub(crate) fn new() -> Arc<Self> {
        let next_offsets = (0..KEYS).map(|_| AtomicU64::new(0)).collect();
        Arc::new(Self { calls: AtomicU64::new(0), next_offsets })
    }

    fn check(&self, message: &Message) {
        let key = message.payload().and_then(<[u8]>::first_chunk).expect("it has a key's number");
        let key = usize::try_from(u64::from_le_bytes(*key)).expect("keys are few");
        let expected = self.next_offsets[key].swap(message.offset().get() + 1, Ordering::Relaxed);
        assert!(expected <= message.offset().get(), "{message:?} is out of order");
        self.calls.fetch_add(1, Ordering::Relaxed);
    }
}

pub(crate) fn with_options(mut builder: ConsumerBuilder<LogSource>) -> ConsumerBuilder<LogSource> {
    if has_argument("tenants") {
        let last_digits = |it: &Message| Ok(it.key_bytes().map(|key| key.slice(key.len() - 2..)));
        builder = builder.tenants(Tenants::by(last_digits));
    }
    if has_argument("flow") {
        builder = builder.circuit_breaker(CircuitBreaker::default());
        builder = builder.call_timeout(Duration::from_secs(30));
    }
    builder
}

/// Starts a consumer whose calls take this long.
pub(crate) fn start<M>(
    mut builder: ConsumerBuilder<LogSource, M>,
    call: Duration,
    workers: usize,
    checker: Arc<Checker>,
) -> Consumer {
    if has_argument("limit") {
        builder = builder.concurrency_limit(workers);
    }
    let started = if has_argument("async") {
        let listener = listen::async_each(move |message, _| {
            let checker = Arc::clone(&checker);
            async move {
                if !call.is_zero() {
                    tokio::time::sleep(call).await;
                }
                checker.check(&message);
                Ok(Outcome::Done)
            }
        });
        builder.start(listener.open_max(workers))
    } else if has_argument("batches") {
        builder.shards(workers).batch_max(4).start(listen::batches(move |batch| {
            thread::sleep(call);
            batch.iter().for_each(|message| checker.check(message));
            Ok(BatchOutcome::Done)
        }))
    } else {
        builder.shards(workers).start(listen::each(move |message: &Message, _| {
            thread::sleep(call);
            checker.check(message);
            Ok(Outcome::Done)
        }))
    };
    started.expect("the options are valid")
}
