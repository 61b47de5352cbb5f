//! Behaviour that holds for every listener kind in every mode.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use keylane::{Consumer, Event, Exhausted, FailurePolicy, Mode};
use keylane_testkit::script::Script;

use crate::support::{Delivery, Kind, Latch, MS, PATIENCE, Rig, Step, eventually, q};

/// Declares the tests `scenario::mode::kind`. Concurrent mode rejects orderly listeners.
macro_rules! suite {
    ($($scenario:ident,)*) => { $(mod $scenario {
        suite!(@mode $scenario key_sharded KeySharded, orderly Orderly);
        suite!(@mode $scenario queue_locked QueueLocked, orderly Orderly);
        suite!(@mode $scenario concurrent Concurrent,);
    })* };
    (@mode $scenario:ident $name:ident $mode:ident, $($more:tt)*) => { mod $name {
        suite!(@kinds $scenario $mode, each Each batches Batches tickets Tickets $($more)*);
        suite!(@kinds $scenario $mode, async_each AsyncEach async_batches AsyncBatches);
    } };
    (@kinds $scenario:ident $mode:ident, $($name:ident $kind:ident)*) => { $(
        #[test]
        fn $name() {
            crate::behaviour::$scenario(crate::support::Kind::$kind, keylane::Mode::$mode);
        }
    )* };
}

suite! {
    stop_commits_the_running_call_and_starts_no_other,
    stop_cancels_without_using_an_attempt,
    stop_abandons_a_hung_call_at_the_deadline,
    drain_handles_everything_and_cancels_nothing,
    revoke_commits_the_running_call_and_starts_no_other,
    revoke_cancels_without_using_an_attempt,
    revoke_times_out_and_the_message_is_redelivered,
    retries_proceed_beside_a_hung_call,
    pause_starts_no_call_until_resume,
}

fn rig(mode: Mode) -> Rig {
    Rig::in_mode(mode, Script::new(), 2)
}

/// With this policy, one attempt that is wrongly counted loses its message.
fn skip_at_once() -> FailurePolicy {
    FailurePolicy::default().attempts_max(1).then(Exhausted::Skip)
}

/// A consumer with a running call for the first message of queue 0.
struct Hung {
    rig: Rig,
    consumer: Consumer,
    /// Lets that call end.
    latch: Latch,
}

impl Hung {
    /// `then` decides about every delivery, except the hung one while it hangs.
    fn start(
        (kind, mode): (Kind, Mode),
        (failure, revoke_timeout): (FailurePolicy, Duration),
        then: impl Fn(&Delivery) -> Step + Send + Sync + 'static,
    ) -> Self {
        let (rig, latch) = (rig(mode), Latch::new());
        rig.produce(q(0), "K");
        let builder = rig.mode_builder().shards(2).batch_max(1).failure(failure);
        let builder = builder.revoke_timeout(revoke_timeout).stop_timeout(PATIENCE);
        let (release, was_open) = (latch.clone(), AtomicBool::new(false));
        let consumer = kind.start(&rig, builder, move |delivery| {
            // One more poll after the release, so that `is_cancelled` is read after it.
            let hangs = || !was_open.swap(release.is_open(), Ordering::SeqCst);
            if (delivery.queue, delivery.offset) == (0, 0) && hangs() {
                Step::Wait
            } else {
                then(delivery)
            }
        });
        rig.calls.wait_for_len(1);
        Self { rig, consumer, latch }
    }

    fn patient(kind: Kind, mode: Mode, then: fn(&Delivery) -> Step) -> Self {
        Self::start((kind, mode), (skip_at_once(), PATIENCE), then)
    }
}

/// Adds a message that waits behind the hung one, in the modes that keep an order.
fn queue_successor(rig: &Rig, consumer: &Consumer, mode: Mode) -> u64 {
    if mode == Mode::Concurrent {
        return 0;
    }
    rig.produce(q(0), "K");
    eventually("it is admitted", || consumer.metrics().admitted == 2);
    1
}

fn await_stopping(rig: &Rig) {
    rig.events.wait_for("the stop", |event| matches!(event, Event::Stopping { .. }));
}

fn start_revoke(rig: &Rig) {
    rig.script.begin_revoke(q(0));
    rig.events.wait_for("the revoke", |event| matches!(event, Event::Revoking { .. }));
}

fn fail_if_cancelled(delivery: &Delivery) -> Step {
    if delivery.is_cancelled == Some(false) { Step::Done } else { Step::Fail }
}

fn stop_commits_the_running_call_and_starts_no_other(kind: Kind, mode: Mode) {
    let Hung { rig, consumer, latch } = Hung::patient(kind, mode, |_| Step::Done);
    let waiting = queue_successor(&rig, &consumer, mode);
    consumer.stopper().stop();
    await_stopping(&rig);
    latch.open();
    assert_eq!(rig.stop_early(&consumer).unfinished, waiting);
    assert_eq!((rig.script.committed(q(0)), rig.calls.len()), (Some(1), 1));
}

fn stop_cancels_without_using_an_attempt(kind: Kind, mode: Mode) {
    let Hung { rig, consumer, latch } = Hung::patient(kind, mode, fail_if_cancelled);
    consumer.stopper().stop();
    await_stopping(&rig);
    latch.open();
    assert_eq!(rig.stop_early(&consumer).unfinished, 1);
    let metrics = consumer.metrics();
    assert_eq!((metrics.delivered, metrics.failed, metrics.skipped), (1, 0, 0));
    assert_eq!(rig.script.committed(q(0)), Some(0));
}

