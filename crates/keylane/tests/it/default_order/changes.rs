//! A queue that changes between its own lane and the lanes of keys.

use keylane::{OrderlyStatus, ProblemKind};

use super::*;

/// Like [`ByPrefix`], but one entity can have messages in both kinds of lanes.
struct Mixed;

impl DefaultOrder for Mixed {
    fn version(&self) -> u32 {
        1
    }

    fn mixes_lanes(&self, _: QueueId) -> bool {
        true
    }

    fn lane(&self, message: &Message) -> Lane {
        ByPrefix(1).lane(message)
    }
}

/// The offsets at which the kind changes. The queue begins with its own lane.
const CHANGES: [u64; 6] = [100, 300, 301, 302, 400, 599];

fn section(offset: u64) -> usize {
    CHANGES.partition_point(|change| *change <= offset)
}

fn key(offset: u64) -> String {
    format!("{}{}", if section(offset).is_multiple_of(2) { "q" } else { "k" }, offset % 37)
}

fn rig() -> Rig {
    let script = Script::new();
    script.set_default_order(Mixed);
    let rig = Rig::in_mode(keylane::Mode::KeySharded, script, 1);
    rig.produce_all(q(0), (0..600).map(key));
    rig
}

#[test]
fn no_message_passes_a_change_despite_retries() {
    for kind in Kind::ALL {
        let rig = rig();
        let calls = Log::default();
        let log = calls.clone();
        let builder = rig.builder().shards(4).failure(no_retry().backoff(MS, MS));
        let consumer = kind.start(&rig, builder, move |call| {
            log.push(call.offset);
            if call.offset % 25 == 24 && call.attempt == 1 { Step::Fail } else { Step::Done }
        });
        rig.wait_for_commit(q(0), 600);
        rig.stop(&consumer);
        let calls = calls.all();
        assert!(calls.iter().copied().map(section).is_sorted(), "{kind:?}: {calls:?}");
    }
}

/// Starts a member for which the message at `stuck` fails. Returns the offsets that succeed.
fn start(script: &Script, builder: ConsumerBuilder, stuck: u64) -> (Consumer, Log<u64>) {
    script.assign(q(0));
    let done = Log::default();
    let log = done.clone();
    let listener = listen::each(move |message, _| {
        if message.offset().get() == stuck {
            return Ok(Outcome::Retry);
        }
        log.push(message.offset().get());
        Ok(Outcome::Done)
    });
    (builder.failure(no_retry()).stall_after(50 * MS).start(listener).unwrap(), done)
}

fn mixed_topic(key: impl Fn(u64) -> Option<String>) -> Script {
    let script = Script::new();
    script.keep_metadata(4_096);
    script.set_default_order(Mixed);
    script.append(q(0), (0..600).map(|at| keyed(q(0), at, key(at).as_deref())));
    script
}

#[test]
fn a_stuck_key_holds_the_next_change_but_no_other_key_across_restarts() {
    let script = mixed_topic(|at| Some(key(at)));
    let is_blocked = |at: &u64| *at >= 300 || (*at >= 110 && key(*at) == key(110));
    let healthy = (0..600).filter(|at| !is_blocked(at)).collect();
    for expected in [healthy, Vec::new()] {
        let (consumer, done) = start(&script, Consumer::builder(script.restart()), 110);
        eventually("the queue waits at the change", || {
            let is_stall = |problem: &keylane::status::Problem| {
                problem.kind == ProblemKind::Standstill && problem.what.contains("sharding key")
            };
            consumer.health().problems.iter().any(is_stall) && done.len() >= expected.len()
        });
        consumer.stop(PATIENCE).unwrap();
        let mut done = done.all();
        done.sort_unstable();
        assert_eq!(done, expected);
    }
    let (consumer, done) =
        start(&script, Consumer::builder(script.restart()).stop_at_end(true), 600);
    consumer.wait().unwrap();
    let mut done = done.all();
    assert!(done.iter().copied().map(section).is_sorted(), "{done:?}");
    done.sort_unstable();
    assert_eq!(done, Vec::from_iter((0..600).filter(is_blocked)));
}

#[test]
fn options_that_replace_the_order_need_no_barrier() {
    let options: [fn(ConsumerBuilder) -> ConsumerBuilder; 3] = [
        |builder| builder.no_key(NoKey::Spread),
        |builder| builder.order_by(0, |_, _| None),
        |builder| builder.route_by(|message| Ok(message.key_bytes().cloned())),
    ];
    for option in options {
        let script = mixed_topic(|at| (at % 10 != 5).then(|| format!("k{at}")));
        let builder = Consumer::builder(script.restart()).no_key(NoKey::OneLane);
        let (consumer, done) = start(&script, option(builder), 0);
        eventually("all other messages", || done.len() == 599);
        consumer.stop(PATIENCE).unwrap();
    }
}

#[test]
fn messages_that_wait_for_an_orderly_listeners_commit_do_not_hold_a_change() {
    let rig = rig();
    let calls = Log::default();
    let log = calls.clone();
    let listener = rig.orderly(move |messages, context| {
        context.set_auto_commit(false);
        for message in messages {
            log.push(message.offset().get());
        }
        OrderlyStatus::Success
    });
    let consumer = rig.builder().shards(4).start(listener).unwrap();
    eventually("all calls", || calls.len() == 600);
    consumer.stop(PATIENCE).unwrap();
    assert!(calls.all().into_iter().map(section).is_sorted());
}

#[test]
fn evenly_mixed_traffic_runs_in_the_order_of_its_queue() {
    const COUNT: u64 = 4_000;
    let script = Script::new();
    script.set_default_order(Mixed);
    let key = |at: u64| at.is_multiple_of(2).then(|| format!("k{at}"));
    script.append(q(0), (0..COUNT).map(|at| keyed(q(0), at, key(at).as_deref())));
    let (consumer, done) = start(&script, Consumer::builder(script.source()), COUNT);
    eventually("all messages", || done.len() as u64 == COUNT);
    consumer.stop(PATIENCE).unwrap();
    assert_eq!(done.all(), Vec::from_iter(0..COUNT));
}
