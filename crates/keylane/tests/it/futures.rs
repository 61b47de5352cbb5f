//! Async listeners, on a real runtime.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use keylane::{AsyncContext, BatchOutcome, Event, Handled, IntoListener, Message, Outcome, listen};
use keylane_testkit::guarantee;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::Semaphore;

use crate::support::{MS, Rig, SECOND, eventually, q};

fn runtime() -> Runtime {
    Builder::new_multi_thread().worker_threads(2).enable_time().build().unwrap()
}

/// Returns a listener that records each call, and passes it to `handle`.
fn recorded<F, Fut>(rig: &Rig, runtime: &Runtime, handle: F) -> impl IntoListener + use<F, Fut>
where
    F: Fn(Message, AsyncContext) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = Handled> + Send + 'static,
{
    let recorder = rig.recorder.clone();
    listen::async_each_on(runtime.handle().clone(), move |message, context| {
        let call = recorder.begin(&message, context.shard(), context.attempt());
        let handled = handle(message, context);
        async move {
            let handled = handled.await;
            if matches!(handled, Ok(Outcome::Done)) {
                call.settle(guarantee::Outcome::Done);
            }
            handled
        }
    })
}

#[test]
fn many_futures_are_open_at_once_and_each_key_is_in_order() {
    let (rig, runtime) = (Rig::with_queues(2), runtime());
    let keys = || (0..1_000_u32).map(|n| (n % 50).to_string());
    for queue in 0..2 {
        rig.produce_all(q(queue), keys());
    }
    let (open, most) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)));
    let listener = recorded(&rig, &runtime, {
        let most = Arc::clone(&most);
        move |_, _| {
            let (open, most) = (Arc::clone(&open), Arc::clone(&most));
            async move {
                most.fetch_max(open.fetch_add(1, Ordering::SeqCst) + 1, Ordering::SeqCst);
                tokio::time::sleep(MS).await;
                open.fetch_sub(1, Ordering::SeqCst);
                Ok(Outcome::Done)
            }
        }
    });
    let consumer = rig.builder().shards(2).start(listener).unwrap();
    (0..2).for_each(|queue| rig.wait_for_commit(q(queue), 1_000));
    rig.stop(&consumer);
    let most = most.load(Ordering::SeqCst);
    assert!(most > 10 && most <= 50, "{most} futures were open on two shards, for 50 keys");
}

#[test]
fn no_more_futures_are_open_than_allowed() {
    let (rig, runtime) = (Rig::with_queues(1), runtime());
    rig.produce_all(q(0), (0..20_u32).map(|n| n.to_string()));
    let (begun, gate) = (Arc::new(AtomicUsize::new(0)), Arc::new(Semaphore::new(0)));
    let handle = {
        let (begun, gate) = (Arc::clone(&begun), Arc::clone(&gate));
        move |_, _: AsyncContext| {
            let (begun, gate) = (Arc::clone(&begun), Arc::clone(&gate));
            async move {
                begun.fetch_add(1, Ordering::SeqCst);
                gate.acquire().await?.forget();
                Ok(Outcome::Done)
            }
        }
    };
    let listener = listen::async_each_on(runtime.handle().clone(), handle).open_max(3);
    let consumer = rig.builder().start(listener).unwrap();
    for finished in 0..17 {
        eventually("three futures", || begun.load(Ordering::SeqCst) == finished + 3);
        assert_eq!(consumer.metrics().shards.iter().map(|shard| shard.running).sum::<u64>(), 3);
        gate.add_permits(1);
    }
    gate.add_permits(3);
    rig.wait_for_commit(q(0), 20);
    consumer.stop(10 * SECOND).unwrap();
}

#[test]
fn errors_and_panics_are_failed_attempts() {
    let (rig, runtime) = (Rig::with_queues(1), runtime());
    rig.produce_all(q(0), ["K", "K"]);
    let listener = recorded(&rig, &runtime, |message, context: AsyncContext| async move {
        match (message.offset().get(), context.attempt()) {
            (0, 1) => Err("the database said no".into()),
            (0, 2) => std::panic::resume_unwind(Box::new("torn")),
            _ => Ok(Outcome::Done),
        }
    });
    let consumer = rig.builder().start(listener).unwrap();
    rig.wait_for_commit(q(0), 2);
    rig.stop(&consumer);
    let failed = rig.events.all().into_iter().filter_map(|event| match event {
        Event::Failed { offset, error, panicked, .. } => Some((offset.get(), error, panicked)),
        _ => None,
    });
    let expected = [(0, "the database said no".to_owned(), false), (0, "torn".to_owned(), true)];
    assert_eq!(failed.collect::<Vec<_>>(), expected);
}

#[test]
fn a_batch_is_one_future() {
    let (rig, runtime) = (Rig::with_queues(1), runtime());
    rig.produce_all(q(0), ["a", "a", "b", "a"]);
    let seen = Arc::new(parking_lot::Mutex::new(Vec::new()));
    let listener = listen::async_batches_on(runtime.handle().clone(), {
        let seen = Arc::clone(&seen);
        move |batch| {
            let seen = Arc::clone(&seen);
            async move {
                tokio::task::yield_now().await;
                seen.lock().extend(batch.iter().map(|message| message.offset().get()));
                Ok(BatchOutcome::Done)
            }
        }
    });
    let consumer = rig.builder().shards(1).start(listener).unwrap();
    rig.wait_for_commit(q(0), 4);
    consumer.stop(10 * SECOND).unwrap();
    assert_eq!(*seen.lock(), [0, 1, 2, 3]);
}

