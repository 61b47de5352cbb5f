//! A service's settings, check and seek on the brokers in `KEYLANE_KAFKA` and `KEYLANE_ROCKETMQ`.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use keylane_kafka::{KafkaProducer, KafkaSource, Record};
use keylane_rocketmq::{Client, Config, Outgoing, RocketMqSource};
use keylane_service::{Launch, Outcome, Output, Running, Service, Settings};
use keylane_source::TopicClient;
use rdkafka::ClientConfig;
use rdkafka::admin::{AdminClient, AdminOptions, NewTopic, TopicReplication};
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use crate::brokers::{broker, kafka_topic};
use crate::group::member::until;
use crate::scenario::read_all;
use crate::{Shell, assert_fields};

// The stages select tests by the prefix `brokers::kafka`, so these modules contain none.
#[cfg(unix)]
mod notify;
mod plain;

const TIMEOUT: Duration = Duration::from_secs(60);

/// Creates a service whose group has the same name as the topic.
fn service(topic: &str, all: &[(&str, &str)]) -> Service {
    let own =
        [("topic", topic), ("group", topic), ("admin.address", "127.0.0.1:0"), ("probes", "false")];
    let settings = own
        .iter()
        .chain(all)
        .fold(Settings::new(), |it, (name, value)| it.set(name, value, "the test"));
    Service::new(settings)
}

fn start(launch: Launch) -> (Runtime, Running) {
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let running = runtime.block_on(async { launch.start() }).unwrap();
    (runtime, running)
}

/// Waits until a check has these faults and this text. On a loaded machine, it may run out of time.
#[track_caller]
fn check(topic: &str, all: &[(&str, &str)], faults: &[&str], text: &str) {
    let start = std::time::Instant::now();
    loop {
        let check =
            service(topic, all).run((), async |_, _| Outcome::Stop("called".into())).check();
        let json: Value = serde_json::from_str(&check.to_json()).unwrap();
        let found = json["findings"].as_array().unwrap().iter().filter(|it| it["level"] == "fault");
        if found.map(|it| &it["kind"]).eq(faults) && check.to_string().contains(text) {
            return;
        }
        assert!(start.elapsed() < TIMEOUT, "{all:?}: {check}");
    }
}

/// Seeks by time in a partition whose ten messages are stuck, and whose fifth is the first since
/// `time`.
fn seek_ahead_of_a_stuck_key(service: Service, time_ms: u128) {
    let (runtime, running) = start(service.run((), async |_, _| Outcome::TryLater(TIMEOUT)));
    let queue = until("the stuck key", || {
        let queues = running.consumer().metrics().queues;
        queues
            .iter()
            .find(|it| it.unfinished == Some(10) && it.watermark.is_some())
            .map(|it| it.queue)
    });
    let time = jiff::Timestamp::from_millisecond(time_ms.try_into().unwrap()).unwrap();
    let shell = Shell::new();
    let seek =
        format!("seek --admin {} --partition {queue} --to", running.admin_address().unwrap());
    let plan = |to: &str| {
        until("the lookup", || {
            shell
                .json(&format!("{seek} {to} --skip --dry-run"))
                .pop()
                .filter(|it| it["to"].is_u64())
        })
    };
    assert_fields(&plan(&time.to_string()), json!({"from": 0, "to": 4, "skipped_unfinished": 4}));
    // RocketMQ 4.9 returns the nearest message, which is the last one.
    let is_nearest = std::env::var("KEYLANE_ROCKETMQ_VERSION").is_ok_and(|it| it.starts_with("4."));
    let end = if is_nearest { 9 } else { 10 };
    assert_fields(&plan("2100-01-01"), json!({"to": end, "skipped": end}));
    assert_fields(&plan("earliest"), json!({"to": 0, "skipped": 0}));
    shell.fails(&format!("{seek} {time} --no-skip"), 1, "go");
    assert_eq!(runtime.block_on(running.stop()).unwrap().unfinished, 10);
}

