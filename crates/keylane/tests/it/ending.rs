//! How a program ends: by dropping its consumer, by signals, or behind a slow hook.

use std::sync::Arc;
use std::time::Duration;

use keylane::{Consumer, Context, Handled, Listener, Message, Mode, Outcome, listen};
use keylane_source::{Source, SourceError, SourceEvent};
use keylane_testkit::script::{CommitAnswer, Script};
use keylane_testkit::tap::Tap;
use parking_lot::Mutex;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::Semaphore;

use crate::support::*;

/// Starts a consumer that has finished offset 0, and whose call for offset 1 does `step`. Only a
/// stop commits.
fn start_busy(
    rig: &Rig,
    kind: Kind,
    step: impl Fn(&Delivery) -> Step + Send + Sync + 'static,
) -> Consumer {
    rig.produce_all(q(0), ["K", "K"]);
    let builder = rig.builder().batch_max(1).commit_interval(3_600 * SECOND);
    let builder = builder.stop_timeout(10 * PATIENCE);
    let consumer =
        kind.start(rig, builder, move |it| if it.offset == 0 { Step::Done } else { step(it) });
    rig.calls.wait_for_len(2);
    consumer
}

/// Like `start_busy`, with a call that ignores its cancellation until the latch opens.
fn start_hung(rig: &Rig, kind: Kind) -> (Consumer, Latch) {
    let latch = Latch::new();
    let open = latch.clone();
    (start_busy(rig, kind, move |_| if open.is_open() { Step::Done } else { Step::Wait }), latch)
}

fn closed_at(rig: &Rig) -> Option<u64> {
    rig.script.look(|state| state.is_closed()).then(|| rig.script.committed(q(0)))?
}

#[test]
fn a_drop_returns_after_the_last_commit_and_the_close() {
    for kind in Kind::ALL.into_iter().chain([Kind::PerShard]) {
        let rig = Rig::with_queues(1);
        drop(start_busy(&rig, kind, |it| if it.is_cancelled { Step::Done } else { Step::Wait }));
        assert_eq!(closed_at(&rig), Some(2), "{kind:?}");
        rig.recorder.verdict().assert_clean();
    }
}

#[test]
fn a_drop_ends_all_threads() {
    let rig = Rig::with_queues(1);
    let consumer = rig.builder().thread_name("dropped").start(rig.done()).unwrap();
    rig.commit_round(q(0), "K");
    drop(consumer);
    eventually("all threads end", || threads_match("dropped", |count| count == 0));
}

#[test]
fn a_drop_returns_beside_a_hung_thread_and_keeps_its_queue_from_other_members() {
    let rig = Rig::with_queues(1);
    let (consumer, latch) = start_hung(&rig, Kind::Each);
    drop(consumer);
    assert_eq!(closed_at(&rig), None);
    latch.open();
    eventually("the close", || closed_at(&rig) == Some(2));
}

#[tokio::test]
async fn a_drop_on_the_only_thread_of_the_runtime_commits_and_closes() {
    let rig = Rig::with_queues(1);
    rig.produce_all(q(0), ["K", "K"]);
    let (sender, mut started) = tokio::sync::mpsc::unbounded_channel();
    let listener = listen::async_each(move |message, _| {
        sender.send(message.offset().get()).unwrap();
        async move {
            tokio::time::sleep(if message.offset().get() == 0 { MS } else { PATIENCE }).await;
            Ok(Outcome::Done)
        }
    });
    let builder = rig.builder().commit_interval(3_600 * SECOND).stop_timeout(10 * PATIENCE);
    let consumer = builder.start(listener).unwrap();
    while started.recv().await != Some(1) {}
    drop(consumer);
    eventually("the close", || closed_at(&rig) == Some(1));
}

fn runtimes_with_one_thread() -> [Runtime; 2] {
    [Builder::new_current_thread(), Builder::new_multi_thread()]
        .map(|mut builder| builder.worker_threads(1).enable_time().build().unwrap())
}

/// Starts a consumer that has finished offset 0. Its futures for the next eight wait for a permit.
fn start_futures(rig: &Rig, runtime: &Runtime) -> (Consumer, Arc<Semaphore>) {
    rig.produce_all(q(0), ["a", "a", "b", "c", "d", "e", "f", "g", "h"]);
    let (started, permits) = (Arc::new(Semaphore::new(0)), Arc::new(Semaphore::new(0)));
    let (starts, gate) = (Arc::clone(&started), Arc::clone(&permits));
    let listener = listen::async_each_on(runtime.handle().clone(), move |message, _| {
        starts.add_permits(1);
        let permit = Arc::clone(&gate).acquire_owned();
        async move {
            if message.offset().get() > 0 {
                drop(permit.await?);
            }
            Ok(Outcome::Done)
        }
    });
    let builder = Consumer::builder(rig.script.source()).commit_interval(3_600 * SECOND);
    let consumer = builder.start(listener).unwrap();
    drop(runtime.block_on(started.acquire_many(9)));
    (consumer, permits)
}

