//! The check on librdkafka's mock cluster, and on the broker in `KEYLANE_KAFKA`.

use std::time::Duration;

use keylane_kafka::{KafkaProducer, Record};
use keylane_source::{QueueId, TopicClient, Watermark};
use rdkafka::ClientConfig;
use rdkafka::admin::{AdminClient, AdminOptions, NewTopic, TopicReplication};
use rdkafka::mocking::MockCluster;

use super::super::{Endpoint, TIMEOUT, spawn, status, wait_until};
use crate::Shell;
use crate::brokers::{broker, kafka_topic};

/// Partitions and keys take turns.
fn produce(servers: &str, topic: &str, messages: u32, partitions: u32, keys: u32) {
    let producer = KafkaProducer::builder(servers).build().unwrap();
    for n in 0..messages {
        let key = (n % keys).to_string();
        producer
            .send(Record::to(topic).partition(n % partitions).key(key.as_bytes()).payload(b"{}"))
            .unwrap();
    }
    producer.flush(TIMEOUT).unwrap();
}

/// Repeats the check until it has these texts. On a loaded machine, it may run out of time.
#[track_caller]
fn expect(shell: &Shell, options: &str, texts: &[&str]) {
    let mut report = String::new();
    for _ in 0..5 {
        let output = shell.command(&format!("forward --check {options}")).output().unwrap();
        report = String::from_utf8(output.stdout).unwrap();
        if texts.iter().all(|text| report.contains(text)) {
            return;
        }
    }
    panic!("expected {texts:?}: {report}");
}

#[test]
fn distant_partitions_are_sampled_together() {
    let (cluster, url) = (MockCluster::new(1).unwrap(), Endpoint::start(|_| status(200)).url);
    let servers = cluster.bootstrap_servers();
    for (topic, partitions) in
        ["a", "b", "c", "d", "e", "f"].into_iter().zip([500_u16, 6, 6, 6, 6, 6])
    {
        cluster.create_topic(topic, partitions.into(), 1).unwrap();
        produce(&servers, topic, 1_000, partitions.into(), 7);
    }
    cluster.broker_round_trip_time(1, Duration::from_millis(80)).unwrap();
    let options = format!("--kafka {servers} --topic a,b,c,d,e,f --group g --to {url}");
    let texts = ["a: 1000 sampled", "f: 1000 sampled", "FAULT    f: 7 of the 7 keys", "faults: 6"];
    expect(&Shell::new(), &options, &texts);
}

#[test]
fn a_topic_that_cannot_be_sampled_is_inconclusive() {
    let (cluster, url) = (MockCluster::new(2).unwrap(), Endpoint::start(|_| status(200)).url);
    let servers = cluster.bootstrap_servers();
    cluster.create_topic("t", 2, 1).unwrap();
    produce(&servers, "t", 10, 2, 2);
    cluster.partition_leader("t", 1, None).unwrap();
    let options = format!("--kafka {servers} --topic t --group g --to {url}");
    expect(&Shell::new(), &options, &["FAULT    t: the check is inconclusive"]);
}

#[test]
fn kafka_may_compact_the_input_but_not_the_dead_letters() {
    let Some((servers, topic)) = broker("KEYLANE_KAFKA") else { return };
    let (shell, dead) = (Shell::new(), format!("{topic}-dead"));
    let admin: AdminClient<_> =
        ClientConfig::new().set("bootstrap.servers", &servers).create().unwrap();
    let topics = [&topic, &dead].map(|it| {
        NewTopic::new(it, 1, TopicReplication::Fixed(1)).set("cleanup.policy", "compact")
    });
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    runtime.block_on(admin.create_topics(&topics, &AdminOptions::new())).unwrap();
    produce(&servers, &topic, 600, 1, 600);
    let url = Endpoint::start(|_| status(200)).url;
    let options = format!("--kafka {servers} --topic {topic} --group {topic} --to {url}");
    expect(&shell, &options, &["600 distinct keys; the topic is compacted", "check passed"]);
    let options = format!("{options} --dead-letter-topic {dead}");
    expect(&shell, &options, &[&format!("FAULT    the dead-letter topic {dead} is compacted")]);
    let _member = run(&shell, &options);
    wait_until("the report", || shell.output().contains("only the last letter of each key"));
}

fn run(shell: &Shell, options: &str) -> super::super::Process {
    let mut command = shell.command(&format!("forward --admin false --probes false {options}"));
    spawn(command.stderr(std::fs::File::create(shell.path("output")).unwrap()))
}

#[test]
fn kafka_takeovers_name_an_uncommitted_partition_and_another_assignor() {
    let Some((servers, topic)) = broker("KEYLANE_KAFKA") else { return };
    let (shell, mut client) = (Shell::new(), kafka_topic(&servers, &topic));
    produce(&servers, &topic, 600, 2, 10);
    let [taken, reset] = ["taken", "reset"].map(|name| format!("{topic}-{name}"));
    for group in [&taken, &reset] {
        let first = [(QueueId::new(&topic, 0), Watermark::new(300).unwrap())];
        wait_until("the commit", || client.commit(group, &first).is_ok());
    }
    let endpoint = Endpoint::start(|_| status(200));
    let source = |group| format!("--kafka {servers} --topic {topic} --group {group}");
    let options = |group| format!("{} --to {} --config forward.toml", source(group), endpoint.url);
    let configure = |text: &str| std::fs::write(shell.path("forward.toml"), text).unwrap();
    configure(
        "start_from = 'latest'\nkafka.properties.partition.assignment.strategy = 'cooperative-sticky'",
    );
    expect(&shell, &options(&reset), &[&format!("read from the start: {topic}/1 (300 messages)")]);
    shell.run(&format!("reset {} --partition {topic}/1 --to latest", source(&reset)), 0);
    expect(&shell, &options(&reset), &["a backlog of 0"]);

    let _member = run(&shell, &options(&taken));
    wait_until("the old messages", || endpoint.requests().len() >= 300);
    assert!(shell.output().contains("/1 was never committed, so its 300"), "{}", shell.output());
    configure("");
    expect(&shell, &options(&taken), &["partition.assignment.strategy=cooperative-sticky"]);
}