/// How many futures were made, and how many were dropped.
#[derive(Default)]
struct Count {
    /// A running call has no future until the runtime has started its task.
    made: AtomicUsize,
    dropped: AtomicUsize,
}

/// Returns a listener whose futures never complete, and are counted.
fn hanging(count: &Arc<Count>, runtime: &Runtime) -> impl IntoListener + use<> {
    struct Counted(Arc<Count>);
    impl Drop for Counted {
        fn drop(&mut self) {
            self.0.dropped.fetch_add(1, Ordering::SeqCst);
        }
    }
    let count = Arc::clone(count);
    listen::async_each_on(runtime.handle().clone(), move |_, _| {
        count.made.fetch_add(1, Ordering::SeqCst);
        let counted = Counted(Arc::clone(&count));
        async move {
            std::future::pending::<()>().await;
            drop(counted);
            Ok(Outcome::Done)
        }
    })
}

#[test]
fn a_stop_drops_futures_at_its_deadline_and_names_them() {
    let (rig, runtime) = (Rig::with_queues(1), runtime());
    rig.produce_all(q(0), ["a", "b"]);
    let count = Arc::<Count>::default();
    let consumer = rig.builder().start(hanging(&count, &runtime)).unwrap();
    eventually("both futures", || count.made.load(Ordering::SeqCst) == 2);
    let error = consumer.stop(50 * MS).unwrap_err();
    assert!(error.is_deadline(), "{error}");
    let abandoned = error.report().unwrap().abandoned.iter().map(|left| left.offset.get());
    let mut abandoned: Vec<_> = abandoned.collect();
    abandoned.sort_unstable();
    assert_eq!(abandoned, [0, 1]);
    eventually("both are dropped", || count.dropped.load(Ordering::SeqCst) == 2);
}

#[test]
fn a_runtime_that_shuts_down_stops_the_consumer_and_loses_nothing() {
    let (rig, runtime) = (Rig::with_queues(1), runtime());
    rig.produce(q(0), "a");
    let count = Arc::<Count>::default();
    let consumer = rig.builder().start(hanging(&count, &runtime)).unwrap();
    eventually("the future", || count.made.load(Ordering::SeqCst) == 1);
    runtime.shutdown_timeout(SECOND);
    let error = consumer.wait().unwrap_err();
    assert!(error.is_stopped_by_listener(), "{error}");
    assert!(
        error.to_string().contains("the async runtime of the listener has shut down"),
        "{error}"
    );
    assert_eq!(error.report().unwrap().unfinished, 1);
}

#[test]
fn outside_of_a_runtime_start_says_what_to_do() {
    let rig = Rig::with_queues(1);
    let listener = listen::async_each(|_, _| async { Ok(Outcome::Done) });
    let error = rig.builder().start(listener).unwrap_err();
    assert!(error.is_config(), "{error}");
    assert!(error.to_string().contains("async_each_on"), "{error}");
}

#[test]
fn the_handle_can_be_awaited() {
    let (rig, runtime) = (Rig::with_queues(1), runtime());
    rig.produce(q(0), "a");
    runtime.block_on(async {
        let listener = listen::async_each(|_, context: AsyncContext| async move {
            context.request_stop();
            Ok(Outcome::Done)
        });
        let consumer = rig.builder().start(listener).unwrap();
        // Cancel the wait and start it again, as a loop around `select!` does.
        drop(tokio::time::timeout(Duration::ZERO, consumer.stopped()).await);
        let report = consumer.stopped().await.unwrap();
        assert_eq!((report.unfinished, report.all_committed()), (0, true));
        assert!(consumer.shut_down(SECOND).await.is_ok());
    });
}

#[test]
fn the_only_thread_of_a_runtime_is_not_blocked_by_a_stop() {
    let (rig, runtime) = (Rig::with_queues(1), Builder::new_current_thread().build().unwrap());
    rig.produce_all(q(0), ["a", "b"]);
    let (begun, gate) = (Arc::new(Semaphore::new(0)), Arc::new(Semaphore::new(0)));
    let listener = recorded(&rig, &runtime, {
        let (begun, gate) = (Arc::clone(&begun), Arc::clone(&gate));
        move |_, _| {
            let (begun, gate) = (Arc::clone(&begun), Arc::clone(&gate));
            async move {
                begun.add_permits(1);
                gate.acquire().await?.forget();
                Ok(Outcome::Done)
            }
        }
    });
    let consumer = rig.builder().start(listener).unwrap();
    runtime.block_on(async {
        begun.acquire_many(2).await.unwrap().forget();
        let refused = consumer.stop(SECOND).unwrap_err();
        assert!(refused.is_inside_listener(), "{refused}");
        assert!(refused.to_string().contains("await `shut_down`"), "{refused}");
        gate.add_permits(2);
        let report = consumer.shut_down(10 * SECOND).await.unwrap();
        assert_eq!((report.unfinished, report.all_committed()), (0, true));
    });
}
