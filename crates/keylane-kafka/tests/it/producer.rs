//! Concurrent callers share one producer, and each learns of its own failures.

use std::collections::BTreeSet;
use std::time::Duration;

use keylane::{Consumer, ConsumerBuilder, Message, listen};
use keylane_kafka::{KafkaProducer, Record};
use rdkafka::types::{RDKafkaApiKey, RDKafkaRespErr};

use crate::cluster::Cluster;
use crate::member::{Member, queue};

const REFUSED: RDKafkaRespErr = RDKafkaRespErr::RD_KAFKA_RESP_ERR_MSG_SIZE_TOO_LARGE;
const INPUTS: u64 = 200;

fn record() -> Record<'static> {
    Record::to("t").payload(b"x")
}

/// Runs a consumer that sends one follow-up per input, while the broker refuses every third of its
/// first requests. Every follow-up must be stored once the inputs are committed.
fn no_follow_up_is_lost(start: impl FnOnce(ConsumerBuilder, &Cluster) -> Consumer) {
    let inputs = Cluster::new(1);
    let producer = inputs.producer();
    let sent = producer.send_all(|bulk| {
        for number in (0..INPUTS).map(|number| number.to_string()) {
            bulk.push(Record::to("t").key(number.as_bytes()))?;
        }
        Ok(())
    });
    sent.unwrap();
    let outputs = Cluster::new(1);
    let accepted = RDKafkaRespErr::RD_KAFKA_RESP_ERR_NO_ERROR;
    outputs.fail(RDKafkaApiKey::Produce, &[REFUSED, accepted, accepted].repeat(3));

    let builder = Consumer::builder(inputs.assigned(1).build().unwrap());
    let builder = builder.shards(16).stop_at_end(true);
    let report = start(builder, &outputs).wait().unwrap();
    assert_eq!(report.finished, INPUTS, "{report}");

    let end = outputs.producer();
    end.send(Record::to("t").key(b"end")).unwrap();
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
fn calls_that_send_lose_no_follow_up() {
    no_follow_up_is_lost(|builder, outputs| {
        let producer = outputs.producer();
        let send = move |input: &Message| producer.send(follow_up(input));
        builder.start(listen::handler(send)).unwrap()
    });
}

#[test]
fn calls_that_send_all_lose_no_follow_up() {
    no_follow_up_is_lost(|builder, outputs| {
        let producer = outputs.producer();
        let send =
            move |input: &Message| producer.send_all(|bulk| Ok(bulk.push(follow_up(input))?));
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
fn a_bulk_ends_at_its_first_failure_even_if_the_error_is_ignored() {
    let cluster = Cluster::new(1);
    let producer = cluster.producer();
    cluster.fail(RDKafkaApiKey::Produce, &[REFUSED]);
    let sent = producer.send_all(|bulk| {
        while bulk.push(record()).is_ok() {}
        Ok(())
    });
    assert!(sent.unwrap_err().is_fatal());
    producer.send(record()).unwrap();
}

#[test]
fn a_bulk_waits_for_its_messages_before_it_returns_the_callers_error() {
    let cluster = Cluster::new(1);
    let producer = KafkaProducer::builder(cluster.servers()).set("linger.ms", "500");
    let sent = producer.build().unwrap().send_all(|bulk| {
        bulk.push(record())?;
        Err("no more input".into())
    });
    assert_eq!(sent.unwrap_err().to_string(), "prepare messages to send: no more input");
    Member::new(cluster.assigned(1)).until("it is stored", |member| member.count() == 1);
}

/// There is no linger, so only the busy connection can gather messages. The mock refuses every
/// request after the first 50.
#[test]
fn sends_to_a_distant_broker_share_requests() {
    let cluster = Cluster::new(1);
    let producer = cluster.producer();
    producer.send(record()).unwrap();
    cluster.mock().broker_round_trip_time(1, Duration::from_millis(100)).unwrap();
    let accepted = [RDKafkaRespErr::RD_KAFKA_RESP_ERR_NO_ERROR; 50];
    cluster.fail(RDKafkaApiKey::Produce, &[&accepted[..], &[REFUSED; 50]].concat());
    let sends: Vec<_> = (0..1_000).map(|_| producer.send_async(record())).collect();
    for send in sends {
        crate::real_broker::block_on(send).unwrap();
    }
}

#[test]
fn a_linger_above_the_default_timeout_builds_a_producer() {
    let cluster = Cluster::new(1);
    let builder = KafkaProducer::builder(cluster.servers()).set("linger.ms", "20000");
    builder.set("batch.num.messages", "1").build().unwrap().send(record()).unwrap();
}

#[test]
fn a_send_to_a_missing_topic_fails_with_that_reason() {
    let cluster = Cluster::new(1);
    let missing = RDKafkaRespErr::RD_KAFKA_RESP_ERR_UNKNOWN_TOPIC_OR_PART;
    cluster.mock().topic_error("t", missing).unwrap();
    let error = cluster.producer().send(record()).unwrap_err();
    assert!(error.to_string().contains("Unknown topic"), "{error}");
}

#[test]
fn a_send_ends_at_its_timeout_and_an_async_one_does_not_wait_for_room() {
    let cluster = Cluster::new(1);
    cluster.mock().broker_down(1).unwrap();
    let builder =
        KafkaProducer::builder(cluster.servers()).set("queue.buffering.max.messages", "1");
    let producer = builder.clone().set("delivery.timeout.ms", "50").build().unwrap();
    let error = producer.send(record()).unwrap_err();
    assert!(error.is_retryable() && error.to_string().contains("timed out"), "{error}");
    let producer = builder.build().unwrap();
    let _queued = producer.send_async(record());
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
    producer.send(record()).unwrap();
    let lost_tail = RDKafkaRespErr::RD_KAFKA_RESP_ERR_OUT_OF_ORDER_SEQUENCE_NUMBER;
    cluster.fail(RDKafkaApiKey::Produce, &[lost_tail]);
    producer.send(record()).unwrap_err();
    let retry = || producer.send(record()).map_err(|error| error.to_string());
    crate::engine::until("a retry is stored", retry);
    clone.send(record()).unwrap();
}
