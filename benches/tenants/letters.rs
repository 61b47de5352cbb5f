//! Measures how fast a rule dead-letters the backlog of one key.

use std::thread;
use std::time::{Instant, UNIX_EPOCH};

use keylane::{DeadLetterSink, Effect, Outcome, Rule, Subject, Until, listen};
use keylane_log::{Log, LogDeadLetters, Record};
use keylane_rocketmq::{Client, Config, Outgoing, RocketMqSource};
use keylane_source::Source;

use crate::runner::{MS, finish};
use crate::{builder, directory, scaled};

const KEY: &str = "acme/1";

fn messages() -> u64 {
    scaled(200_000).into()
}

fn payloads() -> impl Iterator<Item = String> {
    (0..messages()).map(|number| format!("{number:100}"))
}

pub(crate) fn run() {
    println!("a rule dead-letters 200,000 messages of one key; the letters are read back in order");
    let folder = directory();
    let log = Log::open(folder.path()).expect("a log");
    let [input, dead] = ["in", "dead"].map(|topic| {
        log.create_topic(topic, 1).expect("a topic");
        log.producer(topic).expect("a producer")
    });
    let mut batch = input.batch();
    for payload in payloads() {
        batch.push(&Record::new().with_key(KEY).with_payload(&payload)).expect("it is small");
    }
    input.append(&mut batch).expect("the disk has room");
    let source = |topic| log.source(topic, "bench").expect("a source");
    dead_letter("log", source("in"), LogDeadLetters::new(dead));
    check_order(source("dead"));

    #[cfg(feature = "kafka")]
    if let [Some(input), Some(dead)] = [1, 1].map(crate::kafka::Topic::create) {
        input.fill(KEY.as_bytes(), payloads());
        dead_letter("Kafka", input.source(), dead.sink());
        check_order(dead.source());
    }
    if let Ok(server) = std::env::var("KEYLANE_ROCKETMQ") {
        rocketmq(&server);
    }
}

fn rocketmq(server: &str) {
    let name = format!("bench-{}", UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos());
    let client = Client::new([server]).expect("a client");
    let queue = client.create_topic(&name, 1).expect("a topic").writable()[0];
    let all: Vec<_> = payloads().map(|payload| Outgoing::new(payload).key(KEY)).collect();
    for batch in all.chunks(1_000) {
        client.send_batch(queue, batch).expect("it is stored");
    }
    let source = |group: &str, topic: &str| {
        let config = Config::new([server], group).subscribe(topic, "*").retries(false);
        RocketMqSource::new(config).expect("a source")
    };
    let sink = Config::new([server], &name).dead_letters().expect("a sink");
    dead_letter("RocketMQ", source(&name, &name), sink);
    check_order(source(&format!("{name}-check"), &format!("%DLQ%{name}")));
}

/// Measures the time from the consumer's start until the last dead letter is acknowledged.
fn dead_letter(name: &str, source: impl Source + 'static, sink: impl DeadLetterSink + 'static) {
    let rule = Rule::new(Subject::key(KEY), Effect::DeadLetter(Until::TimestampMs(i64::MAX)));
    let listener = listen::each(|_, _| Ok(Outcome::Stop("the rule missed a message".to_owned())));
    let (builder, started) = (builder(source).rules([rule]).dead_letters(sink), Instant::now());
    let consumer = builder.start(listener).expect("valid options");
    while consumer.metrics().dead_lettered < messages() {
        let health = consumer.health();
        assert!(health.live && started.elapsed().as_secs() < 300, "{health}");
        thread::sleep(20 * MS);
    }
    println!("{name:8} | {:7.0} msg/s", messages() as f64 / started.elapsed().as_secs_f64());
    finish(&consumer);
}

fn check_order(letters: impl Source) {
    let mut expected = payloads();
    benches::pull(letters, messages(), 1_000, |letters| {
        for letter in letters {
            assert_eq!(letter.payload(), expected.next().as_deref().map(str::as_bytes));
        }
    });
}
