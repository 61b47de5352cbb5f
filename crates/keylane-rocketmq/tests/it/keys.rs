//! Tests the default order, and topics with different keys.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use keylane::{Consumer, Outcome, StartFrom, listen};
use keylane_rocketmq::{Config, KeyFrom, Outgoing, RocketMqSource};
use keylane_source::{Message, QueueId};

use crate::broker::Put;
use crate::engine::{STOP, until};
use crate::member::{Member, cluster, config, queue};
use crate::real::{Real, create_topic, real};

const ACCOUNTS: usize = 20;
const STEPS: usize = 20;

/// Sends each account's steps to the account's queue, as Java's `MessageQueueSelector` does.
fn produce(real: &Real, queues: &[QueueId], keys: impl Fn(usize, usize) -> String) {
    for (index, queue) in queues.iter().enumerate() {
        let accounts = (index..ACCOUNTS).step_by(queues.len());
        let mut batch = Vec::new();
        for step in 0..STEPS {
            for account in accounts.clone() {
                batch.push(Outgoing::new(format!("{account} {step}")).key(keys(account, step)));
            }
        }
        real.send(*queue, &batch);
    }
}

/// Identifies each message, except for a stray one that has no `KEYS`.
fn unique_keys(account: usize, step: usize) -> String {
    if step == 7 { String::new() } else { format!("event-{account}-{step}") }
}

fn account_and_step(message: &Message) -> [usize; 2] {
    let (account, step) =
        message.payload().map(str::from_utf8).unwrap().unwrap().split_once(' ').unwrap();
    [account, step].map(|number| number.parse().unwrap())
}

/// Consumes `count` messages, and asserts that each account's steps are in order. Each first step
/// is retried once, so that later ones could overtake it. A message that `is_stuck` never finishes.
fn consume(config: Config, count: usize, is_stuck: fn(&Message) -> bool) -> Vec<Message> {
    let handled = Arc::new(Mutex::new(Vec::new()));
    let seen = Arc::clone(&handled);
    let postponed = Mutex::new(std::collections::HashSet::new());
    let listener = listen::each(move |message, _| {
        let [account, step] = account_and_step(message);
        if is_stuck(message) {
            return Ok(Outcome::RetryAfter(Duration::from_secs(3_600)));
        }
        if step == 0 && postponed.lock().unwrap().insert((message.queue(), account)) {
            return Ok(Outcome::RetryAfter(Duration::from_millis(20)));
        }
        seen.lock().unwrap().push(message.clone());
        Ok(Outcome::Done)
    });
    let builder = Consumer::builder(RocketMqSource::new(config).unwrap()).shards(8);
    let consumer = builder.start_from(StartFrom::Earliest).start(listener).unwrap();
    until("all are handled", || match handled.lock().unwrap().len() {
        done if done == count => Ok(()),
        done => Err(done.to_string()),
    });
    consumer.stop(STOP).unwrap();
    let handled = handled.lock().unwrap().clone();
    let mut steps = BTreeMap::<_, Vec<usize>>::new();
    for message in &handled {
        let [account, step] = account_and_step(message);
        steps.entry((message.queue(), account)).or_default().push(step);
    }
    for (account, steps) in steps {
        assert_eq!(steps, Vec::from_iter(0..STEPS), "{account:?}");
    }
    handled
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn real_broker_keeps_a_queue_selectors_order_by_default() {
    let real = real(4);
    produce(&real, real.route.readable(), unique_keys);
    for message in consume(real.config(), ACCOUNTS * STEPS, |_| false) {
        let [account, step] = account_and_step(&message);
        assert_eq!(message.key().unwrap_or_default(), unique_keys(account, step).as_bytes());
    }
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn real_broker_orders_one_topic_by_keys_and_another_by_queue() {
    let real = real(4);
    let accounts = format!("{}-accounts", real.topic);
    produce(&real, real.route.readable(), unique_keys);
    let route = create_topic(&real.client, &accounts, 2);
    produce(&real, route.readable(), |account, _| account.to_string());
    let config = real.config().subscribe(&accounts, "*").topic_key(&accounts, KeyFrom::Keys);
    // The other accounts of its queue pass the stuck one.
    consume(config, (2 * ACCOUNTS - 1) * STEPS, |message| message.key() == Some(b"0"));
}

#[test]
fn accounts_keep_their_order_while_producers_begin_and_cease_to_set_sharding_keys() {
    for sharded in [[false, true], [true, false]] {
        let cluster = cluster(1);
        for step in 0..STEPS {
            for account in 0..ACCOUNTS {
                let put = Put::new(format!("{account} {step}"));
                let put = match sharded[2 * step / STEPS] {
                    true => put.with("__SHARDINGKEY", &account.to_string()),
                    false => put,
                };
                cluster.put("a", "t", 0, put);
            }
        }
        consume(config(&cluster), ACCOUNTS * STEPS, |_| false);
    }
}

#[test]
fn a_retried_message_has_the_key_and_the_order_of_its_topic() {
    let cluster = cluster(1);
    cluster.topic("a", "u", 1);
    cluster.topic("a", "%RETRY%g", 1);
    for step in 0..STEPS {
        for (account, topic, keys) in
            [(0, "u", "0 x"), (1, "u", "1 x"), (2, "t", &format!("2 {step}"))]
        {
            let put = Put::new(format!("{account} {step}")).with("KEYS", keys);
            cluster.put("a", "%RETRY%g", 0, put.with("RETRY_TOPIC", topic));
        }
    }
    let config = config(&cluster).subscribe("u", "*").topic_key("u", KeyFrom::FirstKey);
    for message in consume(config.retries(true), 2 * STEPS, |message| message.key() == Some(b"0")) {
        let [_, step] = account_and_step(&message);
        let expected = if message.topic() == "u" { "1".to_owned() } else { format!("2 {step}") };
        assert_eq!(message.key(), Some(expected.as_bytes()));
    }
}

#[test]
fn a_lite_topic_is_the_default_key() {
    let cluster = cluster(1);
    cluster.put("a", "t", 0, Put::new("x").with("KEYS", "unique").with("__LITE_TOPIC", "chat-7"));
    let fetch = Member::reading(config(&cluster), &[queue("a", 0)]).fetch();
    assert_eq!(fetch.messages[0].key(), Some(&b"chat-7"[..]));
}
