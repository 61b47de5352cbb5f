//! Poison messages that block every lane, and the outages that look the same.

use keylane::source::{DefaultOrder, Lane};
use keylane::{Bytes, CircuitBreaker, Exhausted, Mode};

use super::*;
use crate::support::by_prefix;

const PERIOD: Duration = Duration::from_millis(400);
const PER_QUEUE: u64 = 50;

/// RocketMQ's default order for messages without a sharding key.
struct ByQueue;

impl DefaultOrder for ByQueue {
    fn version(&self) -> u32 {
        1
    }

    fn lane(&self, _: &Message) -> Lane {
        Lane::Queue
    }
}

fn queues() -> impl Iterator<Item = QueueId> {
    (0..4).map(q)
}

/// Returns four queues whose messages have different keys, but run in the order of their queue.
fn ordered_queues() -> Script {
    let script = Script::new();
    script.set_default_order(ByQueue);
    for queue in queues() {
        script.assign(queue);
        send(&script, queue, PER_QUEUE, |at| format!("shop/{}-{at}", queue.index()));
    }
    script
}

fn timed_policy() -> FailurePolicy {
    policy().give_up_after(PERIOD)
}

fn fails_at(poison: u64) -> impl keylane::IntoListener {
    listen::handler(move |message| match message.offset().get() {
        at if at == poison => Outcome::Retry,
        _ => Outcome::Done,
    })
}

#[track_caller]
fn assert_only_four_are_given_up(script: &Script, consumer: &Consumer) {
    for queue in queues() {
        await_commit(script, queue, PER_QUEUE);
    }
    let metrics = consumer.metrics();
    let given_up = metrics.dead_lettered + metrics.skipped;
    assert_eq!((given_up, metrics.succeeded), (4, 4 * PER_QUEUE - 4));
    consumer.stop(PATIENCE).unwrap();
}

#[test]
fn one_poison_message_in_each_queue_also_after_a_deploy() {
    let options: [fn(ConsumerBuilder) -> ConsumerBuilder; 5] = [
        |builder| builder,
        |builder| builder.failure(timed_policy().then(Exhausted::Skip)),
        |builder| builder.failure(policy().attempts_max(3)).stall_after(PERIOD),
        |builder| builder.circuit_breaker(CircuitBreaker::default()),
        |builder| builder.tenants(by_prefix()),
    ];
    std::thread::scope(|scope| {
        for option in options {
            // After a deploy, the poison messages come before any success.
            for poison in [0, 20] {
                scope.spawn(move || {
                    let script = ordered_queues();
                    let builder = option(builder(&script, timed_policy()));
                    let consumer = builder.start(fails_at(poison)).unwrap();
                    assert_only_four_are_given_up(&script, &consumer);
                });
            }
        }
    });
}

#[test]
fn one_poison_message_in_each_lane_of_each_kind_of_listener() {
    let run = |kind: Kind| {
        let rig = Rig::with_queues(4);
        for queue in queues() {
            rig.produce_all(queue, (0..PER_QUEUE).map(|_| queue.to_string()));
        }
        let builder = rig.default_builder().failure(timed_policy().then(Exhausted::Skip));
        let builder = builder.observer(|_: &Event| {});
        let consumer = kind.start(&rig, builder, |delivery| match delivery.offset {
            0 => Step::Fail,
            _ => Step::Done,
        });
        assert_only_four_are_given_up(&rig.script, &consumer);
    };
    std::thread::scope(|scope| {
        for kind in Kind::ALL {
            scope.spawn(move || run(kind));
        }
    });
}

#[test]
fn one_poison_message_in_each_locked_queue() {
    let rig = Rig::in_mode(Mode::QueueLocked, Script::new(), 4);
    for queue in queues() {
        send(&rig.script, queue, PER_QUEUE, |at| format!("{queue}/{at}"));
    }
    let builder = Consumer::in_mode(Mode::QueueLocked, rig.script.source());
    let builder = builder.commit_interval(5 * MS).failure(timed_policy());
    let consumer = builder.dead_letters(Letters::default()).start(fails_at(0)).unwrap();
    assert_only_four_are_given_up(&rig.script, &consumer);
}

