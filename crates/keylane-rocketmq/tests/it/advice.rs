//! The engine's warnings and problems name RocketMQ's fixes.

use std::time::{Duration, Instant};

use keylane::{Consumer, Mode, Outcome, StartFrom, listen};
use keylane_rocketmq::{Config, KeyFrom, RocketMqSource};
use keylane_testkit::wait::until;

use crate::broker::Put;
use crate::logs;
use crate::member::{cluster, on_broker, unsubscribed};

const STOP: Duration = Duration::from_secs(20);

fn start(config: Config) -> Consumer {
    let builder = Consumer::builder(RocketMqSource::new(config).unwrap()).shards(2);
    builder.start_from(StartFrom::Earliest).start(listen::each(|_, _| Ok(Outcome::Done))).unwrap()
}

#[test]
fn missing_keys_are_reported_only_if_a_property_was_chosen() {
    logs::capture();
    // Each case: topic, the property with a unique value, key rule, warnings and problems.
    let cases = [
        ("keys-unique", "KEYS", KeyFrom::default(), 0),
        ("keys-absent", "other", KeyFrom::default(), 0),
        ("keys-chosen", "KEYS", KeyFrom::Keys, 0),
        ("keys-chosen-absent", "other", KeyFrom::Keys, 1),
    ];
    for (topic, property, rule, expected) in cases {
        let cluster = cluster(1);
        cluster.topic("a", topic, 1);
        for n in 0..600 {
            cluster.put("a", topic, 0, Put::new("x").with(property, &n.to_string()));
        }
        let consumer = start(unsubscribed(&cluster).subscribe(topic, "*").key(rule));
        until(topic, || consumer.metrics().succeeded == 600);
        assert_eq!(consumer.health().problems.len(), expected, "{topic}");
        consumer.stop(STOP).unwrap();
        assert_eq!(logs::count(&[&format!("{topic}:")]), expected, "{topic}");
    }
    assert_eq!(logs::count(&["keys-chosen-absent", "the default, the sharding key"]), 1);
}

#[test]
fn one_call_per_queue_is_reported_once_if_keys_would_lift_that_limit() {
    logs::capture();
    // Each case: topic, property, its distinct values in 100 messages, mode, expected warnings.
    let cases = [
        ("limit-unique", "KEYS", 100, Mode::KeySharded, 0),
        ("limit-resent-two", "KEYS", 98, Mode::KeySharded, 0),
        ("limit-resent-batch", "KEYS", 50, Mode::KeySharded, 0),
        ("limit-constant", "KEYS", 1, Mode::KeySharded, 0),
        ("limit-sharded", "__SHARDINGKEY", 10, Mode::KeySharded, 0),
        ("limit-locked", "KEYS", 10, Mode::QueueLocked, 0),
        ("limit-accounts", "KEYS", 10, Mode::KeySharded, 1),
        ("limit-by-queue", "KEYS", 10, Mode::KeySharded, 1),
    ];
    for (topic, property, keys, mode, expected) in cases {
        let cluster = cluster(1);
        cluster.topic("a", topic, 2);
        for n in 0..100 {
            let put = Put::new("x").with(property, &(n % keys).to_string());
            cluster.put("a", topic, n % 2, put);
        }
        let mut config = unsubscribed(&cluster).subscribe(topic, "*");
        if topic == "limit-by-queue" {
            config = config.key(KeyFrom::ShardingKeyOrQueue);
        }
        let builder = Consumer::in_mode(mode, RocketMqSource::new(config).unwrap()).shards(8);
        let listener = listen::each(|_, _| Ok(Outcome::Done));
        let consumer = builder.start_from(StartFrom::Earliest).start(listener).unwrap();
        until(topic, || consumer.metrics().succeeded == 100);
        assert!(consumer.health().is_well(), "{}", consumer.health());
        consumer.stop(STOP).unwrap();
        let fix = format!("set rocketmq.topics.{topic}.key = \"keys\"");
        let warnings = logs::count(&["one call at a time", &fix]);
        assert_eq!((warnings, logs::count(&[topic])), (expected, expected), "{topic}");
    }
}

#[test]
#[ignore = "long: cargo xtask ci --only scenarios"]
fn the_locks_of_a_killed_member_get_one_warning_with_the_remedy() {
    logs::capture();
    let (cluster, topic) = (cluster(1), "locked-out");
    cluster.topic("a", topic, 13);
    let lock = |queue| (("g".into(), topic.into(), queue), ("killed".into(), Instant::now()));
    on_broker(&cluster, |broker| broker.locks.extend((0..13).map(lock)));
    let consumer = start(unsubscribed(&cluster).subscribe(topic, "*"));
    let summaries = || logs::count(&["13 queues, locked by another member", "60 s", "client_id"]);
    until("a warning", || summaries() + logs::count(&[topic]) > 0);
    until("the problems", || consumer.health().problems.len() == 13);
    let health = consumer.health();
    on_broker(&cluster, |broker| broker.locks.clear());
    until("the locks", || consumer.health().is_well());
    assert_eq!((summaries(), logs::count(&[topic])), (1, 0));
    assert!(health.to_string().contains("client_id"), "{health}");
    consumer.stop(STOP).unwrap();
}
