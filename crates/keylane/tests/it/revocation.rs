//! What a revocation waits for: hooks, and calls under the default limits.

use std::time::Duration;

use keylane::status::Problem;
use keylane::{
    Consumer, ConsumerBuilder, Context, Event, Handled, Listener, Message, Mode, Outcome,
    ProblemKind, QueueId, listen,
};
use keylane_testkit::script::Script;

use crate::support::*;

/// Waits at one latch in the calls of queue 1, and at another in `on_revoked`.
struct Cache {
    call: Latch,
    hook: Latch,
}

impl Listener for Cache {
    fn on_message(&mut self, message: &Message, _: &mut Context<'_>) -> Handled {
        if message.queue() == q(1) {
            self.call.pass();
        }
        Ok(Outcome::Done)
    }

    fn on_revoked(&mut self, _: QueueId) {
        self.hook.pass();
    }
}

/// Starts a consumer with the default options, and lets it finish queue 0 up to offset 1.
fn start_caches(rig: &Rig, mode: Mode, timeout: Option<Duration>) -> (Consumer, Latch, Latch) {
    let (call, hook) = (Latch::new(), Latch::new());
    let latches = (call.clone(), hook.clone());
    let listener = listen::per_shard(move |_| Cache { call: call.clone(), hook: hook.clone() });
    let builder = Consumer::in_mode(mode, rig.script.source()).observer(rig.events.clone());
    let builder = builder.shards(if mode == Mode::QueueLocked { 2 } else { 1 });
    let builder = timeout.into_iter().fold(builder, ConsumerBuilder::revoke_timeout);
    let consumer = builder.commit_interval(5 * MS).start(listener).unwrap();
    rig.commit_round(q(0), "K");
    (consumer, latches.0, latches.1)
}

/// Asserts that queue 0 is still held after some steps of the source thread.
#[track_caller]
fn assert_held(script: &Script) {
    let polls = script.look(|state| state.polls());
    script.wait_for("some steps", |it| it.polls() > polls + 3 || it.is_released(q(0)));
    assert!(!script.look(|state| state.is_released(q(0))));
}

fn wait_for_release(script: &Script) {
    script.wait_for("the release", |state| state.is_released(q(0)));
}

#[test]
fn a_queue_is_released_after_its_hook_has_returned() {
    for mode in [Mode::KeySharded, Mode::QueueLocked, Mode::Concurrent] {
        let rig = Rig::with_queues(1);
        let (consumer, _, hook) = start_caches(&rig, mode, None);
        rig.script.begin_revoke(q(0));
        hook.wait_for_arrivals(1);
        assert_held(&rig.script);
        hook.open();
        wait_for_release(&rig.script);
        consumer.stop(PATIENCE).unwrap();
        assert_eq!(rig.events.count(|it| matches!(it, Event::HookTimedOut { .. })), 0);
    }
}

#[test]
fn a_call_for_another_queue_delays_the_release_only_if_its_instance_has_seen_this_one() {
    for (mode, has_seen) in [(Mode::KeySharded, true), (Mode::QueueLocked, false)] {
        let rig = Rig::with_queues(2);
        let (consumer, call, hook) = start_caches(&rig, mode, None);
        hook.open();
        rig.produce(q(1), "L");
        call.wait_for_arrivals(1);
        rig.script.begin_revoke(q(0));
        if has_seen {
            rig.events.wait_for("it", |it| matches!(it, Event::Revoking { .. }));
            assert_held(&rig.script);
            call.open();
        }
        wait_for_release(&rig.script);
        hook.wait_for_arrivals(1);
        call.open();
        consumer.stop(PATIENCE).unwrap();
    }
}

#[test]
fn a_hook_that_outlasts_the_revocation_is_reported() {
    let rig = Rig::with_queues(1);
    let (consumer, _, hook) = start_caches(&rig, Mode::KeySharded, Some(50 * MS));
    rig.script.begin_revoke(q(0));
    wait_for_release(&rig.script);
    let event = rig.events.wait_for("it", |it| matches!(it, Event::HookTimedOut { .. }));
    let expected = "it/0: released before on_revoked has returned on shard 0";
    assert!(event.to_string().starts_with(expected), "{event}");
    hook.open();
    consumer.stop(PATIENCE).unwrap();
}

