//! A failing key has a tenth of a partition, more gaps than commit metadata can list by offset.

use std::process::{Command, Stdio};
use std::sync::Arc;

use keylane::{Consumer, Message, Outcome, listen};
use keylane_kafka::{KafkaProducer, KafkaSource, KafkaSourceBuilder, Record};

use super::super::upgrade::Released;
use super::{Flow, PARTITIONS, STOP, copy, until};
use crate::member::Member;
use crate::observed::{Shared, wait_for};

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

    fn metadata(&self) -> String {
        self.stage.commit_of(0).elements()[0].metadata().to_owned()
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
fn a_failing_key_delays_no_other_output_and_a_restart_repeats_nothing() {
    let Some(flow) = Flow::new("stuck-key") else { return };
    flow.fill(1, 0..50_000);
    let (first, _) = flow.start("a", true, true);
    expect_outputs(&mut Member::new(flow.output_reader()), 45_000);
    first.stop(STOP).unwrap();
    let (second, finished) = flow.start("a", true, false);
    flow.verdict(50_000);
    second.stop(STOP).unwrap();
    assert_eq!(*finished.lock(), Vec::from_iter((0..50_000).step_by(10)));
}

/// Follows the steps of `docs/reference/upgrading.md`.
#[test]
fn a_rolling_upgrade_and_a_rollback_store_each_output_once() {
    let Some(program) = std::env::var_os("KEYLANE_KAFKA_RELEASED_MEMBER") else {
        return keylane_testkit::skipped!(
            "needs KEYLANE_KAFKA_RELEASED_MEMBER, which --deep builds"
        );
    };
    let Some(flow) = Flow::new("upgrade") else { return };
    let released = |id: &str, state: &str| {
        let mut member = Command::new(&program);
        member.args([&flow.outputs.servers, &flow.stage.broker.topic, &flow.outputs.topic]);
        Released(member.args([id, state]).stdin(Stdio::piped()).spawn().unwrap())
    };
    let owns = |member: &Consumer, count| super::super::until_assigned(member, count);
    let mut reader = Member::new(flow.output_reader());
    // Produces more, and requires all outputs except those of stuck keys from `stuck_from` on.
    let mut advance = |partitions, numbers: std::ops::Range<u32>, stuck_from: u32| {
        let sent = numbers.end;
        flow.fill(partitions, numbers);
        expect_outputs(&mut reader, (sent - (sent - stuck_from) / 10) as usize);
    };

    let old = released("a", "stuck");
    advance(PARTITIONS, 0..400, 0);
    let (new, _) = flow.start("b", false, true);
    owns(&new, 2);
    advance(PARTITIONS, 400..800, 0);
    drop(old);
    let (by_key, _) = flow.start("a", true, true);
    owns(&by_key, 2);
    new.stop(STOP).unwrap();
    advance(1, 800..30_800, 0);
    wait_for("metadata lists keys", || flow.metadata().starts_with("keylane2:"));

    let (disabled, finished) = flow.start("b", false, true);
    by_key.stop(STOP).unwrap();
    owns(&disabled, 4);
    // New outputs of partition 0 now wait for its stuck key.
    flow.fill(PARTITIONS, 30_800..31_200);
    wait_for("other keys are handled", || finished.lock().len() >= 360);
    disabled.stop(STOP).unwrap();
    let (repaired, _) = flow.start("b", false, false);
    flow.stage.until_committed(PARTITIONS);
    repaired.stop(STOP).unwrap();

    let (new, _) = flow.start("b", false, true);
    advance(PARTITIONS, 31_200..31_600, 31_200);
    wait_for("metadata lists offsets", || flow.metadata().starts_with("keylane1:"));
    let old = released("a", "stuck");
    owns(&new, 2);
    advance(PARTITIONS, 31_600..32_000, 31_200);
    new.stop(STOP).unwrap();
    let _repaired = released("b", "repaired");
    drop(old);
    flow.verdict(32_000);
}