#[test]
fn futures_finish_and_are_committed_after_a_drop_on_their_only_thread() {
    for runtime in runtimes_with_one_thread() {
        let rig = Rig::with_queues(1);
        let (consumer, permits) = start_futures(&rig, &runtime);
        runtime.spawn(async move {
            drop(consumer);
            permits.add_permits(8);
        });
        runtime.block_on(async {
            while closed_at(&rig).is_none() {
                tokio::time::sleep(MS).await;
            }
        });
        assert_eq!(closed_at(&rig), Some(9), "{runtime:?}");
    }
}

#[test]
fn a_main_with_one_thread_commits_and_closes_promptly_when_it_returns() {
    let ([first, worker], [second, _]) = (runtimes_with_one_thread(), runtimes_with_one_thread());
    for (runtime, is_owned_by_task) in [(first, false), (second, true), (worker, true)] {
        let rig = Rig::with_queues(1);
        let (consumer, _) = start_futures(&rig, &runtime);
        let ((), took) = timed(|| {
            let main = async move {
                let _consumer = consumer;
                if is_owned_by_task {
                    std::future::pending::<()>().await;
                }
            };
            if is_owned_by_task {
                drop(runtime.spawn(main))
            } else {
                runtime.block_on(main)
            }
            drop(runtime);
        });
        assert_eq!(closed_at(&rig), Some(1), "{is_owned_by_task}");
        assert!(took < 2_500 * MS, "it waited for the futures: {took:?}");
    }
}

#[tokio::test]
async fn a_drop_on_the_only_thread_does_not_wait_for_a_ticket() {
    let (rig, (sender, mut tickets)) =
        (Rig::with_queues(1), tokio::sync::mpsc::unbounded_channel());
    rig.produce(q(0), "K");
    let listener = listen::each(move |_, context| {
        let (ticket, deferred) = context.defer();
        drop(sender.send(ticket));
        Ok(deferred)
    });
    let builder = Consumer::builder(rig.script.source()).stop_timeout(3 * SECOND);
    let consumer = builder.start(listener).unwrap();
    let ticket = tickets.recv().await.unwrap();
    drop(consumer);
    ticket.settle(Ok(Outcome::Done));
    eventually("the close", || closed_at(&rig).is_some());
    assert_eq!(closed_at(&rig), Some(1));
}

#[tokio::test]
async fn a_drop_on_the_only_thread_waits_for_a_blocking_call() {
    let rig = Rig::with_queues(1);
    drop(start_busy(&rig, Kind::Each, |it| if it.is_cancelled { Step::Done } else { Step::Wait }));
    assert_eq!(closed_at(&rig), Some(2));
}

#[tokio::test]
async fn a_blocking_call_that_needs_the_only_thread_finishes_after_a_drop() {
    let (rig, runtime) = (Rig::with_queues(1), tokio::runtime::Handle::current());
    rig.produce(q(0), "K");
    let listener =
        listen::each(move |_, _| Ok(runtime.block_on(runtime.spawn(async { Outcome::Done }))?));
    let builder = Consumer::builder(rig.script.source()).stop_timeout(3 * SECOND);
    let consumer = builder.start(listener).unwrap();
    eventually("the call", || consumer.metrics().delivered == 1);
    drop(consumer);
    while closed_at(&rig).is_none() {
        tokio::time::sleep(MS).await;
    }
    assert_eq!(closed_at(&rig), Some(1));
}

/// Runs a function with the timeout of the source's `close`.
struct BeforeClose<F>(F);

impl<F: FnMut(Duration) + Send> Tap for BeforeClose<F> {
    fn close(
        &mut self,
        source: &mut dyn Source,
        timeout: Duration,
        events: &mut Vec<SourceEvent>,
    ) -> Result<(), SourceError> {
        self.0(timeout);
        source.close(timeout, events)
    }
}

#[test]
fn a_drop_does_not_wait_after_a_stop_has_timed_out() {
    let (rig, latch) = (Rig::with_queues(1), Latch::new());
    let closing = latch.clone();
    let source = BeforeClose(move |_| closing.pass()).on(rig.script.source());
    let consumer = Consumer::builder(source).start(rig.done()).unwrap();
    consumer.stop(100 * MS).unwrap_err();
    let ((), took) = timed(|| drop(consumer));
    latch.open();
    assert!(took < 2 * SECOND, "{took:?}");
}