/// Starts a consumer whose only call ignores its cancellation, with the default `revoke_timeout`.
fn start_call(
    rig: &Rig,
    options: impl FnOnce(ConsumerBuilder) -> ConsumerBuilder,
) -> (Consumer, Latch) {
    let (latch, builder) = (Latch::new(), Consumer::builder(rig.script.source()).shards(1));
    rig.produce(q(0), "K");
    let call = latch.clone();
    let listener = listen::each(move |_, _| {
        call.pass();
        Ok(Outcome::Done)
    });
    let consumer = options(builder.observer(rig.events.clone())).start(listener).unwrap();
    latch.wait_for_arrivals(1);
    (consumer, latch)
}

#[test]
fn by_default_a_revocation_waits_for_a_stalled_call() {
    let rig = Rig::with_queues(1);
    let (consumer, latch) = start_call(&rig, |builder| builder.stall_after(20 * MS));
    rig.events.wait_for("the stall", |it| matches!(it, Event::Stalled { .. }));
    rig.script.begin_revoke(q(0));
    eventually("a second of waiting, or the release", || {
        let problems = consumer.health().problems;
        let is_long = |it: &Problem| it.kind == ProblemKind::Handover && it.lasting >= Some(SECOND);
        problems.iter().any(is_long) || rig.script.look(|state| state.is_released(q(0)))
    });
    assert_held(&rig.script);
    latch.open();
    wait_for_release(&rig.script);
    assert_eq!(rig.script.committed(q(0)), Some(1));
    consumer.stop(PATIENCE).unwrap();
}

#[test]
fn by_default_a_revocation_does_not_wait_beyond_the_call_timeout() {
    for has_stalled in [true, false] {
        let rig = Rig::with_queues(1);
        let (consumer, latch) = start_call(&rig, |builder| match has_stalled {
            true => builder.call_timeout(100 * MS).stall_after(200 * MS),
            false => builder.call_timeout(100 * MS),
        });
        if has_stalled {
            rig.events.wait_for("the stall", |it| matches!(it, Event::Stalled { .. }));
        }
        rig.script.begin_revoke(q(0));
        let ((), took) = timed(|| wait_for_release(&rig.script));
        assert!(took < 8 * SECOND, "{took:?}");
        rig.events.wait_for("it", |it| matches!(it, Event::RevokeTimedOut { .. }));
        let has_ended = |event: &Event| matches!(event, Event::RevokeWaitEnded { .. });
        let ended = rig.events.wait_for("the reason", has_ended).to_string();
        assert!(ended.contains("call_timeout") && !ended.contains("revoke_timeout"), "{ended}");
        latch.open();
        consumer.stop(PATIENCE).unwrap();
    }
}

#[test]
fn a_stop_does_not_wait_for_a_call_that_has_timed_out() {
    let rig = Rig::with_queues(1);
    let (consumer, latch) = start_call(&rig, |builder| builder.call_timeout(100 * MS));
    let error = consumer.stop(4 * PATIENCE).unwrap_err();
    let report = error.report().unwrap();
    assert!(report.took < PATIENCE, "{report}");
    assert_eq!((report.abandoned.len(), report.unfinished), (1, 1), "{report}");
    latch.open();
}

#[test]
fn health_reports_a_long_handover_until_the_queue_is_released() {
    let rig = Rig::with_queues(1);
    let (consumer, latch) =
        start_call(&rig, |builder| builder.stall_after(100 * MS).revoke_timeout(10 * PATIENCE));
    let handover =
        || consumer.health().problems.into_iter().find(|it| it.kind == ProblemKind::Handover);
    rig.events.wait_for("the stall", |it| matches!(it, Event::Stalled { .. }));
    assert!(handover().is_none());
    rig.script.begin_revoke(q(0));
    eventually("the problem", || {
        handover().is_some_and(|it| {
            assert!(it.lasting >= Some(100 * MS) && it.queue == Some(q(0)), "{it:?}");
            it.what.contains("running calls") && it.what.contains("`revoke_timeout`")
        })
    });
    latch.open();
    wait_for_release(&rig.script);
    assert!(handover().is_none());
    consumer.stop(PATIENCE).unwrap();
}