fn now_ms() -> u128 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis()
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn kafka_is_checked_without_a_commit_and_sought_by_time() {
    let (servers, topic) = broker("KEYLANE_KAFKA");
    drop(kafka_topic(&servers, &topic));
    let producer = KafkaProducer::builder(&servers).build().unwrap();
    let first = i64::try_from(now_ms()).unwrap() - 60_000;
    for n in 0..10 {
        let record = Record::to(&topic).partition(0).key(b"a").payload(b"{}");
        producer.send(record.timestamp_ms(first + n * 1_000)).unwrap();
    }
    let (source, missing) = (("kafka.servers", &*servers), &*format!("{topic}-missing"));
    check(&topic, &[source], &[], "10 of 10 messages (100 %) have the message key");
    check(&topic, &[source, ("key_field", "id")], &["key"], "0 of 10 messages");
    check(&topic, &[source, ("dead_letter_topic", missing)], &["dead_letters"], missing);
    check(&topic, &[source, ("topic", missing)], &["topic"], missing);
    // The seek starts from 0, so no check has committed.
    seek_ahead_of_a_stuck_key(service(&topic, &[source]), u128::try_from(first + 3_500).unwrap());
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn kafka_gets_outputs_and_a_compressed_dead_letter_from_the_settings() {
    let (servers, topic) = broker("KEYLANE_KAFKA");
    let (outputs, dead) = (format!("{topic}-out"), format!("{topic}-dead"));
    let [mut client, _, _] = [&topic, &outputs, &dead].map(|topic| kafka_topic(&servers, topic));
    let producer =
        KafkaProducer::builder(&servers).set("compression.type", "zstd").build().unwrap();
    let large = vec![b'x'; 1_700_000];
    for payload in [&b"small"[..], &large] {
        producer.send(Record::to(&topic).key(b"a").payload(payload)).unwrap();
    }
    let all = [
        ("kafka.servers", &*servers),
        ("kafka.exactly_once", "true"),
        ("kafka.properties.compression.type", "zstd"),
        ("dead_letter_topic", &dead),
        ("stop_at_end", "true"),
    ];
    let (runtime, running) = start(service(&topic, &all).run(
        outputs.clone(),
        async |payload, call| match payload.len() {
            ..100 => Ok(Outcome::DoneWith(vec![Output::to(&**call).with_payload(payload)])),
            _ => Err(call.rejected("too large")),
        },
    ));
    runtime.block_on(running.consumer().stopped()).unwrap();
    let mut sizes = |topic: &str| {
        let messages =
            until("a message", || Some(read_all(&mut client, topic)).filter(|it| !it.is_empty()));
        messages.iter().map(|it| it.payload().map(<[u8]>::len)).collect::<Vec<_>>()
    };
    assert_eq!(sizes(&outputs), [Some(5)]);
    // Unlike an output, a letter may be stored twice.
    assert_eq!(sizes(&dead)[0], Some(large.len()));
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn rocketmq_keeps_a_queue_selectors_order_by_default() {
    let (servers, topic) = broker("KEYLANE_ROCKETMQ");
    let client = Client::new([&servers]).unwrap();
    let route = client.create_topic(&topic, 2).unwrap();
    // Java's usual ordered producer: the order selects the queue, and KEYS names the message.
    for (queue, orders) in route.writable().iter().zip([0..60, 60..120]) {
        let steps = orders.flat_map(|order| (0..5).map(move |step| format!("{order} {step}")));
        let batch: Vec<_> =
            steps.map(|it| Outgoing::new(it.clone()).key(it.replace(' ', "-"))).collect();
        batch.chunks(50).for_each(|batch| _ = client.send_batch(*queue, batch).unwrap());
    }
    let source = ("rocketmq.servers", &*servers);
    check(&topic, &[source], &[], "600 messages have 2 distinct keys");
    let own_key = format!("rocketmq.topics.{topic}.key");
    check(&topic, &[source, (&own_key, "keys")], &[], "600 messages have 600 distinct keys");
    check(&topic, &[source, ("topic", &format!("{topic}-missing"))], &["topic"], "-missing");
    assert_eq!(client.committed(&topic, route.readable()[0]).unwrap().map_or(0, |it| it.get()), 0);

    let seen = Arc::new(Mutex::new(BTreeMap::<String, String>::new()));
    let launch = service(&topic, &[source, ("failure.backoff.first", "1ms")]);
    let (runtime, running) = start(launch.run(Arc::clone(&seen), async |payload, call| {
        let (order, step) = str::from_utf8(&payload).unwrap().split_once(' ').unwrap();
        if step == "0" && call.attempt() == 1 {
            return Outcome::Retry;
        }
        *call.lock().unwrap().entry(order.to_owned()).or_default() += step;
        Outcome::Done
    }));
    until("all messages", || (running.consumer().metrics().succeeded == 600).then_some(()));
    runtime.block_on(running.stop()).unwrap();
    assert_eq!(seen.lock().unwrap().values().filter(|steps| *steps == "01234").count(), 120);
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn rocketmq_is_sought_by_time() {
    let (servers, topic) = broker("KEYLANE_ROCKETMQ");
    let client = Client::new([&servers]).unwrap();
    let queue = client.create_topic(&topic, 1).unwrap().writable()[0];
    let send = |count| {
        (0..count).for_each(|_| _ = client.send(queue, &Outgoing::new("-").key("a")).unwrap())
    };
    send(4);
    // The broker stamps the messages with this machine's clock. Version 4.9 finds the nearest
    // message on either side of a time, so that has to be the fifth.
    let between = now_ms() + 3_000;
    until("a later time", || (now_ms() > between).then_some(()));
    send(6);
    seek_ahead_of_a_stuck_key(service(&topic, &[("rocketmq.servers", &servers)]), between);
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
#[cfg(unix)]
fn kafka_routes_pass_an_outage_throttling_a_bad_message_a_deploy_and_a_kill() {
    notify::run(notify::Broker::kafka);
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
#[cfg(unix)]
fn rocketmq_routes_pass_an_outage_throttling_a_bad_message_a_deploy_and_a_kill() {
    notify::run(notify::Broker::rocketmq);
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn kafka_members_on_the_plain_crate_are_reported_as_publishing_no_status() {
    let (servers, topic) = broker("KEYLANE_KAFKA");
    let mut client = kafka_topic(&servers, &topic);
    let state = format!("{topic}-state");
    let admin: AdminClient<_> =
        ClientConfig::new().set("bootstrap.servers", &servers).create().unwrap();
    let new = NewTopic::new(&state, 1, TopicReplication::Fixed(1)).set("cleanup.policy", "compact");
    // The request is sent at once; its effect is awaited below.
    let _created = admin.create_topics([&new], &AdminOptions::new());
    until("the state topic has a leader", || client.queues(&state).ok());
    let source = KafkaSource::builder(&servers, &topic).subscribe([&topic]).build().unwrap();
    plain::run(source, &format!("--kafka {servers}"), &topic);
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn rocketmq_members_on_the_plain_crate_are_reported_as_publishing_no_status() {
    let (servers, topic) = broker("KEYLANE_ROCKETMQ");
    let client = Client::new([&servers]).unwrap();
    client.create_topic(&topic, 1).unwrap();
    client.create_topic(&format!("{topic}-state"), 1).unwrap();
    let source =
        RocketMqSource::new(Config::new([&servers], &topic).subscribe(&topic, "*")).unwrap();
    plain::run(source, &format!("--rocketmq {servers}"), &topic);
}
