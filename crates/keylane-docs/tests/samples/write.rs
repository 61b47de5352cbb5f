//! Prints `release-3.txt`, which `tests/stored.rs` reads. Copy this file to the release's
//! `crates/keylane-kafka/examples`, and run `cargo run -p keylane-kafka --example write`.
//!
//! The lines that start with `rocketmq` are the properties that `outgoing` in that release's
//! `keylane-rocketmq/src/dead_letter.rs` returns for the same letter, from a queue of `broker-a`.

use std::time::Duration;

use keylane::{Consumer, FailurePolicy, Message, Offset, Outcome, QueueId, listen};
use keylane_kafka::{ClientProperties, KafkaDeadLetters, KafkaProducer, KafkaTopics};
use keylane_source::{Ack, DeadLetter, DeadLetterReason, DeadLetterSink, Position, TopicClient};
use keylane_testkit::script::Script;

const HOUR: Duration = Duration::from_secs(3_600);

/// The commit metadata once all odd offsets are finished, and no even one.
fn metadata(messages: u64, version: Option<u32>) -> String {
    let (script, queue) = (Script::new(), QueueId::new("orders", 0));
    script.keep_metadata(512);
    let message = |at| Message::new(queue, Offset::new(at).unwrap()).with_key((at % 4).to_string());
    script.append(queue, (0..messages).map(message));
    script.assign(queue);
    let mut builder = Consumer::builder(script.source()).commit_interval(HOUR);
    if let Some(version) = version {
        builder = builder.route_by(|it| Ok(it.key_bytes().cloned()));
        builder = builder.route_version(version).metadata_by_key(true);
    }
    let listener = listen::each(|message, _| {
        Ok(if message.offset().get() % 2 == 0 { Outcome::Retry } else { Outcome::Done })
    });
    let builder = builder.failure(FailurePolicy::default().backoff(HOUR, HOUR));
    let consumer = builder.start(listener).unwrap();
    while consumer.metrics().succeeded < messages / 2 {
        std::thread::sleep(Duration::from_millis(10));
    }
    consumer.stop(HOUR).unwrap();
    script.look(|state| state.stored(queue)).unwrap().metadata
}

fn main() {
    println!("versioned-runs {}", metadata(20, Some(7)));
    println!("keys {}", metadata(2_000, None));
    println!("versioned-keys {}", metadata(2_000, Some(7)));

    let cluster = rdkafka::mocking::MockCluster::new(1).unwrap();
    cluster.create_topic("dead", 1, 1).unwrap();
    let producer = KafkaProducer::builder(cluster.bootstrap_servers()).build().unwrap();
    let mut sink = KafkaDeadLetters::new(producer, "dead");
    let message = Message::new(QueueId::new("orders", 3), Offset::new(41).unwrap());
    let message = message.with_payload("x").with_timestamp_ms(1_700_000_000_000);
    let letter = DeadLetter::new(message, 4, DeadLetterReason::Listener("malformed".into()));
    sink.send(letter, Ack::new(Result::unwrap));
    sink.close();
    let topics = KafkaTopics::new(cluster.bootstrap_servers(), &ClientProperties::default());
    let fetch = topics.unwrap().read(QueueId::new("dead", 0), Position::ZERO).unwrap();
    for (name, value) in fetch.messages[0].headers().iter() {
        let [name, value] = [name, value.unwrap()].map(String::from_utf8_lossy);
        println!("kafka {name}={value}");
    }
}