#[test]
fn poison_in_each_queue_while_rebalances_come_within_each_period() {
    let script = ordered_queues();
    let consumer = builder(&script, policy().give_up_after(SECOND)).start(fails_at(0)).unwrap();
    let mut failed = 0;
    eventually("the first dead letter", || {
        let metrics = consumer.metrics();
        if metrics.failed > failed + 8 && metrics.flow.breaker_openings > 0 {
            failed = metrics.failed;
            queues().for_each(|queue| script.begin_revoke(queue));
            script.wait_for("the release", |state| queues().all(|queue| state.is_released(queue)));
            queues().for_each(|queue| script.assign(queue));
        }
        metrics.dead_lettered > 0
    });
    for queue in queues() {
        await_commit(&script, queue, PER_QUEUE);
    }
    consumer.stop(PATIENCE).unwrap();
}

#[test]
fn two_poison_messages_before_a_tombstone() {
    let script = script();
    let row = |at: u64| {
        let message = Message::new(q(0), offset(at)).with_key(at.to_string());
        if at == 2 { message } else { message.with_payload(at.to_string()) }
    };
    script.append(q(0), (0..300).map(row));
    let builder = builder(&script, timed_policy());
    let builder = builder.route_by(|message| Ok(message.payload().map(Bytes::copy_from_slice)));
    let listener = listen::handler(|message| match message.offset().get() {
        0 | 1 => Outcome::Retry,
        _ => Outcome::Done,
    });
    let consumer = builder.start(listener).unwrap();
    await_commit(&script, q(0), 300);
    let metrics = consumer.metrics();
    assert_eq!((metrics.dead_lettered, metrics.succeeded), (2, 298));
    consumer.stop(PATIENCE).unwrap();
}

#[test]
fn a_backfill_waits_for_the_messages_behind_poison_beyond_stall_after() {
    let script = ordered_queues();
    let builder = builder(&script, policy().give_up_after(5 * SECOND));
    let builder = builder.circuit_breaker(CircuitBreaker::default().probe_interval(10 * MS));
    let consumer = builder.stop_at_end(true).stall_after(3 * SECOND).start(fails_at(0)).unwrap();
    consumer.wait().unwrap();
    assert_eq!(consumer.metrics().dead_lettered, 4);
}

#[test]
fn a_resumed_backfill_with_only_poison_left_ends_after_stall_after() {
    let script = script();
    send(&script, q(0), 80, |at| at.to_string());
    let builder = builder(&script, policy().give_up_after(600 * SECOND));
    let builder = builder.stop_at_end(true).stall_after(PERIOD);
    let consumer = builder.start(listen::handler(|_| Outcome::Retry)).unwrap();
    let error = consumer.wait().unwrap_err().to_string();
    assert!(error.contains("only failing messages are left"), "{error}");
    assert_eq!(consumer.metrics().dead_lettered, 0);
}

#[test]
fn a_backfill_in_an_outage_ends_with_an_error_after_its_first_dead_letter() {
    let script = ordered_queues();
    let builder = builder(&script, policy().give_up_after(6 * SECOND));
    let builder = builder.stop_at_end(true).stall_after(5 * SECOND);
    let consumer = builder.start(listen::handler(|_| Outcome::Retry)).unwrap();
    let error = consumer.wait().unwrap_err().to_string();
    assert!(error.contains("only failing messages are left"), "{error}");
    assert_eq!(consumer.metrics().dead_lettered, 1);
}

