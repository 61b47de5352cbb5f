//! How the tasks of async listeners share permits and the runtime.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use keylane::{AsyncBatch, BatchOutcome, Event, Message, Outcome, listen};
use tokio::runtime::{Builder, Runtime};
use tokio::task::{spawn_blocking, yield_now};

use crate::support::{Latch, Log, MS, PATIENCE, Rig, SECOND, by_number, eventually, q};

fn runtime(workers: usize) -> Runtime {
    Builder::new_multi_thread().worker_threads(workers).enable_time().build().unwrap()
}

/// A runtime that polls nothing until the test drives it.
fn idle_runtime() -> Runtime {
    Builder::new_current_thread().enable_time().build().unwrap()
}

fn running(consumer: &keylane::Consumer) -> u64 {
    consumer.metrics().shards.iter().map(|shard| shard.running).sum()
}

fn lose_queue(rig: &Rig) {
    rig.script.lose(q(0));
    rig.events.wait_for("the loss", |event| matches!(event, Event::Lost { .. }));
}

/// Opens the latch when a test fails, so that its runtime can shut down.
struct OpenOnDrop(Latch);

impl Drop for OpenOnDrop {
    fn drop(&mut self) {
        self.0.open();
    }
}

#[test]
fn a_batch_keeps_running_when_one_of_its_queues_is_lost() {
    let (rig, runtime) = (Rig::with_queues(3), runtime(2));
    let (latch, writes) = (OpenOnDrop(Latch::new()), Log::default());
    let shared = (latch.0.clone(), writes.clone());
    let listener = listen::async_batches_on(runtime.handle().clone(), move |batch: AsyncBatch| {
        let (latch, writes) = shared.clone();
        let write = move || {
            if batch.iter().any(|message| message.queue() == q(0)) {
                latch.pass();
            }
            let remaining = batch.iter().filter(|message| message.queue() == q(1));
            remaining.for_each(|message| writes.push(message.offset().get()));
            Ok(BatchOutcome::Done)
        };
        async move { spawn_blocking(write).await? }
    });
    let consumer = rig.builder().shards(1).revoke_timeout(PATIENCE).start(listener).unwrap();
    consumer.pause();
    rig.produce(q(0), "lost");
    rig.produce(q(1), "kept");
    eventually("both are admitted", || consumer.metrics().admitted == 2);
    consumer.resume();
    latch.0.wait_for_arrivals(1);
    lose_queue(&rig);
    rig.produce(q(1), "kept");
    rig.commit_round(q(2), "other");
    drop(latch);
    rig.wait_for_commit(q(1), 2);
    consumer.stop(PATIENCE).unwrap();
    drop(runtime);
    assert_eq!(writes.all(), [0, 1]);
}

#[test]
fn a_batch_of_a_lost_queue_is_dropped_after_the_revoke_timeout_and_the_rest_is_redelivered() {
    let (rig, runtime, calls) = (Rig::with_queues(2), runtime(1), Log::default());
    let started = calls.clone();
    let listener = listen::async_batches_on(runtime.handle().clone(), move |batch: AsyncBatch| {
        started.push((batch.len(), batch.context(0).attempt()));
        async move {
            if batch.len() == 2 {
                std::future::pending::<()>().await;
            }
            Ok(BatchOutcome::Done)
        }
    });
    let consumer = rig.builder().shards(1).revoke_timeout(20 * MS).start(listener).unwrap();
    consumer.pause();
    rig.produce(q(0), "lost");
    rig.produce(q(1), "kept");
    eventually("both are admitted", || consumer.metrics().admitted == 2);
    consumer.resume();
    calls.wait_for_len(1);
    lose_queue(&rig);
    rig.wait_for_commit(q(1), 1);
    consumer.stop(PATIENCE).unwrap();
    assert_eq!(calls.all(), [(2, 1), (1, 1)]);
}

#[test]
fn a_future_of_a_lost_queue_is_dropped_although_the_queue_has_returned() {
    let (rig, runtime, calls) = (Rig::with_queues(1), runtime(1), Log::default());
    let started = calls.clone();
    let listener = listen::async_each_on(runtime.handle().clone(), move |_, _| {
        started.push(());
        let hangs = started.len() == 1;
        async move {
            if hangs {
                std::future::pending::<()>().await;
            }
            Ok(Outcome::Done)
        }
    });
    let consumer = rig.builder().revoke_timeout(500 * MS).start(listener).unwrap();
    rig.produce(q(0), "a");
    calls.wait_for_len(1);
    rig.script.lose(q(0));
    rig.script.assign(q(0));
    rig.wait_for_commit(q(0), 1);
    consumer.stop(PATIENCE).unwrap();
    assert_eq!(calls.len(), 2);
}

#[test]
fn a_batch_that_waits_for_the_runtime_does_not_start_after_a_stop_or_a_loss() {
    for stops in [true, false] {
        let (rig, runtime, calls) = (Rig::with_queues(1), idle_runtime(), Log::default());
        rig.produce(q(0), "a");
        let started = calls.clone();
        let listener = listen::async_batches_on(runtime.handle().clone(), move |_| {
            started.push(());
            async { Ok(BatchOutcome::Done) }
        });
        let consumer = rig.builder().start(listener).unwrap();
        eventually("the task is spawned", || running(&consumer) == 1);
        if stops {
            drop(consumer.stop(MS));
            drop(consumer.wait());
        } else {
            lose_queue(&rig);
        }
        eventually("the task ends", || {
            runtime.block_on(yield_now());
            running(&consumer) == 0
        });
        assert_eq!((calls.len(), consumer.metrics().delivered), (0, 0));
    }
}

