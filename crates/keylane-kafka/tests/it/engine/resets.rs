//! Records or whole topics are deleted under a running consumer.

use std::sync::Arc;
use std::time::Duration;

use keylane::{Consumer, Event, Message, Outcome, Output, listen};
use keylane_kafka::{KafkaProducer, KafkaSource, Record};
use keylane_source::{ResetCause, SeekTo, Source};
use parking_lot::Mutex;
use rdkafka::admin::AdminOptions;

use super::{STOP, Stage};
use crate::member::{Member, position};
use crate::observed::{events, wait_for};
use crate::real_broker::{Broker, block_on};

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn a_recreated_topic_is_reset_before_any_of_its_messages_is_delivered() {
    let broker = Broker::with_topic("recreated", 1, &[]);
    broker.fill(0, 0..500);
    // librdkafka stops fetching while one message waits, as if the process were frozen.
    let source = KafkaSource::builder(&broker.servers, &broker.topic);
    let source = source.assign([(&broker.topic, 0)]).set("queued.min.messages", "1");
    let (mut member, queue) = (Member::new(source), broker.queue(0));
    member.until("the old topic is read", |m| m.count() == 500);
    broker.fill(0, 500..501);
    block_on(broker.admin.delete_topics(&[&broker.topic], &AdminOptions::new())).unwrap();
    broker.create(&broker.topic, 1, &[]);
    broker.fill(0, 0..1_000);
    member.until("the new topic is noticed", |m| !m.resets.is_empty() || m.count() > 501);
    assert!(member.count() <= 501, "messages of the new topic came before the reset");
    let [(_, ResetCause::Recreated { begin, .. })] = member.resets[..] else {
        panic!("{:?}", member.resets)
    };
    member.messages.clear();
    member.source.seek(queue, SeekTo::Position(begin.into()));
    member.until("the new topic is read", |m| m.count() >= 1_000);
    assert_eq!(member.offsets(queue), Vec::from_iter(0..1_000));
    assert_eq!(member.resets.len(), 1);
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn records_deleted_ahead_lose_no_fetched_message_and_no_output() {
    let stage = Stage::new("deleted", 1, &[]);
    let outputs = Broker::with_topic("deleted-outputs", 1, &[]);
    let broker = &stage.broker;
    let producer = KafkaProducer::builder(&broker.servers).set("batch.num.messages", "50");
    let producer = producer.build().unwrap();
    let sent = producer.send_all(|bulk| {
        for _ in 0..2_000 {
            bulk.push(Record::to(&broker.topic).payload(&[0; 100]))?;
        }
        Ok(())
    });
    sent.unwrap();
    let source = KafkaSource::builder(&broker.servers, &broker.topic)
        .assign([(&broker.topic, 0)])
        .set("queued.min.messages", "100")
        .set("fetch.message.max.bytes", "6000")
        .outputs(KafkaProducer::builder(&broker.servers), &outputs.topic);
    let (observer, events) = events();
    let gate = Arc::new(Mutex::new(()));
    let (closed, entry, topic) = (gate.lock(), Arc::clone(&gate), outputs.topic.clone());
    let consumer = Consumer::builder(source.build().unwrap())
        .shards(1)
        .in_flight_max(200)
        .fetch_max(50)
        .observer(observer)
        .start(listen::each(move |message: &Message, _| {
            drop(entry.lock());
            std::thread::sleep(Duration::from_millis(2));
            let output = Output::to(&*topic).with_payload(message.offset().to_string());
            Ok(Outcome::DoneWith(vec![output]))
        }))
        .unwrap();
    wait_for("backpressure", || consumer.metrics().queues.iter().any(|queue| queue.paused));
    broker.delete_before(0, 1_900);
    drop(closed);
    stage.until_committed(1);
    consumer.stop(STOP).unwrap();

    let gap = |event: &Event| match event {
        Event::Reset { cause: ResetCause::OutOfRange { asked, begin, .. }, .. } => {
            Some((*asked, *begin))
        }
        _ => None,
    };
    let gaps: Vec<_> = events.lock().iter().filter_map(gap).collect();
    let [(from, to)] = gaps[..] else { panic!("{gaps:?}") };
    assert_eq!(to, position(1_900));
    let stored = |reader: &Member| -> Vec<u64> {
        let number = |m: &Message| str::from_utf8(m.payload().unwrap()).unwrap().parse().unwrap();
        reader.messages.values().flatten().map(number).collect()
    };
    let reader = KafkaSource::builder(&broker.servers, "reader").assign([(&outputs.topic, 0)]);
    let mut reader = Member::new(reader);
    reader.until("the outputs are read", |m| stored(m).last() == Some(&1_999));
    assert_eq!(stored(&reader), Vec::from_iter((0..from.get()).chain(1_900..2_000)));
}
