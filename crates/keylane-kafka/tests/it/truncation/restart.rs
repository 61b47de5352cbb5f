//! A real broker loses the last 500 of 1,100 messages while it is down, and later gets 700 new ones.

use std::fs::File;
use std::sync::Arc;
use std::time::Duration;

use keylane::Event;
use keylane_kafka::KafkaSource;
use parking_lot::Mutex;
use rdkafka::consumer::{BaseConsumer, Consumer as _};
use rdkafka::{ClientConfig, TopicPartitionList};

use super::{Reader, STUCK, TIMEOUT, finish_all_but_one, produce};
use crate::observed::wait_for;
use crate::real_broker::{Broker, LOOKS_SOON, restart};

/// Waits until the group's commit has stayed the same for longer than the commit interval.
fn await_list(broker: &Broker, group: &str) {
    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", &broker.servers).set("group.id", group);
    let outsider: BaseConsumer = config.create().unwrap();
    let mut partition = TopicPartitionList::new();
    partition.add_partition(&broker.topic, 0);
    let metadata = || {
        let found = outsider.committed_offsets(partition.clone(), TIMEOUT).unwrap();
        found.elements()[0].metadata().to_owned()
    };
    wait_for("the list is committed", || {
        let before = metadata();
        std::thread::sleep(Duration::from_millis(1_200));
        before.starts_with("keylane") && before == metadata()
    });
}

#[test]
#[ignore = "needs KEYLANE_KAFKA_RESTART"]
fn messages_at_reused_offsets_are_not_skipped() {
    let restart = restart();
    let data = keylane_harness::required("KEYLANE_KAFKA_DATA");
    let broker = Broker::with_topic("reused", 1, &[]);
    let topic = &broker.topic;
    produce(&broker.producer(), topic, 0..600);
    let segment = format!("{data}/{topic}-0/00000000000000000000.log");
    let segment = File::options().write(true).open(segment).unwrap();
    let kept = segment.metadata().unwrap().len();
    produce(&broker.producer(), topic, 600..1_100);

    let group = |name: &str| format!("{topic}-{name}");
    let source = |name: &str| {
        KafkaSource::builder(&broker.servers, group(name)).set(LOOKS_SOON.0, LOOKS_SOON.1)
    };
    // Their sessions end during the restart, so they start again from their commits.
    let member = |name: &str| {
        let source = source(name).subscribe([topic]);
        source.set("session.timeout.ms", "3000").set("heartbeat.interval.ms", "200")
    };
    let prompt = Reader::start(member("prompt"));
    // Its observer keeps it away until the partition has grown past its old end.
    let gate = Arc::new(Mutex::new(()));
    let entry = Arc::clone(&gate);
    let stay_away = move |event: &Event| {
        if matches!(event, Event::Lost { .. }) {
            drop(entry.lock());
        }
    };
    let late = Reader::observed(member("late"), stay_away.clone());
    // It takes over by a deploy, and reads the listed messages without finishing any.
    finish_all_but_one(member("deployed"));
    let deployed = Reader::observed(member("deployed"), stay_away);
    wait_for("the deployed member has read", || deployed.consumer.metrics().pulled >= 1_000);
    finish_all_but_one(source("replaced").assign([(topic, 0)]));
    // Its next owner starts only after the partition has grown past its old end.
    finish_all_but_one(source("refilled").assign([(topic, 0)]));
    prompt.await_number(1_099);
    late.await_number(1_099);
    await_list(&broker, &group("prompt"));
    await_list(&broker, &group("late"));

    let closed = gate.lock();
    segment.set_len(kept).unwrap();
    restart();
    let successor = Reader::start(source("replaced").assign([(topic, 0)]));
    wait_for("the successor has read", || successor.consumer.metrics().pulled >= 500);
    wait_for("the member has read again", || prompt.consumer.metrics().pulled >= 1_600);
    assert!(late.truncations.lock().is_empty(), "it has returned too early");
    produce(&broker.producer(), topic, 2_000..2_700);
    drop(closed);
    let refilled = Reader::start(source("refilled").assign([(topic, 0)]));

    let results = [prompt, late, deployed, refilled, successor].map(|reader| {
        reader.await_number(2_699);
        reader.stop()
    });
    // A member that has read the lost messages finds where the log diverges.
    let exact = (vec![(0, STUCK), (STUCK + 1, 1_100), (2_000, 2_700)], vec![600]);
    let repeated = (vec![(STUCK + 1, 600), (2_000, 2_700)], vec![STUCK, 600]);
    let only_new = (vec![(2_000, 2_700)], vec![600]);
    assert_eq!(results, [exact.clone(), exact, only_new.clone(), only_new, repeated]);
}