#[test]
fn a_drain_passes_one_permit_through_all_shards() {
    let runtime = runtime(2);
    for _ in 0..20 {
        let rig = Rig::with_queues(1);
        let listener = listen::async_each_on(runtime.handle().clone(), |_, _| async {
            tokio::time::sleep(MS).await;
            Ok(Outcome::Done)
        });
        let consumer = rig.builder().shards(8).start(listener.open_max(1)).unwrap();
        consumer.pause();
        rig.produce_all(q(0), (0..10).map(|key| key.to_string()));
        eventually("all are admitted", || consumer.metrics().admitted == 10);
        assert_eq!(consumer.drain(PATIENCE).unwrap().unfinished, 0);
    }
}

#[test]
fn a_future_that_computes_before_its_first_await_blocks_only_its_key() {
    // The first message has a call to itself, whereas later messages share calls.
    for slow in [0, 200] {
        let (rig, runtime) = (Rig::with_queues(1), runtime(2));
        let latch = OpenOnDrop(Latch::new());
        let computation = latch.0.clone();
        let listener =
            listen::async_each_on(runtime.handle().clone(), move |message: Message, _| {
                if message.offset().get() == slow {
                    computation.pass();
                }
                async { Ok(Outcome::Done) }
            });
        let consumer = rig.builder().shards(1).start(listener).unwrap();
        for keys in [0..100, 100..300] {
            let done = keys.end - u64::from(slow < keys.end);
            rig.produce_all(q(0), keys.map(|key| key.to_string()));
            eventually("the other keys finish", || consumer.metrics().succeeded == done);
        }
        drop(latch);
        rig.wait_for_commit(q(0), 300);
        consumer.stop(PATIENCE).unwrap();
        assert_eq!(consumer.metrics().delivered, 300);
    }
}

#[test]
fn a_busy_key_shares_the_only_permit() {
    for shards in [1, 2] {
        let (rig, runtime, keys) = (Rig::with_queues(1), runtime(1), Log::default());
        rig.produce_all(q(0), ["0"; 3_000]);
        let calls = keys.clone();
        let listener =
            listen::async_each_on(runtime.handle().clone(), move |message: Message, _| {
                calls.push(by_number(message.key().unwrap()));
                async {
                    tokio::time::sleep(MS).await;
                    Ok(Outcome::Done)
                }
            });
        let builder = rig.builder().shards(shards).hasher(by_number);
        let consumer = builder.start(listener.open_max(1)).unwrap();
        keys.wait_for_len(1);
        rig.produce_all(q(0), (0..30).map(|n| (2 * n + 1).to_string()));
        let calls = keys.wait_map("the last key", |keys| keys.iter().position(|&key| key == 59));
        assert!(calls < 3_000, "the other keys waited for the whole backlog of the busy one");
        consumer.stop(PATIENCE).unwrap();
    }
}

#[test]
fn ready_futures_yield_to_the_tasks_of_the_application() {
    let (rig, runtime) = (Rig::with_queues(1), idle_runtime());
    rig.produce_all(q(0), ["K"; 2_000]);
    let (handled, turns) = (Arc::new(AtomicUsize::new(0)), Log::default());
    let application = turns.clone();
    let listener = listen::async_each_on(runtime.handle().clone(), move |_, _| {
        if handled.fetch_add(1, Ordering::Relaxed) == 0 {
            let (handled, turns) = (Arc::clone(&handled), application.clone());
            tokio::spawn(async move { turns.push(handled.load(Ordering::Relaxed)) });
        }
        async { Ok(Outcome::Done) }
    });
    let consumer = rig.builder().shards(1).start(listener).unwrap();
    eventually("a backlog", || consumer.metrics().admitted == 2_000);
    eventually("the application's turn", || {
        runtime.block_on(yield_now());
        turns.len() == 1
    });
    assert!(turns.all()[0] < 200, "the application waited for {:?} messages", turns.all());
    runtime.block_on(consumer.shut_down(PATIENCE)).unwrap();
}

#[test]
#[ignore = "long: cargo xtask ci --only scenarios"]
fn health_reports_each_of_ten_thousand_stalled_futures() {
    let (rig, runtime) = (Rig::with_queues(1), runtime(1));
    rig.produce_all(q(0), (0..10_000).map(|key| key.to_string()));
    let listener = listen::async_each_on(runtime.handle().clone(), |_, _| std::future::pending());
    let builder = rig.builder().shards(1).in_flight_max(10_000).stall_after(2 * SECOND);
    let consumer = builder.start(listener.open_max(10_000)).unwrap();
    rig.events.wait_for_len(10_000);
    eventually("it is ready", || {
        let health = consumer.health();
        health.ready && health.problems.len() >= 10_000
    });
}

#[test]
fn waiting_on_the_only_worker_of_a_runtime_is_an_error() {
    let (rig, runtime, results) = (Rig::with_queues(1), runtime(1), Log::default());
    let listener =
        listen::async_each_on(runtime.handle().clone(), |_, _| async { Ok(Outcome::Done) });
    let consumer = Arc::new(rig.builder().start(listener).unwrap());
    let (waiter, result) = (Arc::clone(&consumer), results.clone());
    runtime.spawn(async move { result.push(waiter.wait()) });
    // If the worker hangs, so would the runtime's destructor.
    let runtime = std::mem::ManuallyDrop::new(runtime);
    let error = results.wait_for("an error", |_| true).unwrap_err();
    assert!(error.to_string().contains("`stopped` in place of `wait`"), "{error}");
    std::mem::ManuallyDrop::into_inner(runtime).block_on(async {
        // Neither of these blocks the worker.
        consumer.stop(PATIENCE).unwrap();
        spawn_blocking(move || consumer.wait()).await.unwrap().unwrap();
    });
}