fn stop_abandons_a_hung_call_at_the_deadline(kind: Kind, mode: Mode) {
    let Hung { rig, consumer, latch } = Hung::patient(kind, mode, |_| Step::Done);
    drop(consumer.stop(20 * MS));
    let error = consumer.wait().unwrap_err();
    assert!(error.is_deadline(), "{error}");
    let [abandoned] = &error.report().unwrap().abandoned[..] else { panic!("{error}") };
    assert_eq!((abandoned.queue, abandoned.offset.get()), (q(0), 0));
    assert_eq!(rig.script.committed(q(0)), Some(0));
    latch.open();
}

fn drain_handles_everything_and_cancels_nothing(kind: Kind, mode: Mode) {
    let then = |it: &Delivery| if it.is_cancelled == Some(true) { Step::Fail } else { Step::Done };
    let Hung { rig, consumer, latch } = Hung::patient(kind, mode, then);
    rig.produce_all(q(0), ["K"; 49]);
    eventually("all are admitted", || consumer.metrics().admitted == 50);
    std::thread::scope(|scope| {
        scope.spawn(|| assert_eq!(rig.drain(&consumer).unfinished, 0));
        await_stopping(&rig);
        latch.open();
    });
    assert_eq!((consumer.metrics().succeeded, rig.script.committed(q(0))), (50, Some(50)));
}

fn revoke_commits_the_running_call_and_starts_no_other(kind: Kind, mode: Mode) {
    let Hung { rig, consumer, latch } = Hung::patient(kind, mode, |_| Step::Done);
    let waiting = queue_successor(&rig, &consumer, mode);
    start_revoke(&rig);
    rig.commit_round(q(1), "other");
    assert!(rig.script.look(|state| state.is_assigned(q(0))), "its call is still running");
    latch.open();
    rig.script.wait_for("the release", |state| state.is_released(q(0)));
    assert_eq!((rig.script.committed(q(0)), rig.offsets(q(0))), (Some(1), vec![0]));
    rig.script.assign(q(0));
    rig.wait_for_commit(q(0), 1 + waiting);
    rig.stop(&consumer);
}

fn revoke_cancels_without_using_an_attempt(kind: Kind, mode: Mode) {
    let Hung { rig, consumer, latch } = Hung::patient(kind, mode, fail_if_cancelled);
    start_revoke(&rig);
    latch.open();
    rig.script.wait_for("the release", |state| state.is_released(q(0)));
    let metrics = consumer.metrics();
    assert_eq!((metrics.failed, metrics.skipped, rig.script.committed(q(0))), (0, 0, Some(0)));
    rig.stop_early(&consumer);
}

fn revoke_times_out_and_the_message_is_redelivered(kind: Kind, mode: Mode) {
    let Hung { rig, consumer, latch } =
        Hung::start((kind, mode), (skip_at_once(), 20 * MS), |_| Step::Done);
    start_revoke(&rig);
    let event = rig.events.wait_for("the timeout", |it| matches!(it, Event::RevokeTimedOut { .. }));
    assert!(event.to_string().contains("offset 0, key \"K\""), "{event}");
    rig.script.wait_for("the release", |state| state.is_released(q(0)));
    if kind.is_async() {
        let is_idle = || consumer.metrics().shards.iter().all(|shard| shard.running == 0);
        eventually("the future is dropped", is_idle);
    }
    latch.open();
    let stale = u64::from(!kind.is_async());
    eventually("the late result", || consumer.metrics().stale_completions == stale);
    assert_eq!(rig.script.committed(q(0)), Some(0));
    rig.script.assign(q(0));
    rig.wait_for_commit(q(0), 1);
    rig.stop(&consumer);
    assert_eq!(rig.offsets(q(0)), [0, 0]);
}

fn retries_proceed_beside_a_hung_call(kind: Kind, mode: Mode) {
    let then =
        |it: &Delivery| if it.queue == 1 && it.attempt < 3 { Step::Fail } else { Step::Done };
    let policy = FailurePolicy::default().backoff(MS, MS);
    let Hung { rig, consumer, latch } = Hung::start((kind, mode), (policy, PATIENCE), then);
    rig.produce_all(q(1), (0..8).map(|key| key.to_string()));
    rig.wait_for_commit(q(1), 8);
    assert_eq!((rig.offsets(q(1)).len(), rig.script.committed(q(0))), (24, Some(0)));
    latch.open();
    rig.wait_for_commit(q(0), 1);
    rig.stop(&consumer);
}

fn pause_starts_no_call_until_resume(kind: Kind, mode: Mode) {
    let Hung { rig, consumer, latch } = Hung::patient(kind, mode, |_| Step::Done);
    consumer.pause();
    rig.produce_all(q(0), ["K", "L"]);
    eventually("all are admitted", || consumer.metrics().admitted == 3);
    latch.open();
    rig.wait_for_commit(q(0), 1);
    assert_eq!(rig.calls.len(), 1);
    consumer.resume();
    rig.wait_for_commit(q(0), 3);
    rig.stop(&consumer);
}
