//! The check on librdkafka's mock cluster, and on the broker in `KEYLANE_KAFKA`.

use keylane_kafka::{KafkaProducer, Record};
use keylane_source::{QueueId, TopicClient, Watermark};
use rdkafka::ClientConfig;
use rdkafka::admin::{
    AdminClient, AdminOptions, AlterConfig, NewTopic, ResourceSpecifier, TopicReplication,
};
use rdkafka::mocking::MockCluster;

use super::super::{Endpoint, spawn, status, wait_until};
use crate::Shell;
use crate::brokers::{broker, kafka_topic};

/// Produces messages, assigning partitions and keys round robin.
fn produce(servers: &str, topic: &str, messages: u32, partitions: u32, keys: u32) {
    let producer = KafkaProducer::builder(servers).build().unwrap();
    let sent = producer.send_all(|bulk| {
        for n in 0..messages {
            let key = (n % keys).to_string();
            bulk.push(
                Record::to(topic).partition(n % partitions).key(key.as_bytes()).payload(b"{}"),
            )?;
        }
        Ok(())
    });
    sent.unwrap();
}

/// Repeats the check until its report contains these texts, because it may time out on a loaded
/// machine.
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
#[ignore = "long: cargo xtask ci --only scenarios"]
fn each_topic_of_a_pattern_is_sampled_and_has_its_own_evidence() {
    let (cluster, url) = (MockCluster::new(1).unwrap(), Endpoint::start(|_| status(200)).url);
    let (shell, servers) = (Shell::new(), cluster.bootstrap_servers());
    let producer = KafkaProducer::builder(&servers).build().unwrap();
    let (flat, wrapped) = (r#"{"s": "paid"}"#, r#"{"after": {"s": "paid"}}"#);
    for (topic, json) in [("in-a", flat), ("in-b", wrapped), ("in-dead", "?"), ("out", "?")] {
        cluster.create_topic(topic, 48, 1).unwrap();
        let record = |n| Record::to(topic).partition(n).key(b"k").payload(json.as_bytes());
        producer.send_all(|bulk| Ok((0..48).try_for_each(|n| bulk.push(record(n)))?)).unwrap();
    }
    // With these extra topics, each of the check's readers has two topics.
    (0..15).for_each(|n| cluster.create_topic(&format!("quiet-{n}"), 1, 1).unwrap());
    let options = format!("--kafka {servers} --group g --to {url} --dead-letter-topic in-dead");
    let texts = [
        "^in- matches in-a, in-b\n",
        "warning  no topic matches ^none",
        "in-a: 48 sampled messages would be delivered",
        "FAULT    in-a: 1 of the 1 keys that repeat occur in several partitions",
        "FAULT    in-b: the filter has passed none of 48 messages",
    ];
    expect(&shell, &format!("{options} --topic ^in-,^none,^q --filter field:s=paid"), &texts);
}

#[test]
fn a_filter_is_refused_only_if_it_passes_nothing_in_any_topic() {
    let cluster = MockCluster::new(1).unwrap();
    let servers = cluster.bootstrap_servers();
    let producer = KafkaProducer::builder(&servers).build().unwrap();
    for (topic, json) in [("in-a", r#"{"s": "paid"}"#), ("in-b", r#"{"s": "placed"}"#)] {
        cluster.create_topic(topic, 1, 1).unwrap();
        let record = || Record::to(topic).key(b"k").payload(json.as_bytes());
        producer.send_all(|bulk| Ok((0..30).try_for_each(|_| bulk.push(record()))?)).unwrap();
    }
    let shell = Shell::new();
    let options = format!("--kafka {servers} --group g --topic ^in- --to http://127.0.0.1:1");
    let refused = format!("forward --admin false --probes false {options} --filter field:s=payed");
    shell.fails(&refused, 2, "passes none of 60 sampled messages");
    let _forwarder = run(&shell, &format!("{options} --filter field:s=paid"));
    wait_until("the start", || shell.output().contains("source: kafka"));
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
fn the_check_starts_where_a_run_does() {
    let (cluster, url) = (MockCluster::new(1).unwrap(), Endpoint::start(|_| status(200)).url);
    let (shell, servers) = (Shell::new(), cluster.bootstrap_servers());
    cluster.create_topic("t", 1, 1).unwrap();
    produce(&servers, "t", 10, 1, 2);
    std::fs::write(shell.path("client.properties"), "auto.offset.reset=latest").unwrap();
    std::fs::write(shell.path("forward.toml"), "start_from = 'earliest'").unwrap();
    let options =
        format!("--kafka {servers} --topic t --group g --to {url} --properties client.properties");
    expect(&shell, &options, &["starts with a backlog of 0"]);
    expect(&shell, &format!("{options} --config forward.toml"), &["starts with a backlog of 10"]);
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn kafka_must_accept_the_largest_reply() {
    let (servers, topic) = broker("KEYLANE_KAFKA");
    let (shell, url) = (Shell::new(), Endpoint::start(|_| status(200)).url);
    let _clients = ["", "-replies"].map(|it| kafka_topic(&servers, &format!("{topic}{it}")));
    let options = format!(
        "--kafka {servers} --topic {topic} --group {topic} --to {url} \
         --reply-topic {topic}-replies"
    );
    expect(&shell, &options, &["check passed"]);
    let texts = ["FAULT    the output topic", "raise its max.message.bytes"];
    expect(&shell, &format!("{options} --reply-bytes-max 2MB"), &texts);
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn kafka_may_compact_the_input_but_not_the_dead_letters() {
    let (servers, topic) = broker("KEYLANE_KAFKA");
    let (shell, dead) = (Shell::new(), format!("{topic}-dead"));
    let admin: AdminClient<_> =
        ClientConfig::new().set("bootstrap.servers", &servers).create().unwrap();
    let topics = [&topic, &dead].map(|it| {
        NewTopic::new(it, 1, TopicReplication::Fixed(1)).set("cleanup.policy", "compact")
    });
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    runtime.block_on(admin.create_topics(&topics, &AdminOptions::new())).unwrap();
    produce(&servers, &topic, 600, 1, 600);
    let endpoint = Endpoint::start(|it| status(if it.offset() == 300 { 422 } else { 200 }));
    let url = &endpoint.url;
    let options = format!("--kafka {servers} --topic {topic} --group {topic} --to {url}");
    expect(&shell, &options, &["600 distinct keys; the topic is compacted", "check passed"]);
    let options = format!("{options} --dead-letter-topic {dead}");
    expect(&shell, &options, &[&format!("FAULT    the dead-letter topic {dead} is compacted")]);
    let start = format!("forward --admin false --probes false --stop-at-end {options}");
    shell.fails(&start, 2, "only the last letter of each key");

    let advice = AlterConfig::new(ResourceSpecifier::Topic(&dead)).set("cleanup.policy", "delete");
    runtime.block_on(admin.alter_configs([&advice], &AdminOptions::new())).unwrap();
    expect(&shell, &options, &["faults: 0, warnings: 0"]);
    let shell = Shell::new();
    shell.finish(spawn(&mut shell.forwarder(&options)));
    let output = shell.output();
    assert!(
        output.contains("599 delivered, 0 filtered, 1 dead-lettered")
            && !output.contains("compacted"),
        "{output}"
    );
}

fn run(shell: &Shell, options: &str) -> super::super::Process {
    let mut command = shell.command(&format!("forward --admin false --probes false {options}"));
    spawn(command.stderr(std::fs::File::create(shell.path("output")).unwrap()))
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn kafka_takeovers_name_an_uncommitted_partition_and_another_assignor() {
    let (servers, topic) = broker("KEYLANE_KAFKA");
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

    configure("kafka.properties.partition.assignment.strategy = 'cooperative-sticky'");
    // The remaining warning is about the missing dead-letter topic.
    wait_until("the commit", || {
        client.committed(&taken, &[QueueId::new(&topic, 1)]).is_ok_and(|it| it[0].is_some())
    });
    expect(&shell, &options(&taken), &["faults: 0, warnings: 1"]);
    let second = Endpoint::start(|_| status(200));
    let _second = run(&shell, &options(&taken).replace(&endpoint.url, &second.url));
    wait_until("the second member's share", || {
        produce(&servers, &topic, 2, 2, 2);
        !second.requests().is_empty()
    });
}
