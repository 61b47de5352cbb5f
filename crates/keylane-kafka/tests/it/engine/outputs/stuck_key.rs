//! A failing key has a tenth of a partition, more gaps than commit metadata can list by offset.

use std::collections::HashSet;
use std::sync::Arc;

use keylane::{Consumer, Message, Outcome, Output, listen};
use keylane_kafka::{KafkaProducer, KafkaSource, KafkaSourceBuilder, Record};

use super::{Flow, Guarantee, PARTITIONS, STOP, copy, until};
use crate::member::Member;
use crate::observed::Shared;

impl Flow {
    /// Every tenth message of each partition has that partition's stuck key.
    fn fill(&self, partitions: u32, numbers: std::ops::Range<u32>) {
        let (producer, topic) = (self.stage.broker.producer(), &self.stage.broker.topic);
        let sent = producer.send_all(|bulk| {
            for n in numbers {
                let (partition, nth, payload) = (n % partitions, n / partitions, n.to_string());
                let key = match nth % 10 {
                    0 => format!("stuck-{partition}"),
                    _ => format!("{}-{partition}", nth % 100),
                };
                let record = Record::to(topic).partition(partition).key(key.as_bytes());
                bulk.push(record.payload(payload.as_bytes()))?;
            }
            Ok(())
        });
        sent.unwrap();
    }

    /// Returns a member, and the offsets that it has finished.
    fn start(&self, id: &str, by_key: bool, is_stuck: bool) -> (Consumer, Shared<u64>) {
        let (topic, finished) = (self.outputs.topic.clone(), Shared::default());
        let producer = KafkaProducer::builder(&self.outputs.servers);
        let source = self.patient_source().outputs(producer, format!("{topic}-{id}"));
        let list = Arc::clone(&finished);
        let listener = listen::each(move |message: &Message, _| {
            if is_stuck && message.key().unwrap().starts_with(b"stuck") {
                return Ok(Outcome::Retry);
            }
            list.lock().push(message.offset().get());
            Ok(copy(message, &topic))
        });
        let builder = Consumer::builder(source.build().unwrap()).shards(2);
        let builder = if by_key { builder } else { builder.metadata_by_key(false) };
        (builder.start(listener).unwrap(), finished)
    }

    fn output_reader(&self) -> KafkaSourceBuilder {
        let all = (0..PARTITIONS).map(|partition| (&self.outputs.topic, partition));
        KafkaSource::builder(&self.outputs.servers, "reader").assign(all)
    }
}

fn expect_outputs(reader: &mut Member, expected: usize) {
    until("the outputs are readable", || {
        reader.poll(super::super::LOOK);
        (reader.count() >= expected).then_some(()).ok_or_else(|| reader.count().to_string())
    });
    assert_eq!(reader.count(), expected);
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn a_failing_key_delays_no_other_output_and_a_restart_repeats_nothing() {
    let flow = Flow::new("stuck-key", Guarantee::ExactlyOnce);
    flow.fill(1, 0..50_000);
    let (first, _) = flow.start("a", true, true);
    expect_outputs(&mut Member::new(flow.output_reader()), 45_000);
    first.stop(STOP).unwrap();
    let (second, finished) = flow.start("a", true, false);
    flow.verdict(50_000);
    second.stop(STOP).unwrap();
    assert_eq!(*finished.lock(), Vec::from_iter((0..50_000).step_by(10)));
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn a_changed_routing_function_waits_until_a_seek_accepts_the_duplicates() {
    let flow = Flow::new("rerouted", Guarantee::ExactlyOnce);
    let start = |moved: u64, is_stuck: bool| {
        let topic = flow.outputs.topic.clone();
        let listener = listen::handler(move |message: &Message| {
            let fails = is_stuck && message.offset().get().is_multiple_of(10);
            if fails { Outcome::Retry } else { copy(message, &topic) }
        });
        let builder = Consumer::builder(flow.patient_source().build().unwrap()).shards(2);
        let builder = builder.route_by(move |message| match message.offset().get() {
            offset if offset == moved => Ok(Some("other".into())),
            _ => Ok(message.key_bytes().cloned()),
        });
        builder.route_version(1).metadata_by_key(true).start(listener).unwrap()
    };
    let mut reader = Member::new(flow.output_reader());
    // The second member verifies the first one's list of keys, and repeats nothing.
    for (numbers, outputs) in [(0..20_000, 18_000), (20_000..20_100, 18_090)] {
        flow.fill(1, numbers);
        let member = start(u64::MAX, true);
        expect_outputs(&mut reader, outputs);
        member.stop(STOP).unwrap();
    }
    let changed = start(10_000, false);
    let waiting = || {
        let mut problems = changed.health().problems.into_iter();
        problems.find(|problem| problem.what.contains("outputs twice"))?.queue
    };
    until("the partition waits", || waiting().map(drop).ok_or_else(String::new));
    let offset = keylane::SeekTo::Position(keylane::Position::ZERO);
    changed.seek(waiting().unwrap(), offset).unwrap();
    expect_outputs(&mut reader, 18_090 + 20_100);
    changed.stop(STOP).unwrap();
}

/// The stuck keys exceed the room in the commit metadata, on which only transactions depend.
#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn thousands_of_refused_outputs_delay_no_other_output_at_least_once() {
    const KEYS: u32 = 30_000;
    let settings = [("cleanup.policy", "compact")];
    let flow = Flow::with_output_settings("many-refused", Guarantee::AtLeastOnce, &settings);
    let sent = flow.stage.broker.producer().send_all(|bulk| {
        for number in (0..KEYS).map(|number| number.to_string()) {
            let record = Record::to(&flow.stage.broker.topic).partition(0).key(number.as_bytes());
            bulk.push(record.payload(number.as_bytes()))?;
        }
        Ok(())
    });
    sent.unwrap();
    let topic = flow.outputs.topic.clone();
    let listener = listen::handler(move |message: &Message| match message.offset().get() % 10 {
        0 => Outcome::DoneWith(vec![Output::to(&topic)]),
        _ => copy(message, &topic),
    });
    let source = flow.patient_source().build().unwrap();
    let consumer = Consumer::builder(source).shards(2).start(listener).unwrap();
    let mut reader = Member::new(flow.output_reader());
    until("the other outputs are readable", || {
        reader.poll(super::super::LOOK);
        let keys: HashSet<_> = reader.messages.values().flatten().map(Message::key).collect();
        (keys.len() == 27_000).then_some(()).ok_or_else(|| keys.len().to_string())
    });
    consumer.stop(STOP).unwrap();
}
