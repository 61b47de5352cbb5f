//! The commands on the brokers in `KEYLANE_KAFKA` and `KEYLANE_ROCKETMQ`.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use keylane_kafka::{ClientProperties, KafkaDeadLetters, KafkaProducer, KafkaTopics};
use keylane_rocketmq::{Client, Config, RocketMqTopics};
use keylane_source::{Message, Offset, QueueId, TopicClient};
use keylane_testkit::wait;
use rdkafka::ClientConfig;
use rdkafka::admin::{AdminClient, AdminOptions, NewTopic, TopicReplication};
use rdkafka::producer::{BaseProducer, BaseRecord, Producer};

use crate::Shell;
use crate::scenario::{Scenario, dead_letter, read_all};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the address in this variable, and a unique topic name.
pub(crate) fn broker(variable: &str) -> (String, String) {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    (keylane_harness::required(variable), format!("cli-{}", now.as_nanos()))
}

/// Creates a topic and waits until its partitions have leaders.
pub(crate) fn kafka_topic(servers: &str, topic: &str) -> KafkaTopics {
    KafkaProducer::builder(servers).build().unwrap().create_topic(topic, 2).unwrap();
    wait_for_leaders(servers, topic)
}

fn wait_for_leaders(servers: &str, topic: &str) -> KafkaTopics {
    let mut client = KafkaTopics::new(servers, &ClientProperties::default()).unwrap();
    if let Err(error) = wait::retry(TIMEOUT, Duration::from_millis(100), || client.queues(topic)) {
        panic!("{error}");
    }
    client
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn kafka_analyze_list_and_redrive_leave_no_group() {
    let (servers, topic) = broker("KEYLANE_KAFKA");
    let (shell, dead) = (&Shell::new(), format!("{topic}-dead"));
    drop((kafka_topic(&servers, &topic), kafka_topic(&servers, &dead)));
    let properties = format!("bootstrap.servers = {servers}\r\ngroup.id={topic}\r\n");
    std::fs::write(shell.path("client.properties"), properties).unwrap();
    let producer = || KafkaProducer::builder(&servers).build().unwrap();
    Scenario {
        shell,
        source: "--properties client.properties".into(),
        topic: topic.clone(),
        dead: dead.clone(),
        client: &|| Box::new(KafkaTopics::new(&servers, &ClientProperties::default()).unwrap()),
        sink: &|| Box::new(KafkaDeadLetters::new(producer(), &dead)),
    }
    .run();
    shell.fails(&format!("analyze --kafka {servers} --topic {topic}-typo"), 3, "Unknown topic");
    let raw: BaseProducer =
        ClientConfig::new().set("bootstrap.servers", &servers).create().unwrap();
    assert!(raw.client().fetch_group_list(Some(&topic), TIMEOUT).unwrap().groups().is_empty());
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn kafka_sampling_skips_aborted_and_open_transactions() {
    let (servers, topic) = broker("KEYLANE_KAFKA");
    let mut client = kafka_topic(&servers, &topic);
    client.publish(&topic, &[Message::new(QueueId::new(&topic, 0), Offset::ZERO)]).unwrap();
    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", &servers).set("transactional.id", &topic);
    let producer: BaseProducer = config.set("transaction.timeout.ms", "300000").create().unwrap();
    producer.init_transactions(TIMEOUT).unwrap();
    for aborts in [true, false] {
        producer.begin_transaction().unwrap();
        producer.send(BaseRecord::to(&topic).partition(0).key("k").payload("x")).unwrap();
        producer.flush(TIMEOUT).unwrap();
        if aborts {
            producer.abort_transaction(TIMEOUT).unwrap();
        }
    }
    assert_eq!(
        Shell::new().json(&format!("analyze --kafka {servers} --topic {topic}"))[0]["messages"],
        1
    );
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn kafka_stores_nothing_behind_a_rejected_message() {
    let (servers, topic) = broker("KEYLANE_KAFKA");
    let mut client = kafka_topic(&servers, &topic);
    let message =
        |size| Message::new(QueueId::new(&topic, 0), Offset::ZERO).with_payload(noise(size));
    client.publish(&topic, &[2 << 20, 3].map(message)).unwrap_err();
    let error = client.publish(&topic, &[1, 2 << 20, 3].map(message)).unwrap_err();
    assert!(error.to_string().contains("too large"), "{error}");
    assert_eq!(read_all(&mut client, &topic).iter().map(Message::size).collect::<Vec<_>>(), [1]);
}

/// Bytes that do not compress.
fn noise(size: usize) -> Vec<u8> {
    let word = |n: usize| xxhash_rust::xxh3::xxh3_64(&n.to_le_bytes()).to_le_bytes();
    (0..).flat_map(word).take(size).collect()
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn kafka_redrives_large_messages_or_names_their_keys() {
    let (servers, topic) = broker("KEYLANE_KAFKA");
    let (shell, dead) = (Shell::new(), format!("{topic}-dead"));
    let mut client = kafka_topic(&servers, &topic);
    let limit = [("max.message.bytes", "8000000")];
    let admin: AdminClient<_> =
        ClientConfig::new().set("bootstrap.servers", &servers).create().unwrap();
    let new =
        NewTopic { config: limit.into(), ..NewTopic::new(&dead, 1, TopicReplication::Fixed(1)) };
    // The request is sent at once; the next line waits for its effect.
    let _created = admin.create_topics([&new], &AdminOptions::new());
    wait_for_leaders(&servers, &dead);
    let all = [
        ("noise", noise(2 << 20)),
        ("zeros", vec![0; 3 << 20]),
        ("noise", vec![1]),
        ("small", vec![1]),
    ];
    let message = |(offset, (key, payload)): (u64, (&'static str, Vec<u8>))| {
        let message = Message::new(QueueId::new(&topic, 0), Offset::new(offset).unwrap());
        message.with_key(key).with_payload(payload)
    };
    let producer = KafkaProducer::builder(&servers).build().unwrap();
    let mut sink = KafkaDeadLetters::new(producer, &dead).close_timeout(TIMEOUT);
    dead_letter(&mut sink, &(0..).zip(all).map(message).collect::<Vec<_>>(), "bad");
    for summary in ["sent 2 of 4; 0 already", "sent 0 of 4; 2 already"] {
        let redrive = format!("dead-letters redrive --kafka {servers} --topic {dead}");
        let [output, errors] = shell.run(&redrive, 1);
        assert!(output.contains(summary), "{output}");
        assert!(errors.contains("key noise: ") && errors.contains("too large"), "{errors}");
        assert!(!errors.to_lowercase().contains("fatal"), "{errors}");
    }
    let stored = read_all(&mut client, &topic);
    assert_eq!(stored.iter().map(|it| it.key().unwrap()).collect::<Vec<_>>(), [b"zeros", b"small"]);
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn rocketmq_analyze_list_and_redrive_commit_nothing() {
    let (servers, topic) = broker("KEYLANE_ROCKETMQ");
    let client = Client::new([&servers]).unwrap();
    let queue = client.create_topic(&topic, 2).unwrap().readable()[0];
    // Create the retry topic, which a consumer's first heartbeat would normally create.
    client.create_topic(&format!("%RETRY%{topic}"), 1).unwrap();
    Scenario {
        shell: &Shell::new(),
        source: format!("--rocketmq {servers}"),
        topic: topic.clone(),
        dead: format!("%DLQ%{topic}"),
        client: &|| Box::new(RocketMqTopics::new(client.clone())),
        sink: &|| Box::new(Config::new([&servers], &topic).dead_letters().unwrap()),
    }
    .run();
    // RocketMQ 4 reports offset 0 for a group without a commit.
    assert_eq!(client.committed("TOOLS_CONSUMER", queue).unwrap().map_or(0, |it| it.get()), 0);
}
