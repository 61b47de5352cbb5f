//! A message aborts one member of a group after the other, until it is isolated.

use keylane_kafka::{KafkaSource, Record};

use self::processes::{Spec, Supervisor};
use super::{Stage, is_deep};

#[path = "../../../../keylane/tests/it/crashes/processes.rs"]
mod processes;

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn a_group_of_three_dead_letters_a_fatal_message_after_five_crashes() {
    let stage = Stage::new("crashes", 6, &[]);
    let (servers, topic) = (&stage.broker.servers, &stage.broker.topic);
    let (messages, work) = if is_deep() { (20_000, 10) } else { (3_000, 0) };
    let spec = format!("servers={servers};topic={topic};attempts=3;work_ms={work}");
    let mut group = Supervisor::new("engine::crashes::a_member", &spec);
    let producer = stage.broker.producer();
    let sent = producer.send_all(|bulk| {
        for n in 0..messages {
            let (key, payload) = ((n % 300).to_string(), if n == 1_501 { "abort" } else { "fine" });
            let record = Record::to(topic).partition(n % 6).key(key.as_bytes());
            bulk.push(record.payload(payload.as_bytes()))?;
        }
        Ok(())
    });
    sent.unwrap();
    group.finish(3, messages as usize);
    if is_deep() {
        // On a busy machine a session can expire, which counts as a crash too.
        group.assert_found_within_five_crashes();
    }
    let letters = group.texts("letter");
    let is_fatal = |letter: &String| letter.starts_with(&format!("{}:", group.texts("fatal")[0]));
    assert!(letters.len() == 1 && is_fatal(&letters[0]), "{}", group.describe());
    assert!(!group.folder().join("marks").exists(), "the evidence has to move with the partition");
}

/// Not a test: the entry point of a member process.
#[test]
fn a_member() {
    let Some(spec) = Spec::of_this_process() else { return };
    let source = KafkaSource::builder(spec.get("servers"), spec.get("topic"))
        .subscribe([spec.get("topic")])
        .set("session.timeout.ms", "3000")
        .set("heartbeat.interval.ms", "300");
    spec.run(vec![source.build().unwrap()]);
}
