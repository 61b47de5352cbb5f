//! Forwarding from the brokers in `KEYLANE_KAFKA` and `KEYLANE_ROCKETMQ`.

mod kafka_replies;

use std::sync::mpsc;
use std::time::{Duration, Instant};

use keylane_rocketmq::{Client, RocketMqTopics};
use keylane_source::{Message, Offset, TopicClient};

use super::endpoint::{Request, response};
use super::{Endpoint, spawn, status, wait_until};
use crate::Shell;
use crate::brokers::{broker, kafka_topic};
use crate::scenario::read_all;

/// Forwards 40 messages of four keys, of which the endpoint rejects one. Returns the first request.
fn forward(client: &mut dyn TopicClient, source: &str, topic: &str, dead: &str) -> Request {
    let queues = client.queues(topic).unwrap();
    let message = |n: usize| {
        let key = format!("k{}", n % 4);
        let message = Message::new(queues[n % 2].0, Offset::ZERO).with_key(key.clone());
        // RocketMQ stores the key as a property.
        let headers = [("Team", Some("a b".to_owned())), ("KEYS", Some(key))].into_iter().collect();
        message.with_payload(n.to_string()).with_headers(headers)
    };
    client.publish(topic, &(0..40).map(message).collect::<Vec<_>>()).unwrap();
    wait_until("the messages", || read_all(client, topic).len() == 40);
    let endpoint =
        Endpoint::start(|it| if it.body == b"9" { response(422, "", "nine") } else { status(200) });
    let (shell, url) = (Shell::new(), &endpoint.url);
    let options = format!("{source} --topic {topic} --group {topic} --dead-letter-topic {dead}");
    shell.finish(spawn(&mut shell.forwarder(&format!("{options} --to {url}"))));
    let requests = endpoint.requests();
    for key in 0..4 {
        let own = requests.iter().filter(|it| it.header("keylane-key") == format!("k{key}"));
        let numbers = own.map(|it| str::from_utf8(&it.body).unwrap().parse().unwrap());
        assert_eq!(numbers.collect::<Vec<usize>>(), (key..40).step_by(4).collect::<Vec<_>>());
    }
    wait_until("the dead letter", || {
        client.queues(dead).is_ok() && !read_all(client, dead).is_empty()
    });
    let letters = read_all(client, dead);
    assert_eq!(letters.iter().map(Message::payload).collect::<Vec<_>>(), [Some(&b"9"[..])]);
    let first = requests.into_iter().find(|request| request.body == b"0").unwrap();
    assert_eq!((first.header("keylane-topic"), first.offset()), (topic, 0));
    assert!(first.header("keylane-headers").contains("Team=a%20b"), "{first:?}");
    first
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn kafka_is_forwarded_in_key_order() {
    let (servers, topic) = broker("KEYLANE_KAFKA");
    let dead = format!("{topic}-dead");
    drop(kafka_topic(&servers, &dead));
    let first =
        forward(&mut kafka_topic(&servers, &topic), &format!("--kafka {servers}"), &topic, &dead);
    assert_eq!(first.header("keylane-partition"), "0");
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn kafka_topics_with_the_same_keys_have_independent_routes() {
    let (servers, name) = broker("KEYLANE_KAFKA");
    let [down, healthy] = ["down", "healthy"].map(|end| format!("{name}-{end}"));
    let publish = |client: &mut dyn TopicClient, topic: &str| {
        let queue = client.queues(topic).unwrap()[0].0;
        let message = |n| Message::new(queue, Offset::ZERO).with_key(format!("k{}", n % 30));
        client.publish(topic, &(0..90).map(message).collect::<Vec<_>>()).unwrap();
    };
    publish(&mut kafka_topic(&servers, &down), &down);
    let mut healthy_topic = kafka_topic(&servers, &healthy);
    let [failing, working] = [503, 200].map(|code| Endpoint::start(move |_| status(code)));
    let shell = Shell::new();
    let route = format!("[routes.down]\ntopics = ['{down}']\nto = '{}'", failing.url);
    std::fs::write(shell.path("forward.toml"), route).unwrap();
    let source = format!("--kafka {servers} --topic {down},{healthy} --group {name}");
    let options = format!("{source} --config forward.toml --to {}", working.url);
    let mut command = shell.command(&format!("forward --admin false --probes false {options}"));
    let _forwarder = spawn(command.stderr(std::fs::File::create(shell.path("output")).unwrap()));
    wait_until("the outage", || shell.output().contains("route down: HTTP 503"));
    publish(&mut healthy_topic, &healthy);
    wait_until("the healthy topic", || working.requests().len() >= 90);
    assert!(working.requests().iter().all(|it| it.header("keylane-topic") == healthy));
    assert!(failing.requests().iter().all(|it| it.header("keylane-topic") == down));
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn rocketmq_is_forwarded_in_key_order() {
    let (servers, topic) = broker("KEYLANE_ROCKETMQ");
    let client = Client::new([&servers]).unwrap();
    let queue = client.create_topic(&topic, 2).unwrap().readable()[0];
    let (source, dead) = (format!("--rocketmq {servers}"), format!("%DLQ%{topic}"));
    let first = forward(&mut RocketMqTopics::new(client), &source, &topic, &dead);
    assert_eq!(first.header("keylane-partition"), format!("{}/0", queue.broker().unwrap()));
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn rocketmq_dead_letters_can_go_to_an_ordinary_topic() {
    let (servers, topic) = broker("KEYLANE_ROCKETMQ");
    let (client, dead) = (Client::new([&servers]).unwrap(), format!("{topic}-dead"));
    client.create_topic(&topic, 2).unwrap();
    client.create_topic(&dead, 1).unwrap();
    let source = format!("--rocketmq {servers}");
    let first = forward(&mut RocketMqTopics::new(client), &source, &topic, &dead);
    assert_eq!(first.body, b"0");
}

/// Publishes three waves to a running forwarder, each after the previous one has arrived.
fn forward_with_delay(client: &mut dyn TopicClient, source: &str, topic: &str) {
    let (sender, arrivals) = mpsc::channel();
    let endpoint = Endpoint::start(move |request| {
        _ = sender.send((request.offset(), Instant::now()));
        status(200)
    });
    let (shell, queue) = (Shell::new(), client.queues(topic).unwrap()[0].0);
    let options = format!("{source} --topic {topic} --group {topic} --to {}", endpoint.url);
    let command = format!("forward --admin false --probes false --delay 800ms {options}");
    let _forwarder = spawn(shell.command(&command).env("KEYLANE_FORWARD_START_FROM", "earliest"));
    let messages = vec![Message::new(queue, Offset::ZERO).with_payload("x"); 5];
    for wave in [0..5, 5..10, 10..15] {
        let published = Instant::now();
        client.publish(topic, &messages).unwrap();
        for expected in wave {
            let (offset, arrived) = arrivals.recv_timeout(super::TIMEOUT).unwrap();
            let age = arrived - published;
            // Timestamps are truncated to milliseconds.
            assert!(
                offset == expected && age > Duration::from_millis(790),
                "{offset} after {age:?}"
            );
        }
    }
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn kafka_is_forwarded_with_a_delay() {
    let (servers, topic) = broker("KEYLANE_KAFKA");
    forward_with_delay(&mut kafka_topic(&servers, &topic), &format!("--kafka {servers}"), &topic);
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn rocketmq_is_forwarded_with_a_delay() {
    let (servers, topic) = broker("KEYLANE_ROCKETMQ");
    let client = Client::new([&servers]).unwrap();
    client.create_topic(&topic, 2).unwrap();
    forward_with_delay(&mut RocketMqTopics::new(client), &format!("--rocketmq {servers}"), &topic);
}
