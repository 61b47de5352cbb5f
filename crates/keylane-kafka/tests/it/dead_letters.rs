//! Dead letters to a topic, and the producer's choice of partition.

use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::time::Duration;

use keylane::{Consumer, Outcome, listen};
use keylane_kafka::{
    ClientProperties, KafkaDeadLetters, KafkaProducer, KafkaSource, KafkaTopics, Record,
};
use keylane_source::{
    Ack, DeadLetter, DeadLetterReason, DeadLetterSink, Headers, Message, Offset, QueueId,
    TopicClient,
};
use parking_lot::{Condvar, Mutex};
use rdkafka::types::{RDKafkaApiKey, RDKafkaRespErr};

use crate::cluster::Cluster;
use crate::member::Member;
use crate::observed::wait_for_problem;
use crate::real_broker::Broker;

/// Lets a test wait for the result of an `Ack`.
#[derive(Default)]
struct Answer {
    result: Mutex<Option<Result<(), String>>>,
    told: Condvar,
}

impl Answer {
    fn ack(self: &Arc<Self>) -> Ack {
        let answer = Arc::clone(self);
        Ack::new(move |result| {
            *answer.result.lock() = Some(result.map_err(|error| error.to_string()));
            answer.told.notify_all();
        })
    }

    fn wait(&self) -> Result<(), String> {
        let mut result = self.result.lock();
        while result.is_none() {
            let waited = self.told.wait_for(&mut result, Duration::from_secs(30));
            assert!(!waited.timed_out(), "the letter was never answered");
        }
        result.clone().unwrap()
    }
}

fn letter() -> DeadLetter {
    let headers: Headers = [("trace", Some("4f"))].into_iter().collect();
    let message = Message::new(QueueId::new("orders", 3), Offset::new(41).unwrap())
        .with_key("account-9")
        .with_payload("withdraw 5")
        .with_headers(headers)
        .with_timestamp_ms(1_700_000_000_000);
    DeadLetter::new(message, 4, DeadLetterReason::AttemptsExhausted("no such account".into()))
}

#[test]
fn the_sink_recovers_from_a_fatal_error_of_its_producer() {
    let cluster = Cluster::new(1);
    let mut sink = KafkaDeadLetters::new(cluster.producer(), "t");
    let mut send = || {
        let answer = Arc::new(Answer::default());
        sink.send(letter(), answer.ack());
        answer.wait()
    };
    send().unwrap();
    let lost_tail = RDKafkaRespErr::RD_KAFKA_RESP_ERR_OUT_OF_ORDER_SEQUENCE_NUMBER;
    cluster.mock().request_errors(RDKafkaApiKey::Produce, &[lost_tail]);
    send().unwrap_err();
    crate::engine::until("a retry is stored", send);
}

#[test]
fn a_letter_needs_the_brokers_acknowledgement_whatever_the_producers_acks() {
    let cluster = Cluster::new(1);
    // A broker without idempotence, which is a reason for such a setting.
    cluster.set_versions(RDKafkaApiKey::InitProducerId.into(), (-1, -1));
    let producer = KafkaProducer::builder(cluster.servers()).set("acks", "0").build().unwrap();
    let mut sink = KafkaDeadLetters::new(producer, "t");
    let denied = RDKafkaRespErr::RD_KAFKA_RESP_ERR_TOPIC_AUTHORIZATION_FAILED;
    cluster.mock().request_errors(RDKafkaApiKey::Produce, &[denied]);
    let answer = Arc::new(Answer::default());
    sink.send(letter(), answer.ack());
    let error = answer.wait().unwrap_err();
    assert!(error.contains("uthorization"), "{error}");
}

#[test]
fn a_dead_letter_is_the_message_and_where_it_came_from() {
    let cluster = Cluster::new(1);
    let mut sink = KafkaDeadLetters::new(cluster.producer(), "t");
    let answer = Arc::new(Answer::default());
    sink.send(letter(), answer.ack());
    answer.wait().unwrap();
    sink.close();

    let mut member = Member::joined(cluster.source(), 1);
    member.until("the letter is there", |m| m.count() == 1);
    let message = &member.messages.values().next().unwrap()[0];
    assert_eq!(message.key(), Some(&b"account-9"[..]));
    assert_eq!(message.payload(), Some(&b"withdraw 5"[..]));
    let headers: Vec<_> = message
        .headers()
        .iter()
        .map(|(name, value)| {
            let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
            format!("{}={}", text(name), text(value.unwrap()))
        })
        .collect();
    let (times, headers): (Vec<_>, Vec<_>) =
        headers.into_iter().partition(|header| header.starts_with("keylane-given-up-at="));
    assert_eq!(times.len(), 1);
    assert_eq!(
        headers,
        [
            "trace=4f",
            "keylane-origin-topic=orders",
            "keylane-origin-partition=3",
            "keylane-origin-offset=41",
            "keylane-attempts=4",
            "keylane-reason=attempts exhausted, last error: no such account",
            "keylane-origin-timestamp=1700000000000",
        ]
    );
    member.close().unwrap();
}

