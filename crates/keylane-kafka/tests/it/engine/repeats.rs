//! A restart redelivers only unfinished messages. A member that cannot read the commit metadata
//! loses nothing.

use std::process::Command;
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use keylane::{Consumer, Outcome, listen};
use keylane_kafka::Record;
use keylane_source::Message;

use super::{STOP, Stage, until};

const MESSAGES: u64 = 100;
const KEYS: u64 = 10;

/// A group that has handled the messages of nine keys. Its member was stopped in a call for the first
/// message of the key "3".
fn interrupted(test: &str) -> Stage {
    let stage = Stage::new(test, 1, &[]);
    let producer = stage.broker.producer();
    let sent = producer.send_all(|bulk| {
        for n in 0..MESSAGES {
            let key = (n % KEYS).to_string();
            let record = Record::to(&stage.broker.topic).partition(0).key(key.as_bytes());
            bulk.push(record)?;
        }
        Ok(())
    });
    sent.unwrap();
    let (ends, end) = mpsc::channel::<()>();
    let end = Mutex::new(end);
    let listener = listen::each(move |message: &Message, _| {
        if message.key() == Some(b"3") {
            let _ended = end.lock().unwrap().recv();
        }
        Ok(Outcome::Done)
    });
    let builder = Consumer::builder(stage.broker.source().build().unwrap());
    let member = builder.shards(4).batch_max(1).start(listener).unwrap();
    until("the other keys are handled", || match member.metrics().succeeded {
        90 => Ok(()),
        others => Err(format!("{others} of 90")),
    });
    let stopped = member.stop(Duration::from_secs(2));
    assert!(stopped.is_err(), "a call was running: {stopped:?}");
    drop(ends);
    assert_eq!(stage.progress(1), [(Some(3), 100)]);
    stage
}

/// Runs the group's next member to the end, and returns the offsets that it handles.
fn handled_next(stage: &Stage) -> Vec<u64> {
    let handled = Arc::new(Mutex::new(Vec::new()));
    let noted = Arc::clone(&handled);
    let listener = listen::each(move |message: &Message, _| {
        noted.lock().unwrap().push(message.offset().get());
        Ok(Outcome::Done)
    });
    let member = Consumer::builder(stage.broker.source().build().unwrap()).start(listener).unwrap();
    stage.until_committed(1);
    member.stop(STOP).unwrap();
    let mut handled = std::mem::take(&mut *handled.lock().unwrap());
    handled.sort_unstable();
    handled
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn a_restart_repeats_what_was_not_finished() {
    let stage = interrupted("repeats");
    assert_eq!(handled_next(&stage), (3..100).step_by(10).collect::<Vec<_>>());
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn a_java_member_in_between_loses_nothing() {
    let stage = interrupted("java-between");
    let jars = keylane_harness::required("KEYLANE_KAFKA_JARS");
    let program = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/engine/Reads.java");
    let (servers, topic) = (&stage.broker.servers, &stage.broker.topic);
    let mut java = Command::new("java");
    java.arg("-cp").arg(jars).arg(program).args([servers, topic, topic, "20"]);
    let output = java.output().unwrap();
    let printed = String::from_utf8_lossy(&output.stdout);
    let read: Vec<u64> = printed.lines().filter_map(|line| line.parse().ok()).collect();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert_eq!(read, (3..23).collect::<Vec<_>>(), "{printed}\n{errors}");
    assert_eq!(handled_next(&stage), (23..100).collect::<Vec<_>>());
}
