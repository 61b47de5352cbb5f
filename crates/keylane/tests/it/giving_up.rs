//! The promises about giving up on a message, with only a policy and a sink set.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use keylane::source::QueueId;
use keylane::{
    Consumer, ConsumerBuilder, Event, FailurePolicy, Message, Outcome, ProblemKind, listen,
};
use keylane_testkit::script::Script;

use crate::support::{Kind, Letters, MS, PATIENCE, Rig, SECOND, Step, eventually, now, offset, q};

mod backlogs;
mod impasse;
mod unaided;

const BURST: u64 = 20;

fn other_topic() -> QueueId {
    QueueId::new("other", 1)
}

fn policy() -> FailurePolicy {
    FailurePolicy::default().backoff(MS, 50 * MS)
}

fn script() -> Script {
    let script = Script::new();
    script.keep_metadata(4_096);
    script.assign(q(0));
    script.assign(other_topic());
    script
}

fn builder(script: &Script, policy: FailurePolicy) -> ConsumerBuilder {
    let builder = Consumer::builder(script.source()).shards(4).commit_interval(5 * MS);
    builder.failure(policy).dead_letters(Letters::default())
}

/// Appends messages, whose keys are computed from their offsets. Returns the queue's end.
fn send(script: &Script, queue: QueueId, count: u64, key: impl Fn(u64) -> String) -> u64 {
    let end = script.look(|state| state.end(queue)).get();
    let message = |at| Message::new(queue, offset(at)).with_key(key(at)).with_payload("x");
    script.append(queue, (end..end + count).map(message));
    end + count
}

fn send_live(script: &Script, queue: QueueId, count: u64) -> u64 {
    send(script, queue, count, |at| format!("live/{at}"))
}

fn is_live(message: &Message) -> bool {
    message.key().is_some_and(|key| key.starts_with(b"live/"))
}

fn await_commit(script: &Script, queue: QueueId, end: u64) {
    eventually("the commit", || script.committed(queue) >= Some(end));
}

fn await_problem(consumer: &Consumer, kind: ProblemKind) -> String {
    let mut found = None;
    eventually("the problem", || {
        found = consumer.health().problems.into_iter().find(|problem| problem.kind == kind);
        found.is_some()
    });
    found.unwrap().what
}

#[track_caller]
fn assert_the_promise(consumer: &Consumer) {
    let metrics = consumer.metrics();
    let most = BURST + metrics.succeeded / 10;
    assert!(metrics.dead_lettered <= most, "{} of at most {most}", metrics.dead_lettered);
}

fn malformed() -> Outcome {
    Outcome::Malformed("no such column".into())
}

#[test]
fn a_renamed_routing_field_costs_one_burst() {
    let script = script();
    send(&script, q(0), 2_000, |at| at.to_string());
    let builder = builder(&script, FailurePolicy::default().attempts_max(1));
    let builder = builder.route_by(|_| Err("no such field".into()));
    let consumer = builder.start(listen::handler(|_| Outcome::Done)).unwrap();
    eventually("every message", || {
        let metrics = consumer.metrics();
        metrics.dead_lettered + metrics.flow.over_budget >= 2_000 && metrics.dead_lettered >= BURST
    });
    assert_eq!(consumer.metrics().dead_lettered, BURST);
    assert!(await_problem(&consumer, ProblemKind::DeadLetterBudget).contains("no such field"));
    consumer.lift_dead_letter_budget().unwrap();
    await_commit(&script, q(0), 2_000);
    consumer.stop(PATIENCE).unwrap();
}

#[test]
fn a_release_that_finds_half_of_the_traffic_malformed_loses_a_tenth_of_the_rest() {
    let script = script();
    send(&script, q(0), 2_000, |at| (at % 999).to_string());
    let is_broken = Arc::new(AtomicBool::new(true));
    let release = Arc::clone(&is_broken);
    let listener = listen::handler(move |message| {
        let is_hit = message.offset().get() % 2 == 0 && release.load(Ordering::Relaxed);
        if is_hit { malformed() } else { Outcome::Done }
    });
    let consumer = builder(&script, policy()).start(listener).unwrap();
    eventually("the first calls", || consumer.metrics().delivered >= 1_400);
    let what = await_problem(&consumer, ProblemKind::DeadLetterBudget);
    assert!(what.contains("`dead_letter_budget.share`"), "{what}");
    assert_the_promise(&consumer);
    is_broken.store(false, Ordering::Relaxed);
    await_commit(&script, q(0), send_live(&script, q(0), 20));
    assert!(consumer.metrics().dead_lettered <= BURST + 100);
    consumer.stop(PATIENCE).unwrap();
}

#[test]
fn a_pause_of_a_permanent_fault_does_not_release_the_backlog() {
    let script = script();
    send(&script, q(0), 5_000, |at| (at % 25).to_string());
    let successes_left = Arc::new(AtomicU64::new(0));
    let left = Arc::clone(&successes_left);
    let listener = listen::handler(move |message| {
        let take = || left.try_update(Ordering::Relaxed, Ordering::Relaxed, |n| n.checked_sub(1));
        if is_live(message) || take().is_ok() { Outcome::Done } else { malformed() }
    });
    let consumer = builder(&script, policy()).start(listener).unwrap();
    eventually("every key", || consumer.metrics().flow.over_budget >= 25);
    // 195 successes give 19.5 tokens. They fit the bucket even if no message waits meanwhile, and
    // rounding cannot cost the last whole one.
    successes_left.store(175, Ordering::Relaxed);
    send_live(&script, q(0), 20);
    eventually("the pause", || consumer.metrics().succeeded == 195);
    eventually("the tokens", || consumer.metrics().dead_lettered >= BURST + 19);
    await_problem(&consumer, ProblemKind::DeadLetterBudget);
    assert_the_promise(&consumer);
    // End the fault between calls: a failure that settled later could take a new success's token.
    consumer.pause();
    eventually("no call", || consumer.metrics().shards.iter().all(|shard| shard.running == 0));
    successes_left.store(u64::MAX, Ordering::Relaxed);
    consumer.resume();
    await_commit(&script, q(0), send_live(&script, q(0), 20));
    assert_eq!(consumer.metrics().dead_lettered, BURST + 19);
    consumer.stop(PATIENCE).unwrap();
}

