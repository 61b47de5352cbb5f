//! A listener's outputs, on in-process brokers and on Apache's.

use std::time::Duration;

use keylane::{Consumer, FailurePolicy, Headers, Message, Outcome, Output, listen};
use keylane_rocketmq::{Client, Config, Outgoing, RocketMqSource, RocketMqTopics};
use keylane_source::{QueueId, TopicClient, read_range};

use crate::apache::Apache;
use crate::broker::{Cluster, Put, What};
use crate::copies::typed_topic;
use crate::engine::{STOP, until};
use crate::member::{cluster, config};
use crate::real::{self, Real, real};

mod batches;

const SEND_ONE: i32 = 310;
const SEND_BATCH: i32 = 320;
const TOPIC_CONFIG: i32 = 351;
const SHARDING_KEY: &str = "__SHARDINGKEY";

/// Returns a copy of the message for this topic.
pub(crate) fn copy(message: &Message, topic: &str) -> Output {
    let key = message.key_bytes().cloned().unwrap();
    Output::to(topic).with_key(key).with_payload(message.payload_bytes().cloned().unwrap())
}

fn start(config: Config, output: impl Fn(&Message) -> Output + Send + Sync + 'static) -> Consumer {
    let listener =
        listen::handler(move |message: &Message| Outcome::DoneWith(vec![output(message)]));
    let hour = Duration::from_secs(3_600);
    let builder = Consumer::builder(RocketMqSource::new(config).unwrap());
    builder.failure(FailurePolicy::default().backoff(hour, hour)).start(listener).unwrap()
}

/// Adds messages to the in-process topic `t`. The first letter of each is its sharding key.
fn put(cluster: &Cluster, payloads: &[&str]) {
    for payload in payloads {
        cluster.put("a", "t", 0, Put::new(*payload).with(SHARDING_KEY, &payload[..1]));
    }
}

/// Returns the messages in the first queue of an in-process topic.
fn stored(cluster: &Cluster, broker: &str, topic: &str) -> Vec<Put> {
    cluster.state().brokers[broker].topics[topic][0].messages.iter().flatten().cloned().collect()
}

fn payloads(cluster: &Cluster, broker: &str, topic: &str) -> Vec<String> {
    stored(cluster, broker, topic)
        .into_iter()
        .map(|put| String::from_utf8(put.body).unwrap())
        .collect()
}

#[track_caller]
fn until_true(what: &str, mut is_so: impl FnMut() -> bool) {
    until(what, || if is_so() { Ok(()) } else { Err(String::new()) });
}

#[test]
fn an_output_has_its_key_and_headers_but_not_the_delay_of_a_copied_message() {
    let cluster = cluster(1);
    cluster.topic("a", "out", 1);
    put(&cluster, &["a1"]);
    let consumer = start(config(&cluster), |message| {
        let headers = [
            ("TAGS", "paid"),
            ("DELAY", "3"),
            ("REAL_TOPIC", "t"),
            (SHARDING_KEY, "old"),
            ("empty", ""),
        ];
        let headers: Headers = headers.into_iter().map(|(name, text)| (name, Some(text))).collect();
        copy(message, "out").with_headers(headers)
    });
    until_true("it is stored", || !stored(&cluster, "a", "out").is_empty());
    consumer.stop(STOP).unwrap();
    let expected = Put::new("a1").with(SHARDING_KEY, "a").with("KEYS", "a").with("TAGS", "paid");
    assert_eq!(stored(&cluster, "a", "out")[0].properties, expected.properties);
    assert_eq!(cluster.committed("a", "g", "t", 0), Some(1));
}

#[test]
fn a_broker_that_is_down_makes_no_other_broker_store_an_output_twice() {
    let cluster = Cluster::start(&["a", "b"]);
    for (broker, topic) in [("a", "t"), ("a", "near"), ("b", "far")] {
        cluster.topic(broker, topic, 1);
    }
    cluster.fault("b", SEND_BATCH, 3, What::Refuse(2));
    put(&cluster, &["f1", "n1", "f2", "n2"]);
    let consumer = start(config(&cluster), |message| {
        copy(message, if message.key() == Some(b"f") { "far" } else { "near" })
    });
    until_true("all are committed", || cluster.committed("a", "g", "t", 0) == Some(4));
    consumer.stop(STOP).unwrap();
    assert_eq!(payloads(&cluster, "a", "near"), ["n1", "n2"]);
    assert_eq!(payloads(&cluster, "b", "far"), ["f1", "f2"]);
}

