//! A source's default order, and the options that replace it.

use keylane::source::{DefaultOrder, Lane};
use keylane::{
    Consumer, ConsumerBuilder, Effect, Event, Message, NoKey, Outcome, QueueId, Rule, Subject,
    Until, listen,
};
use keylane_testkit::script::Script;

use crate::support::*;

mod changes;

/// Applies to queue 0. A key `q…` or no key is in the queue's lane, and `n-NAME-…` in a named one.
struct ByPrefix(u32);

impl DefaultOrder for ByPrefix {
    fn version(&self) -> u32 {
        self.0
    }

    fn applies_to(&self, queue: QueueId) -> bool {
        queue == q(0)
    }

    fn lane(&self, message: &Message) -> Lane {
        match message.key() {
            None | Some([] | [b'q', ..]) => Lane::Queue,
            Some([b'n', b'-', name, ..]) => Lane::Named(vec![*name]),
            Some(_) => Lane::Key,
        }
    }
}

fn keyed(queue: QueueId, at: u64, key: Option<&str>) -> Message {
    let message = Message::new(queue, offset(at));
    match key {
        Some(key) => message.with_key(key.to_owned()),
        None => message,
    }
}

/// Fails the first message, and returns the offsets of the others that have run nevertheless. The
/// last one must be among them. They share a shard, which takes them in order.
fn overtaking(
    queue: QueueId,
    keys: &[Option<&str>],
    options: fn(ConsumerBuilder) -> ConsumerBuilder,
) -> Vec<u64> {
    let script = Script::new();
    script.set_default_order(ByPrefix(1));
    script.append(queue, (0..).zip(keys).map(|(at, key)| keyed(queue, at, *key)));
    script.assign(queue);
    let calls = Log::default();
    let seen = calls.clone();
    let listener = listen::each(move |message, _| match message.offset().get() {
        0 => Ok(Outcome::Retry),
        at => {
            seen.push(at);
            Ok(Outcome::Done)
        }
    });
    let builder = Consumer::builder(script.source()).shards(1).failure(no_retry());
    let consumer = options(builder).start(listener).unwrap();
    eventually("the last message", || calls.all().contains(&(keys.len() as u64 - 1)));
    consumer.stop(PATIENCE).unwrap();
    calls.all()
}

const MIXED: [Option<&str>; 5] = [Some("q1"), Some("q2"), None, Some(""), Some("other")];

#[test]
fn messages_with_and_without_keys_share_their_queues_lane() {
    assert_eq!(overtaking(q(0), &MIXED, |builder| builder), [4]);
    assert_eq!(overtaking(q(1), &MIXED, |builder| builder), [1, 2, 3, 4]);
}

#[test]
fn keys_with_one_name_share_a_lane() {
    let keys = ["n-a-1", "n-a-2", "a", "n-b-1"].map(Some);
    assert_eq!(overtaking(q(0), &keys, |builder| builder), [3]);
}

#[test]
fn the_consumers_options_replace_the_default_order() {
    assert_eq!(overtaking(q(0), &MIXED, |builder| builder.order_by(0, |_, _| None)), [1, 2, 3, 4]);
    let routed =
        |builder: ConsumerBuilder| builder.route_by(|message| Ok(message.key_bytes().cloned()));
    assert_eq!(overtaking(q(0), &MIXED, routed), [1, 2, 3, 4]);
    assert_eq!(overtaking(q(0), &MIXED, |builder| builder.no_key(NoKey::OneLane)), [2, 4]);
    let layered = |builder: ConsumerBuilder| builder.order_by(0, |_, _| None).keep_queue_lanes();
    assert_eq!(overtaking(q(0), &MIXED, layered), [4]);
}

#[test]
fn a_rule_selects_its_key_within_a_queues_lane() {
    let skips = |builder: ConsumerBuilder| {
        let until = Until::Offsets(vec![(q(0), position(3))]);
        builder.rules([Rule::new(Subject::key("q1"), Effect::Skip(until))])
    };
    assert_eq!(overtaking(q(0), &["q1", "q2", "q1", "q3"].map(Some), skips), [1, 3]);
}

const MESSAGES: u64 = 8_000;

/// Returns a topic whose commit lists 100 keys and the lane of keyless messages as unfinished. They
/// have the even offsets.
fn listed_by_key() -> Script {
    let key = |at: u64| match at % 200 {
        0 => None,
        2 => Some(String::new()),
        number if number % 3 == 0 => Some(format!("n-{}-{number}", number % 10)),
        number if number % 2 == 0 => Some(format!("q{number}")),
        number => Some(number.to_string()),
    };
    let script = Script::new();
    script.keep_metadata(4_096);
    script.append(q(0), (0..MESSAGES).map(|at| keyed(q(0), at, key(at).as_deref())));
    fail_even(&script);
    script
}

fn fail_even(script: &Script) {
    let builder = Consumer::builder(script.restart()).failure(no_retry());
    script.assign(q(0));
    let listener = listen::each(|message, _| {
        Ok(if message.offset().get() % 2 == 0 { Outcome::Retry } else { Outcome::Done })
    });
    let consumer = builder.commit_interval(3_600 * SECOND).start(listener).unwrap();
    eventually("the healthy keys", || {
        let metrics = consumer.metrics();
        metrics.succeeded + metrics.finished_before == MESSAGES / 2
    });
    consumer.stop(PATIENCE).unwrap();
}

/// Finishes the topic. Returns how many odd offsets were redelivered, and whether the stored list
/// was rejected.
fn finish(script: &Script) -> (usize, bool) {
    finish_with(script, |builder| builder)
}

fn finish_with(
    script: &Script,
    options: impl FnOnce(ConsumerBuilder) -> ConsumerBuilder,
) -> (usize, bool) {
    let events = Events::default();
    let calls = Log::default();
    let builder = Consumer::builder(script.restart()).stop_at_end(true).observer(events.clone());
    script.assign(q(0));
    let seen = calls.clone();
    let listener = listen::each(move |message, _| {
        seen.push(message.offset().get());
        Ok(Outcome::Done)
    });
    options(builder).start(listener).unwrap().wait().unwrap();
    assert_eq!(calls.count(|at| at % 2 == 0) as u64, MESSAGES / 2, "a message was lost");
    let is_rejected = events.count(|event| matches!(event, Event::RoutingChanged { .. })) > 0;
    (calls.count(|at| at % 2 == 1), is_rejected)
}

#[test]
fn keys_that_were_listed_without_the_default_order_stay_readable() {
    let script = listed_by_key();
    script.set_default_order(ByPrefix(1));
    assert_eq!(finish(&script), (0, false));
}

#[test]
fn keys_that_were_listed_without_any_order_are_read_only_by_version_0_of_order_by() {
    for (version, expected) in [(0, (0, false)), (1, (4_000, true))] {
        let script = listed_by_key();
        script.set_default_order(ByPrefix(1));
        let by_bytes = |builder: ConsumerBuilder| builder.order_by(version, |_, _| None);
        assert_eq!(finish_with(&script, by_bytes), expected);
    }
}

#[test]
fn keys_that_were_listed_under_a_default_order_are_read_only_by_its_version() {
    for (version, expected) in [(1, (0, false)), (2, (4_000, true))] {
        let script = listed_by_key();
        script.set_default_order(ByPrefix(1));
        fail_even(&script);
        script.set_default_order(ByPrefix(version));
        assert_eq!(finish(&script), expected);
    }
}
