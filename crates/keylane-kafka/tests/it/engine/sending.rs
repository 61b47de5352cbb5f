//! A producer is dropped right after its sends, or throttled.

use keylane_kafka::{KafkaProducer, Record};

use super::limits::set_quota;
use super::{Stage, is_deep};
use crate::real_broker::Broker;

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn a_program_that_sends_and_exits_loses_nothing() {
    let stage = Stage::new("exit", 1, &[]);
    let record = Record::to(&stage.broker.topic).payload(b"x");
    // Dropping a producer waits for 100 ms, which would hide a send that does not wait.
    let producer = || KafkaProducer::builder(&stage.broker.servers).set("linger.ms", "500").build();
    producer().unwrap().send(record).unwrap();
    assert_eq!(stage.progress(1), [(None, 1)]);
    let sent =
        producer().unwrap().send_all(|bulk| Ok((0..200).try_for_each(|_| bulk.push(record))?));
    sent.unwrap();
    assert_eq!(stage.progress(1), [(None, 201)]);
}

/// A quota lets ten seconds' worth pass at once. The rest takes longer than a message's timeout.
#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn a_bulk_that_outlasts_the_message_timeout_is_stored() {
    if !is_deep() {
        return keylane_harness::skipped!("KEYLANE_DEEP is not 1");
    }
    std::thread::scope(|scope| {
        for (partitions, kilobytes_per_second) in [(1, 200), (32, 200), (32, 2_000)] {
            scope.spawn(move || fill_under_quota(partitions, kilobytes_per_second));
        }
    });
}

fn fill_under_quota(partitions: u16, kilobytes_per_second: i64) {
    let stage = Stage::new("throttled", partitions.into(), &[]);
    let Broker { servers, topic, .. } = &stage.broker;
    let rate = (kilobytes_per_second * 1_000).to_string();
    set_quota(servers, topic, "producer_byte_rate", &rate);
    let messages = 50 * kilobytes_per_second;
    let producer = KafkaProducer::builder(servers).set("client.id", topic).build().unwrap();
    let sent = producer.send_all(|bulk| {
        for number in 0..messages {
            bulk.push(Record::to(topic).key(&number.to_be_bytes()).payload(&[7; 1_000]))?;
        }
        Ok(())
    });
    sent.unwrap();
    let ends = stage.progress(partitions.into()).into_iter().map(|(_, end)| end);
    assert_eq!(ends.sum::<i64>(), messages);
}