#[test]
fn the_start_warns_if_a_call_may_outlast_a_revocation() {
    for (revoke_timeout, warnings) in [(None, 0), (Some(90), 0), (Some(10), 1)] {
        let rig = Rig::with_queues(1);
        let (consumer, latch) = start_call(&rig, |builder| {
            let timeout = revoke_timeout.map(Duration::from_secs).into_iter();
            timeout.fold(builder.call_timeout(90 * SECOND), ConsumerBuilder::revoke_timeout)
        });
        latch.open();
        consumer.stop(PATIENCE).unwrap();
        let expected = "call_timeout is 90s, but a rebalance waits only 10.0s for running calls; \
                        raise revoke_timeout,";
        assert_eq!(rig.events.count(|it| matches!(it, Event::RevokeWaitTooShort { .. })), warnings);
        assert_eq!(rig.events.count(|it| it.to_string().starts_with(expected)), warnings);
    }
}

#[test]
fn a_stalled_call_can_still_see_its_cancellation() {
    let rig = Rig::with_queues(1);
    rig.produce(q(0), "K");
    let listener = listen::each(|_, context| {
        eventually("the cancellation", || context.is_cancelled());
        Ok(Outcome::Done)
    });
    let builder = Consumer::builder(rig.script.source()).observer(rig.events.clone());
    let consumer = builder.shards(1).stall_after(20 * MS).start(listener).unwrap();
    rig.events.wait_for("the stall", |it| matches!(it, Event::Stalled { .. }));
    rig.script.begin_revoke(q(0));
    wait_for_release(&rig.script);
    assert_eq!(rig.script.committed(q(0)), Some(1));
    consumer.stop(PATIENCE).unwrap();
}

#[test]
fn a_stalled_hook_does_not_hold_its_queue_until_the_deadline() {
    let (rig, call, hook) = (Rig::with_queues(1), Latch::new(), Latch::new());
    let latch = hook.clone();
    let listener = listen::per_shard(move |_| Cache { call: call.clone(), hook: latch.clone() });
    let builder = rig.builder().shards(1).stall_after(20 * MS).revoke_timeout(10 * PATIENCE);
    let consumer = builder.start(listener).unwrap();
    rig.produce(q(0), "K");
    eventually("the call", || consumer.metrics().succeeded == 1);
    rig.script.begin_revoke(q(0));
    wait_for_release(&rig.script);
    rig.events.wait_for("it", |it| matches!(it, Event::HookTimedOut { .. }));
    hook.open();
    consumer.stop(PATIENCE).unwrap();
}

#[test]
fn a_busy_pool_lets_a_revoked_queue_run_its_hook() {
    let rig = Rig::with_queues(2);
    let listener = listen::each(|_, _| {
        std::thread::park_timeout(10 * MS);
        Ok(Outcome::Done)
    });
    let builder = Consumer::in_mode(Mode::QueueLocked, rig.script.source()).shards(1);
    let consumer = builder.start(listener).unwrap();
    rig.produce(q(0), "K");
    eventually("the call", || consumer.metrics().succeeded == 1);
    rig.produce_all(q(1), ["L"; 1_500]);
    eventually("the backlog", || consumer.metrics().succeeded > 1);
    rig.script.begin_revoke(q(0));
    wait_for_release(&rig.script);
    assert!(consumer.metrics().succeeded < 1_500, "the hook has waited for the whole backlog");
    consumer.stop(PATIENCE).unwrap();
}

/// A commit of five seconds ago is repeated, and would fail if the release came first.
#[test]
fn a_release_waits_for_a_repeated_commit_but_not_until_it_times_out() {
    let rig = Rig::with_queues(1);
    let consumer = rig.builder().revoke_timeout(10 * PATIENCE).start(rig.done()).unwrap();
    rig.commit_round(q(0), "K");
    let committed_at = now();
    eventually("the commit is old", || now() - committed_at > 6 * SECOND);
    rig.script.hold_commits();
    let revoked_at = now();
    rig.script.begin_revoke(q(0));
    wait_for_release(&rig.script);
    assert!(now() - revoked_at >= 2 * SECOND, "the release has not waited");
    assert_eq!(consumer.metrics().commit_failures, 0);
    assert_eq!(rig.script.let_commits_go(), 1);
    rig.stop(&consumer);
}
