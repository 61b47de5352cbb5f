//! `Unavailable` and `Throttled` pass through `?`, with each kind of listener.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::SeqCst};
use std::time::Duration;

use anyhow::Context;
use keylane::{
    Exhausted, FailurePolicy, IntoListener, OrderlyStatus, Reply, Throttled, Unavailable, listen,
};

use crate::support::*;

/// A downstream service whose first three calls fail.
#[derive(Clone)]
struct Downstream {
    calls: Arc<AtomicU32>,
    error: fn() -> anyhow::Error,
}

impl Downstream {
    fn call(&self) -> anyhow::Result<()> {
        match self.calls.fetch_add(1, SeqCst) {
            0..3 => Err((self.error)()),
            _ => Ok(()),
        }
    }
}

/// Returns how many of ten messages succeed if a single failed attempt skips a message.
fn successes<L: IntoListener>(error: fn() -> anyhow::Error, listener: fn(Downstream) -> L) -> u64 {
    let rig = Rig::with_queues(1);
    rig.produce_all(q(0), ["a"; 10]);
    let policy = FailurePolicy::default().attempts_max(1).then(Exhausted::Skip);
    let listener = listener(Downstream { calls: Arc::default(), error });
    let consumer = rig.builder().failure(policy).start(listener).unwrap();
    rig.wait_for_commit(q(0), 10);
    consumer.stop(PATIENCE).unwrap();
    consumer.metrics().succeeded
}

fn successes_by_listener(error: fn() -> anyhow::Error) -> [u64; 6] {
    [
        successes(error, |service| listen::handler(move |_| service.call())),
        successes(error, |service| {
            listen::async_handler(service, async |_, service: Downstream| service.call())
        }),
        successes(error, |service| listen::batch_handler(move |_| service.call())),
        successes(error, |service| {
            listen::async_batch_handler(service, async |_, service: Downstream| service.call())
        }),
        successes(error, |service| {
            listen::each(move |_, context| {
                let (ticket, deferred) = context.defer();
                ticket.settle(service.call().into_outcome());
                Ok(deferred)
            })
        }),
        successes(error, |service| {
            listen::try_orderly(move |_, context| {
                context.set_suspend_current_queue_time(Duration::ZERO);
                service.call()?;
                Ok(OrderlyStatus::Success)
            })
        }),
    ]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unavailable_service_uses_no_attempt() {
    let error = || Unavailable::new("refused").with_retry_after(MS).into();
    assert_eq!(successes_by_listener(error), [10; 6]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_throttled_call_uses_no_attempt_also_as_a_cause() {
    let error = || Err::<(), _>(Throttled::new(MS)).context("send the mail").unwrap_err();
    assert_eq!(successes_by_listener(error), [10; 6]);
}

#[test]
fn an_ordinary_error_uses_an_attempt() {
    let error = || anyhow::anyhow!("refused");
    assert_eq!(successes(error, |service| listen::handler(move |_| service.call())), 7);
}