#[test]
fn a_letter_that_is_not_stored_is_answered_so() {
    let cluster = Cluster::new(1);
    let producer = KafkaProducer::builder(cluster.servers())
        .set("enable.idempotence", "false")
        .build()
        .unwrap();
    let refused = RDKafkaRespErr::RD_KAFKA_RESP_ERR_MSG_SIZE_TOO_LARGE;
    cluster.fail(RDKafkaApiKey::Produce, &[refused]);
    let mut sink = KafkaDeadLetters::new(producer, "t");
    let answer = Arc::new(Answer::default());
    sink.send(letter(), answer.ack());
    let error = answer.wait().unwrap_err();
    assert!(error.contains("store a message in t/0: "), "{error}");
    let again = Arc::new(Answer::default());
    sink.send(letter(), again.ack());
    again.wait().unwrap();
}

/// Returns bytes that do not compress.
pub(crate) fn noise(bytes: usize) -> Vec<u8> {
    let state = RandomState::new();
    (0_u32..).flat_map(|n| state.hash_one(n).to_le_bytes()).take(bytes).collect()
}

fn with_payload(payload: Vec<u8>) -> DeadLetter {
    let message = Message::new(QueueId::new("orders", 3), Offset::new(41).unwrap());
    let message = message.with_key("k").with_payload(payload);
    DeadLetter::new(message, 1, DeadLetterReason::Listener("no".into()))
}

