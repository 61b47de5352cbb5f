//! Marked errors pass through `?`, with each kind of listener.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::SeqCst};
use std::time::Duration;

use anyhow::Context;
use keylane::{
    Exhausted, FailurePolicy, IntoListener, OrderlyStatus, Permanent, Reply, Throttled,
    Unavailable, listen,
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_mark_that_is_passed_to_context_uses_no_attempt() {
    let unavailable = || anyhow::anyhow!("refused").context(Unavailable::new("the mail server"));
    assert_eq!(successes_by_listener(unavailable), [10; 6]);
    let throttled = || None::<()>.context(Throttled::new(MS)).context("send").unwrap_err();
    assert_eq!(successes_by_listener(throttled), [10; 6]);
}

#[test]
fn a_permanent_error_that_is_passed_to_context_is_not_retried() {
    let rig = Rig::with_queues(1);
    rig.produce(q(0), "a");
    let letters = Letters::default();
    let listener = listen::each(|_, _| {
        "x".parse::<i64>().context(Permanent::new("not a number")).context("read the amount")?;
        Ok(keylane::Outcome::Done)
    });
    let consumer = rig.builder().dead_letters(letters.clone()).start(listener).unwrap();
    eventually("the dead letter", || consumer.metrics().dead_lettered == 1);
    let (_, attempts, reason) = letters.sent.all().remove(0);
    assert_eq!(attempts, 1);
    assert!(reason.ends_with("read the amount: not a number: invalid digit found in string"));
    consumer.stop(PATIENCE).unwrap();
}

#[test]
fn an_error_that_only_quotes_a_mark_uses_an_attempt() {
    struct Summary(Unavailable);

    impl std::fmt::Display for Summary {
        fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            write!(f, "the fallback has failed after {}", self.0)
        }
    }

    let error = || anyhow::anyhow!("refused").context(Summary(Unavailable::new("an outage")));
    assert_eq!(successes(error, |service| listen::handler(move |_| service.call())), 7);
}
