//! The listener and the options that the arguments select.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use keylane::{
    BatchOutcome, CircuitBreaker, Consumer, ConsumerBuilder, Message, Outcome, Rate, Tenants,
    listen,
};

use crate::KEYS;
use crate::runner::has_argument;
use crate::workload::Workload;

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
        self.check_offset(u64::from_le_bytes(*key), message.offset().get());
    }

    pub(crate) fn check_offset(&self, key: u64, offset: u64) {
        let key = usize::try_from(key).expect("keys are few");
        let expected = self.next_offsets[key].swap(offset + 1, Ordering::Relaxed);
        assert!(expected <= offset, "offset {offset} of key {key} is out of order");
        self.calls.fetch_add(1, Ordering::Relaxed);
    }
}

/// An option whose cost is measured.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Extra {
    /// The breaker and a timeout.
    Flow,
    /// A concurrency limit that is never reached.
    Limit,
    /// A rate limit that is never reached.
    Rate,
    /// 100 tenants.
    Tenants,
    /// A concurrency limit of half the workers.
    Half,
}

impl Extra {
    pub(crate) const ALL: [(Self, &str); 5] = [
        (Self::Flow, "flow"),
        (Self::Limit, "limit"),
        (Self::Rate, "rate"),
        (Self::Tenants, "tenants"),
        (Self::Half, "half"),
    ];

    pub(crate) fn add_to(self, builder: ConsumerBuilder, workers: usize) -> ConsumerBuilder {
        let last_digits = |it: &Message| Ok(it.key_bytes().map(|key| key.slice(key.len() - 2..)));
        match self {
            Self::Flow => builder
                .circuit_breaker(CircuitBreaker::default())
                .call_timeout(Duration::from_secs(30)),
            Self::Limit => builder.concurrency_limit(workers),
            Self::Rate => builder.rate_limit(Rate::per_second(1_000_000)),
            Self::Tenants => builder.tenants(Tenants::by(last_digits)),
            Self::Half => builder.concurrency_limit(workers.div_ceil(2)),
        }
    }
}

/// Adds the options that the arguments name.
pub(crate) fn with_options(builder: ConsumerBuilder, workers: usize) -> ConsumerBuilder {
    let named = Extra::ALL.into_iter().filter(|(_, name)| has_argument(name));
    named.fold(builder, |builder, (extra, _)| extra.add_to(builder, workers))
}

/// Starts a consumer whose calls take this long.
pub(crate) fn start(
    builder: ConsumerBuilder,
    (workload, call): (Workload, Duration),
    workers: usize,
    checker: Arc<Checker>,
) -> Consumer {
    let duration = move |message: &Message| {
        workload.duration(call, [message.queue().index().into(), message.offset().get()])
    };
    let started = if has_argument("async") {
        let listener = listen::async_each(move |message, _| {
            let checker = Arc::clone(&checker);
            async move {
                if !call.is_zero() {
                    tokio::time::sleep(duration(&message)).await;
                }
                checker.check(&message);
                Ok(Outcome::Done)
            }
        });
        builder.start(listener.open_max(workers))
    } else if has_argument("batches") {
        builder.shards(workers).batch_max(4).start(listen::batches(move |batch| {
            thread::sleep(duration(&batch[0]));
            batch.iter().for_each(|message| checker.check(message));
            Ok(BatchOutcome::Done)
        }))
    } else {
        builder.shards(workers).start(listen::each(move |message: &Message, _| {
            thread::sleep(duration(message));
            checker.check(message);
            Ok(Outcome::Done)
        }))
    };
    started.expect("the options are valid")
}