#[test]
fn what_javas_producer_sends_is_no_dead_letter_too_large() {
    let cluster = Cluster::new(1);
    let mut sink = KafkaDeadLetters::new(cluster.producer(), "t");
    let answer = Arc::new(Answer::default());
    sink.send(with_payload(vec![7; 1_048_000]), answer.ack());
    answer.wait().unwrap();
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn a_compacted_topic_gets_no_letters() {
    let compacted = [("cleanup.policy", "compact,delete")];
    let broker = Broker::with_topic("compacted", 1, &compacted);
    let sink = KafkaDeadLetters::new(broker.producer(), &broker.topic);
    let mut sink = sink.close_timeout(Duration::from_secs(60));
    for _ in 0..2 {
        let answer = Arc::new(Answer::default());
        sink.send(with_payload(vec![7]), answer.ack());
        let error = answer.wait().unwrap_err();
        assert!(error.contains("set its cleanup.policy to delete"), "{error}");
    }
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn a_letter_that_is_too_large_for_the_topic_is_compressed_or_refused() {
    let small = [("max.message.bytes", "20000")];
    let broker = Broker::with_topic("letters", 1, &small);
    let sink = KafkaDeadLetters::new(broker.producer(), &broker.topic);
    let mut sink = sink.close_timeout(Duration::from_secs(60));
    let mut send = |payload: Vec<u8>| {
        let letter = with_payload(payload);
        // Retry as the engine does.
        loop {
            let answer = Arc::new(Answer::default());
            sink.send(letter.clone(), answer.ack());
            match answer.wait() {
                Err(error) if error.contains("one by one") => {}
                result => return result,
            }
        }
    };
    send(vec![7; 100_000]).unwrap();
    send(vec![7; 30_000]).unwrap();
    let error = send(noise(30_000)).unwrap_err();
    assert!(error.contains("raise the topic's max.message.bytes"), "{error}");
    send(noise(10_000)).unwrap();
    send(vec![7; 50_000]).unwrap();
    let mut member = Member::joined(broker.source(), 1);
    member.until("the letters are there", |m| m.count() == 4);
    let letters = &member.messages[&broker.queue(0)];
    let sizes: Vec<_> = letters.iter().map(|letter| letter.payload().unwrap().len()).collect();
    assert_eq!(sizes, [100_000, 30_000, 10_000, 50_000]);
    member.close().unwrap();
}

#[test]
fn letters_under_way_are_answered_when_the_sink_goes() {
    let cluster = Cluster::new(1);
    cluster.mock().broker_down(1).unwrap();
    let mut sink =
        KafkaDeadLetters::new(cluster.producer(), "t").close_timeout(Duration::from_millis(100));
    let answer = Arc::new(Answer::default());
    sink.send(letter(), answer.ack());
    sink.close();
    drop(sink);
    assert!(answer.wait().is_err());
}

/// An independent implementation of the Java client's murmur2 (seed 0x9747b28c).
fn murmur2(key: &[u8]) -> u32 {
    const M: u32 = 0x5bd1_e995;
    let length = u32::try_from(key.len()).unwrap();
    let mut hash = 0x9747_b28c ^ length;
    let (words, rest) = key.as_chunks::<4>();
    for word in words {
        let word = u32::from_le_bytes(*word).wrapping_mul(M);
        hash = hash.wrapping_mul(M) ^ (word ^ (word >> 24)).wrapping_mul(M);
    }
    for (index, byte) in rest.iter().enumerate() {
        hash ^= u32::from(*byte) << (8 * index);
    }
    if !rest.is_empty() {
        hash = hash.wrapping_mul(M);
    }
    hash = (hash ^ (hash >> 13)).wrapping_mul(M);
    hash ^ (hash >> 15)
}

#[test]
fn a_key_goes_to_the_partition_that_java_picks() {
    // These values are from Kafka's own test of `Utils.murmur2`.
    assert_eq!(murmur2(b"21").cast_signed(), -973_932_308);
    assert_eq!(murmur2(b"foobar").cast_signed(), -790_332_482);
    assert_eq!(murmur2(b"a-little-bit-long-string").cast_signed(), -985_981_536);

    let cluster = Cluster::new(7);
    let producer = cluster.producer();
    let keys: Vec<_> = (0..200).map(|n| format!("key-{n}")).chain([String::new()]).collect();
    let sent = producer.send_all(|bulk| {
        for key in &keys {
            bulk.push(Record::to("t").key(key.as_bytes()))?;
        }
        Ok(())
    });
    sent.unwrap();
    let mut member = Member::joined(cluster.source(), 7);
    member.until("all are there", |m| m.count() == keys.len());
    let mut seen = 0;
    for message in member.messages.values().flatten() {
        let expected = (murmur2(message.key().unwrap()) & 0x7fff_ffff) % 7;
        assert_eq!(message.queue().index(), expected, "{:?}", message.key());
        seen += 1;
    }
    assert_eq!(seen, keys.len());
    member.close().unwrap();
}

#[test]
fn a_producer_that_cannot_work_is_rejected() {
    let text =
        |builder: keylane_kafka::KafkaProducerBuilder| builder.build().unwrap_err().to_string();
    let builder = || KafkaProducer::builder("127.0.0.1:1");
    assert_eq!(
        text(builder().set("transactional.id", "x")),
        "transactional.id cannot be set: it is the second argument of KafkaSourceBuilder::outputs"
    );
    assert!(text(builder().set("no.such.thing", "1")).contains("no.such.thing"));
    assert!(text(KafkaProducer::builder("")).contains("list of servers is empty"));
    assert!(KafkaSource::builder("", "g").subscribe(["t"]).build().is_err());
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn a_letter_outlives_the_retention_of_its_message() {
    let week = [("retention.ms", "604800000")];
    let broker = Broker::with_topic("old-letters", 1, &week);
    let mut sink = KafkaDeadLetters::new(broker.producer(), &broker.topic);
    let before = std::time::UNIX_EPOCH.elapsed().unwrap().as_millis();
    let answer = Arc::new(Answer::default());
    sink.send(letter(), answer.ack());
    answer.wait().unwrap();
    let mut member = Member::new(broker.source());
    member.until("the letter is read", |m| m.count() == 1);
    let stored = &member.messages[&broker.queue(0)][0];
    // The broker's retention compares this timestamp.
    assert!(stored.timestamp_ms() >= i64::try_from(before).ok());
    assert_eq!(stored.headers().get("keylane-origin-timestamp"), Some(Some(&b"1700000000000"[..])));
}

#[test]
#[ignore = "long: cargo xtask ci --only scenarios"]
fn a_pattern_omits_the_dead_letter_topic_unless_it_is_named_or_a_retry_topic() {
    let cluster = Cluster::new(1);
    cluster.fill(0, 0..3);
    cluster.mock().create_topic("t-dead", 1, 1).unwrap();
    cluster.producer().send(Record::to("t-dead").payload(b"letter")).unwrap();
    for (group, expected) in [("pattern", 3), ("named", 4), ("retry", 4)] {
        let source = KafkaSource::builder(cluster.servers(), group).subscribe_pattern("^t");
        let source = if group == "named" { source.subscribe(["t-dead"]) } else { source };
        let sink =
            KafkaDeadLetters::new(cluster.producer(), "t-dead").retry_topic(group == "retry");
        let builder = Consumer::builder(source.build().unwrap()).dead_letters(sink);
        let consumer = builder.stop_at_end(true).start(listen::each(|_, _| Ok(Outcome::Done)));
        assert_eq!(consumer.unwrap().wait().unwrap().finished, expected, "{group}");
    }
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn a_consumer_of_its_own_dead_letter_topic_does_not_loop() {
    let broker = Broker::with_topic("loop", 1, &[]);
    let dead = format!("{}-dead", broker.topic);
    broker.create(&dead, 1, &[]);
    broker.fill(0, 0..1);
    let source = KafkaSource::builder(&broker.servers, &broker.topic);
    let source = source.subscribe([&broker.topic, &dead]);
    // Take longer than the delay after which a retry topic accepts its own letter.
    let listener = listen::each(|_, _| {
        std::thread::sleep(Duration::from_millis(1_100));
        Ok(Outcome::DeadLetter("malformed".into()))
    });
    let consumer = Consumer::builder(source.build().unwrap())
        .dead_letters(KafkaDeadLetters::new(broker.producer(), &dead))
        .start(listener)
        .unwrap();
    wait_for_problem(&consumer, &["dead-letter loop", &dead]);
    let mut topics = KafkaTopics::new(&broker.servers, &ClientProperties::default()).unwrap();
    assert_eq!(topics.queues(&dead).unwrap()[0].1.end.get(), 1);
    consumer.stop(Duration::from_secs(30)).unwrap();
}

#[test]
fn only_a_retry_topic_takes_its_own_letters_and_only_after_a_delay() {
    let cluster = Cluster::new(1);
    let now_ms = std::time::UNIX_EPOCH.elapsed().unwrap().as_millis();
    // A future time counts as recent, however slow the test is.
    let (long_ago, just_now) = (Some(now_ms - 60_000), Some(now_ms + 3_600_000));
    for (is_retry_topic, given_up_at, is_stored) in [
        (false, None, true), // Another cluster may have a topic of this name.
        (false, long_ago, false),
        (true, long_ago, true),
        (true, just_now, false),
    ] {
        let header = given_up_at.map(|ms| (DeadLetter::GIVEN_UP_AT, Some(ms.to_string())));
        let message = Message::new(QueueId::new("t", 0), Offset::ZERO);
        let message = message.with_headers(header.into_iter().collect());
        let mut sink = KafkaDeadLetters::new(cluster.producer(), "t").retry_topic(is_retry_topic);
        let answer = Arc::new(Answer::default());
        let reason = DeadLetterReason::Listener("no".into());
        sink.send(DeadLetter::new(message, 1, reason), answer.ack());
        assert_eq!(answer.wait().is_ok(), is_stored, "{is_retry_topic}, {given_up_at:?}");
    }
}

#[test]
#[ignore = "long: cargo xtask ci --only scenarios"]
fn settings_that_exclude_idempotence_build_a_producer() {
    let cluster = Cluster::new(1);
    let texts = ["acks=1", "acks=0", "retries=0", "request.required.acks=1", "max.in.flight=10"];
    for text in texts {
        let file = ClientProperties::parse(text).unwrap();
        let builder = KafkaProducer::builder(cluster.servers()).properties(&file);
        let producer = builder.clone().build().unwrap_or_else(|error| panic!("{text}: {error}"));
        let mut sink = KafkaDeadLetters::new(producer, "t");
        let answer = Arc::new(Answer::default());
        sink.send(letter(), answer.ack());
        answer.wait().unwrap();
        let source = cluster.source().outputs(builder, "id").build();
        source.unwrap_or_else(|error| panic!("{text}, with outputs: {error}"));
    }
    let both = ClientProperties::parse("acks=1\nenable.idempotence=true").unwrap();
    let error = KafkaProducer::builder(cluster.servers()).properties(&both).build().unwrap_err();
    assert!(error.to_string().contains("acks"), "{error}");
}