#[test]
fn a_missing_topic_blocks_only_the_keys_that_need_it() {
    let cluster = cluster(1);
    cluster.topic("a", "out", 1);
    put(&cluster, &["m1", "a1"]);
    let consumer = start(config(&cluster), |message| {
        copy(message, if message.key() == Some(b"m") { "missing" } else { "out" })
    });
    until_true("the key waits", || consumer.blocked_keys(None, 9).len() == 1);
    put(&cluster, &["m2", "a2"]);
    until_true("the other key continues", || payloads(&cluster, "a", "out").contains(&"a2".into()));
    assert_eq!(consumer.blocked_keys(None, 9).len(), 1);
    assert!(cluster.committed("a", "g", "t", 0) < Some(1));
    consumer.stop(STOP).unwrap();
}

/// Returns all messages of a topic, in order for each queue.
pub(crate) fn read_all(client: &Client, topic: &str) -> Vec<Message> {
    let mut topics = RocketMqTopics::new(client.clone());
    let mut all = Vec::new();
    for (queue, range) in topics.queues(topic).unwrap() {
        all.extend(read_range(&mut topics, queue, range).map(Result::unwrap));
    }
    all
}

fn send(real: &Real, messages: impl IntoIterator<Item = (String, String)>) {
    let outgoing = |(key, payload): (String, String)| Outgoing::new(payload).sharding_key(key);
    let batch: Vec<_> = messages.into_iter().map(outgoing).collect();
    real.client.send_batch(real.route.writable()[0], &batch).unwrap();
}

fn number(message: &Message) -> usize {
    str::from_utf8(message.payload().unwrap()).unwrap().trim().parse().unwrap()
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn real_broker_stores_outputs_in_normal_and_fifo_topics_where_send_sharded_would() {
    let real = real(2);
    let normal = format!("{}-normal", real.topic);
    let route = real::create_topic(&real.client, &normal, 4);
    let fifo = typed_topic(&real, "fifo", "FIFO");
    send(&real, (0..200).map(|n| (format!("key-{}", n % 10), n.to_string())));
    let topics = [normal.clone(), fifo.topic().to_owned()];
    let listener = listen::handler(move |message: &Message| {
        Outcome::DoneWith(topics.iter().map(|topic| copy(message, topic)).collect())
    });
    let builder = Consumer::builder(RocketMqSource::new(real.config()).unwrap());
    let consumer = builder.start_from(keylane::StartFrom::Earliest).start(listener).unwrap();
    until_true("all are finished", || consumer.metrics().succeeded >= 200);
    consumer.stop(STOP).unwrap();
    for topic in [&normal[..], fifo.topic()] {
        // A slow broker can cause repeats, so compare each key's first copies.
        let mut next: Vec<usize> = Vec::new();
        until_true("all are readable", || {
            next = (0..10).collect();
            for message in read_all(&real.client, topic) {
                let n = number(&message);
                let key = format!("key-{}", n % 10);
                assert_eq!(message.key(), Some(key.as_bytes()));
                assert!(topic != normal || Some(message.queue()) == route.queue_for(&key));
                assert!(n <= next[n % 10], "{n} is ahead of {}", next[n % 10]);
                next[n % 10] = next[n % 10].max(n + 10);
            }
            next.iter().all(|next| *next >= 200)
        });
    }
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn real_broker_with_a_low_size_limit_blocks_only_the_key_of_a_larger_output() {
    let test = "real_broker_with_a_low_size_limit_blocks_only_the_key_of_a_larger_output";
    let apache = real::is_deep(test).then(|| Apache::with_settings(test, "maxMessageSize=32768\n"));
    let Some(apache) = apache else { return };
    let real = real::real_at(apache.address(), 1);
    real::create_topic(&real.client, "out", 1);
    send(&real, (0..100).map(|n| (format!("key-{n}"), n.to_string())));
    let consumer = start(real.config(), |message| {
        let width = if number(message) == 50 { 40_000 } else { 2_000 };
        copy(message, "out").with_payload(format!("{:width$}", number(message)))
    });
    until_true("the other keys are stored", || {
        let mut numbers: Vec<_> = read_all(&real.client, "out").iter().map(number).collect();
        numbers.sort_unstable();
        numbers.dedup();
        numbers.into_iter().eq((0..100).filter(|n| *n != 50))
    });
    until_true("one key is blocked", || {
        let blocked = consumer.blocked_keys(None, 9);
        blocked.len() == 1 && format!("{blocked:?}").contains("maxMessageSize")
    });
    consumer.stop(STOP).unwrap();
}