#[test]
fn a_free_token_wakes_one_waiting_message_and_other_topics_free_none() {
    let script = script();
    send(&script, q(0), 1_000, |at| at.to_string());
    let listener =
        listen::handler(|message| if is_live(message) { Outcome::Done } else { malformed() });
    let consumer = builder(&script, policy()).start(listener).unwrap();
    eventually("every call", || consumer.metrics().flow.over_budget >= 1_000 - BURST);
    await_commit(&script, other_topic(), send_live(&script, other_topic(), 1_000));
    send_live(&script, q(0), 55);
    eventually("five tokens", || consumer.metrics().dead_lettered >= BURST + 5);
    let metrics = consumer.metrics();
    assert_eq!(metrics.dead_lettered, BURST + 5);
    // After 10 s, the waiting messages also take turns, one in 5 s.
    assert!(metrics.flow.over_budget <= 1_000, "{} refusals", metrics.flow.over_budget);
    consumer.stop(PATIENCE).unwrap();
}

const GIVE_UP_AFTER: Duration = Duration::from_millis(1_200);

/// Keeps the first topic busy while the second is down for twice `give_up_after`, with a rebalance
/// in the middle, and then ends the outage.
fn outlast_give_up_after(rig: &Rig, consumer: &Consumer, is_down: &AtomicBool) {
    let keep_busy = || {
        let began = now();
        eventually("the limit", || {
            rig.produce(q(0), "live");
            now() > began + GIVE_UP_AFTER
        });
    };
    rig.script.assign(other_topic());
    rig.produce_all(other_topic(), (0..10).map(|key| key.to_string()));
    keep_busy();
    rig.script.begin_revoke(other_topic());
    rig.events.wait_for("the revocation", |event| matches!(event, Event::Revoked { .. }));
    rig.script.assign(other_topic());
    keep_busy();
    is_down.store(false, Ordering::Relaxed);
    rig.wait_for_commit(other_topic(), 10);
    assert_eq!(consumer.metrics().dead_lettered, 0);
    consumer.stop(PATIENCE).unwrap();
}

#[test]
fn errors_of_a_topic_that_is_down_beside_a_working_one_lose_nothing() {
    let run = |kind: Kind, policy: FailurePolicy| {
        let rig = Rig::with_queues(1);
        let is_down = Arc::new(AtomicBool::new(true));
        let outage = Arc::clone(&is_down);
        let builder = rig.default_builder().failure(policy).dead_letters(Letters::default());
        let consumer = kind.start(&rig, builder, move |delivery| {
            let fails = delivery.queue == 1 && outage.load(Ordering::Relaxed);
            if fails { Step::Fail } else { Step::Done }
        });
        outlast_give_up_after(&rig, &consumer, &is_down);
    };
    std::thread::scope(|scope| {
        for kind in Kind::ALL {
            scope.spawn(move || run(kind, policy().give_up_after(GIVE_UP_AFTER)));
        }
        run(Kind::Each, policy().attempts_max(3));
    });
}

#[test]
fn an_unavailable_topic_beside_a_working_one_loses_nothing() {
    let rig = Rig::with_queues(1);
    let is_down = Arc::new(AtomicBool::new(true));
    let outage = Arc::clone(&is_down);
    let listener = listen::handler(move |message| {
        let fails = message.topic() == "other" && outage.load(Ordering::Relaxed);
        if fails { Outcome::unavailable("HTTP 503", None) } else { Outcome::Done }
    });
    let builder = rig.default_builder().failure(policy().give_up_after(GIVE_UP_AFTER));
    let consumer = builder.dead_letters(Letters::default()).start(listener).unwrap();
    outlast_give_up_after(&rig, &consumer, &is_down);
}

#[test]
fn lifting_the_budget_releases_poison_that_keeps_the_breaker_open() {
    let script = script();
    send(&script, q(0), 30, |at| at.to_string());
    let builder = builder(&script, policy().attempts_max(3));
    let consumer = builder.start(listen::handler(|_| Outcome::Retry)).unwrap();
    let what = await_problem(&consumer, ProblemKind::CircuitBreaker);
    assert!(what.contains("`keylane lift-budget`"), "{what}");
    assert_eq!(consumer.metrics().dead_lettered, 0);
    assert!(consumer.lift_dead_letter_budget().unwrap() > 0);
    await_commit(&script, q(0), 30);
    assert_eq!(consumer.metrics().dead_lettered, 30);
    consumer.stop(PATIENCE).unwrap();
}

#[test]
fn a_backfill_that_the_budget_blocks_ends_with_an_error() {
    let script = script();
    send(&script, q(0), 100, |at| at.to_string());
    let builder = builder(&script, policy()).stop_at_end(true).stall_after(SECOND / 2);
    let consumer = builder.start(listen::handler(|_| malformed())).unwrap();
    let error = consumer.wait().unwrap_err().to_string();
    assert!(error.contains("`dead_letter_budget.share`") && error.contains("no such"), "{error}");
    assert_eq!(consumer.metrics().dead_lettered, BURST);
}