#[test]
fn a_stop_behind_a_hung_call_keeps_time_for_a_slow_broker() {
    const LATENCY: Duration = Duration::from_millis(600);
    let script = Script::new().with_locks(60 * SECOND);
    let (rig, latch) = (Rig::in_mode(Mode::KeySharded, script, 2), Latch::new());
    let (timeouts, hung) = (Log::default(), latch.clone());
    let log = timeouts.clone();
    rig.script.hold_commits();
    let source = BeforeClose(move |timeout| log.push(timeout)).on(rig.script.source());
    let listener = listen::each(move |message, _| {
        if message.queue() == q(0) {
            hung.pass();
        }
        Ok(Outcome::Done)
    });
    // After the first commit, only the stop commits.
    let builder = Consumer::builder(source).commit_count(2).commit_interval(3_600 * SECOND);
    let consumer = builder.queue_locks(true).start(listener).unwrap();
    let answer_slowly = || {
        rig.script.wait_for("a commit", |it| it.is_closed() || !it.unanswered().is_empty());
        _ = rig.script.wait_until(|it| it.is_closed(), LATENCY);
        for commit in rig.script.look(|it| it.unanswered()) {
            rig.script.answer_commit(commit.tag, &CommitAnswer::Stored);
        }
    };
    rig.produce_all(q(1), ["a", "a"]);
    answer_slowly();
    rig.produce(q(1), "a");
    eventually("the third message", || consumer.metrics().succeeded == 3);
    rig.produce(q(0), "b");
    latch.wait_for_arrivals(1);
    let stop = spawn("stop", move || consumer.stop(5 * SECOND));
    while !rig.script.look(|it| it.is_closed()) {
        answer_slowly();
    }
    let error = stop.join().unwrap().unwrap_err();
    latch.open();
    assert!(error.is_deadline() && error.report().unwrap().all_committed(), "{error}");
    assert_eq!(rig.script.committed(q(1)), Some(3));
    assert_eq!(rig.script.look(|it| [0, 1].map(|n| it.is_locked(q(n)))), [true, false]);
    assert!(timeouts.all()[0] >= LATENCY, "{:?}", timeouts.all());
}

#[test]
fn a_listener_can_drop_its_own_consumer() {
    let (rig, handle) = (Rig::with_queues(1), Arc::new(Mutex::new(None::<Consumer>)));
    let (own, waits) = (Arc::clone(&handle), Log::default());
    let log = waits.clone();
    let listener = rig.each(move |_, _| {
        log.push(timed(|| drop(own.lock().take())).1);
        Ok(Outcome::Done)
    });
    *handle.lock() = Some(rig.builder().start(listener).unwrap());
    rig.produce(q(0), "K");
    eventually("the close", || closed_at(&rig) == Some(1));
    assert!(waits.all()[0] < 2 * SECOND, "it waited for its own call: {:?}", waits.all());
}

#[test]
fn a_long_stop_says_what_it_waits_for_and_a_second_signal_ends_it() {
    let rig = Rig::with_queues(1);
    let (consumer, latch) = start_hung(&rig, Kind::Each);
    consumer.stopper().stop_gracefully();
    consumer.stopper().interrupt();
    consumer.stopper().stop_gracefully();
    let expected = "the stop waits for the call for it/0 offset 1, key (hidden)";
    rig.events.wait_for("the warning", |it| it.to_string().starts_with(expected));
    assert_eq!(closed_at(&rig), None);
    consumer.stopper().interrupt();
    eventually("the close", || closed_at(&rig) == Some(1));
    assert!(consumer.wait().unwrap_err().is_deadline());
    latch.open();
}

struct SlowToSave(Latch);

impl Listener for SlowToSave {
    fn on_message(&mut self, _: &Message, _: &mut Context<'_>) -> Handled {
        Ok(Outcome::Done)
    }

    fn on_stop(&mut self) {
        self.0.pass();
    }
}

#[test]
fn an_on_stop_that_outlasts_the_deadline_is_an_error_and_an_event() {
    let (rig, latch) = (Rig::with_queues(1), Latch::new());
    let hook = latch.clone();
    let listener = listen::per_shard(move |_| SlowToSave(hook.clone()));
    let consumer = rig.builder().shards(1).start(listener).unwrap();
    rig.commit_round(q(0), "K");
    consumer.stopper().stop();
    latch.wait_for_arrivals(1);
    drop(consumer.stop(100 * MS));
    let error = consumer.wait().unwrap_err();
    assert!(error.is_deadline() && error.to_string().contains("on_stop"), "{error}");
    let expected = "shard 0: stopped before on_stop has returned";
    assert_eq!(rig.events.count(|it| it.to_string().starts_with(expected)), 1);
    latch.open();
}
