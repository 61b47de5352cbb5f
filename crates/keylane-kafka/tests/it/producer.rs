//! Concurrent callers share one producer, and each learns of its own failures.

use std::collections::BTreeSet;
use std::thread;
use std::time::Duration;

use keylane::{Consumer, ConsumerBuilder, Message, listen};
use keylane_kafka::{KafkaProducer, KafkaSource, Record};
use rdkafka::types::{RDKafkaApiKey, RDKafkaRespErr};

use crate::cluster::Cluster;
use crate::member::{Member, queue};

const TIMEOUT: Duration = Duration::from_secs(60);
const REFUSED: RDKafkaRespErr = RDKafkaRespErr::RD_KAFKA_RESP_ERR_MSG_SIZE_TOO_LARGE;
const INPUTS: u64 = 200;

fn record() -> Record<'static> {
    Record::to("t").payload(b"x")
}

#[test]
fn a_flush_reports_its_threads_failure_after_another_thread_has_flushed() {
    let cluster = Cluster::new(1);
    let producer = cluster.producer();
    cluster.fail(RDKafkaApiKey::Produce, &[REFUSED]);
    producer.send(record()).unwrap();
    let flush_elsewhere = || thread::scope(|scope| scope.spawn(|| producer.flush(TIMEOUT)).join());
    assert!(flush_elsewhere().unwrap().is_err(), "the first flush reports every failure");
    assert!(flush_elsewhere().unwrap().is_ok(), "an unrelated thread is not told again");
    let error = producer.flush(TIMEOUT).unwrap_err().to_string();
    assert!(error.starts_with("1 messages were not stored"), "{error}");
    producer.flush(TIMEOUT).unwrap();
}

#[test]
fn a_flush_reports_the_failures_of_other_threads_once() {
    let cluster = Cluster::new(1);
    let producer = cluster.producer();
    cluster.fail(RDKafkaApiKey::Produce, &[REFUSED]);
    thread::scope(|scope| scope.spawn(|| producer.send(record())).join()).unwrap().unwrap();
    assert!(producer.flush(TIMEOUT).is_err());
    producer.flush(TIMEOUT).unwrap();
}

/// Runs a consumer that sends one follow-up per input, while the broker refuses every third of its
/// first requests. Every follow-up must be stored once the inputs are committed.
fn no_follow_up_is_lost(start: impl FnOnce(ConsumerBuilder<KafkaSource>, &Cluster) -> Consumer) {
    let inputs = Cluster::new(1);
    let producer = inputs.producer();
    for number in (0..INPUTS).map(|number| number.to_string()) {
        producer.send(Record::to("t").key(number.as_bytes())).unwrap();
    }
    producer.flush(TIMEOUT).unwrap();
    let outputs = Cluster::new(1);
    let accepted = RDKafkaRespErr::RD_KAFKA_RESP_ERR_NO_ERROR;
    outputs.fail(RDKafkaApiKey::Produce, &[REFUSED, accepted, accepted].repeat(3));

    let builder = Consumer::builder(inputs.assigned(1).build().unwrap());
    let builder = builder.shards(16).stop_at_end(true);
    let report = start(builder, &outputs).wait().unwrap();
    assert_eq!(report.finished, INPUTS, "{report}");

    let end = outputs.producer();
    end.send(Record::to("t").key(b"end")).unwrap();
    end.flush(TIMEOUT).unwrap();
    let keys = |member: &Member| -> BTreeSet<Vec<u8>> {
        let messages = member.messages.get(&queue(0)).into_iter().flatten();
        messages.map(|message| message.key().unwrap().to_vec()).collect()
    };
    let mut reader = Member::joined(outputs.assigned(1), 1);
    reader.until("all are read", |member| keys(member).contains(&b"end"[..]));
    assert_eq!(keys(&reader).len() as u64 - 1, INPUTS);
}

fn follow_up(input: &Message) -> Record<'_> {
    Record::to("t").key(input.key().unwrap())
}

#[test]
fn calls_that_send_and_flush_lose_no_follow_up() {
    no_follow_up_is_lost(|builder, outputs| {
        let producer = outputs.producer();
        let listener = listen::handler(move |input: &Message| {
            producer.send(follow_up(input))?;
            producer.flush(TIMEOUT)
        });
        builder.start(listener).unwrap()
    });
}

#[test]
fn calls_that_send_and_wait_lose_no_follow_up() {
    no_follow_up_is_lost(|builder, outputs| {
        let producer = outputs.producer();
        let send = move |input: &Message| producer.send_and_wait(follow_up(input), TIMEOUT);
        builder.start(listen::handler(send)).unwrap()
    });
}

#[test]
fn async_calls_lose_no_follow_up() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    no_follow_up_is_lost(|builder, outputs| {
        let _entered = runtime.enter();
        let send = |input: Message, producer: KafkaProducer| producer.send_async(follow_up(&input));
        builder.start(listen::async_handler(outputs.producer(), send).open_max(16)).unwrap()
    });
}

#[test]
fn a_send_with_its_own_result_leaves_no_failure_for_a_flush() {
    let cluster = Cluster::new(1);
    let producer = cluster.producer();
    cluster.fail(RDKafkaApiKey::Produce, &[REFUSED]);
    assert!(producer.send_and_wait(record(), TIMEOUT).unwrap_err().is_fatal());
    producer.flush(TIMEOUT).unwrap();
    producer.clone().send_and_wait(record(), Duration::MAX).unwrap();
}

#[test]
fn a_send_ends_at_its_timeout_and_an_async_one_does_not_wait_for_room() {
    let cluster = Cluster::new(1);
    cluster.mock().broker_down(1).unwrap();
    let builder = KafkaProducer::builder(cluster.servers());
    let producer = builder.set("queue.buffering.max.messages", "1").build().unwrap();
    let error = producer.send_and_wait(record(), Duration::from_millis(50)).unwrap_err();
    assert_eq!(error.to_string(), "send to t: not confirmed within 50ms");
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let error = runtime.block_on(producer.send_async(record())).unwrap_err();
    assert!(error.is_retryable() && error.to_string().contains("QueueFull"), "{error}");
}

#[test]
fn a_future_outlives_its_producer() {
    let cluster = Cluster::new(1);
    let builder = KafkaProducer::builder(cluster.servers()).set("linger.ms", "500");
    let stored = builder.build().unwrap().send_async(record());
    tokio::runtime::Runtime::new().unwrap().block_on(stored).unwrap();
}

#[test]
fn all_clones_recover_from_a_fatal_error() {
    let cluster = Cluster::new(1);
    let producer = cluster.producer();
    let clone = producer.clone();
    producer.send_and_wait(record(), TIMEOUT).unwrap();
    let lost_tail = RDKafkaRespErr::RD_KAFKA_RESP_ERR_OUT_OF_ORDER_SEQUENCE_NUMBER;
    cluster.fail(RDKafkaApiKey::Produce, &[lost_tail]);
    producer.send_and_wait(record(), TIMEOUT).unwrap_err();
    let retry = || producer.send_and_wait(record(), TIMEOUT).map_err(|error| error.to_string());
    crate::engine::until("a retry is stored", retry);
    clone.send(record()).unwrap();
    clone.flush(TIMEOUT).unwrap();
}