/// Fails every call with `fail` for at least this time. Returns the number of dead letters, and how
/// many periods the outage has really lasted.
fn outage(
    script: &Script,
    builder: ConsumerBuilder,
    time: Duration,
    fail: fn(&Message, u64) -> Outcome,
) -> (u64, f64) {
    let is_down = Arc::new(AtomicBool::new(true));
    let service = Arc::clone(&is_down);
    let calls = AtomicU64::new(0);
    let listener = listen::handler(move |message| match service.load(Ordering::SeqCst) {
        true => fail(message, calls.fetch_add(1, Ordering::SeqCst)),
        false => Outcome::Done,
    });
    let began = now();
    let consumer = builder.start(listener).unwrap();
    eventually("the end of the outage", || now() > began + time);
    is_down.store(false, Ordering::SeqCst);
    for queue in queues() {
        await_commit(script, queue, PER_QUEUE);
    }
    let periods = (now() - began).div_duration_f64(PERIOD);
    consumer.stop(PATIENCE).unwrap();
    (consumer.metrics().dead_lettered, periods)
}

fn keyless_queues() -> Script {
    let script = Script::new();
    for queue in queues() {
        script.assign(queue);
        script.append(queue, (0..PER_QUEUE).map(|at| Message::new(queue, offset(at))));
    }
    script
}

#[test]
fn a_short_outage_costs_nothing_also_without_keys() {
    std::thread::scope(|scope| {
        for script in [ordered_queues(), keyless_queues()] {
            scope.spawn(move || {
                let builder = builder(&script, policy().attempts_max(3));
                assert_eq!(outage(&script, builder, 3 * SECOND, |_, _| Outcome::Retry).0, 0);
            });
        }
    });
}

#[test]
fn a_long_outage_costs_one_message_for_each_doubling() {
    let script = keyless_queues();
    let builder = builder(&script, timed_policy());
    let (letters, periods) = outage(&script, builder, 10 * PERIOD, |_, _| Outcome::Retry);
    let most = (periods + 1.0).log2();
    assert!(letters >= 1 && letters as f64 <= most, "{letters} in {periods} periods");
}

#[test]
fn a_long_outage_costs_nothing_if_it_is_unavailable_or_has_a_limit_of_its_own() {
    type Fail = fn(&Message, u64) -> Outcome;
    let unavailable: Fail = |_, _| Outcome::unavailable("HTTP 503", None);
    // Each message reports the outage, and then only times out.
    let at_first: Fail = |_, call| match call {
        0..24 => Outcome::unavailable("HTTP 503", None),
        _ => Outcome::Retry,
    };
    let default = CircuitBreaker::default().probe_interval(10 * MS);
    let patient = default.open_time_max(3_600 * SECOND);
    let cases = [(default, unavailable), (default, at_first), (patient, |_, _| Outcome::Retry)];
    std::thread::scope(|scope| {
        for (breaker, fail) in cases {
            scope.spawn(move || {
                let script = keyless_queues();
                let builder = builder(&script, timed_policy()).circuit_breaker(breaker);
                assert_eq!(outage(&script, builder, 6 * PERIOD, fail).0, 0);
            });
        }
    });
}

#[test]
fn an_outage_of_one_topic_costs_nothing_in_the_lulls_of_another() {
    let script = script();
    let listener = listen::handler(|message| match is_live(message) {
        true => Outcome::Done,
        false => Outcome::Retry,
    });
    let breaker = CircuitBreaker::default().probe_interval(10 * MS);
    let builder = builder(&script, timed_policy()).circuit_breaker(breaker);
    send(&script, q(0), 8, |at| at.to_string());
    let consumer = builder.start(listener).unwrap();
    for _ in 0..4 {
        let end = send_live(&script, other_topic(), 1);
        await_commit(&script, other_topic(), end);
        send(&script, q(0), 8, |at| at.to_string());
        let began = now();
        eventually("the lull", || now() > began + 3 * PERIOD);
    }
    consumer.stop(PATIENCE).unwrap();
    // Only the first lull can look like a time in which nothing works.
    assert!(consumer.metrics().dead_lettered <= 2, "{}", consumer.metrics().dead_lettered);
}
