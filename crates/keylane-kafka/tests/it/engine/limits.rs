//! Time and size limits: long calls in a rebalance, quotas, oversized dead letters.

use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use keylane::{Consumer, Event, Outcome, Output, listen};
use keylane_kafka::{KafkaDeadLetters, KafkaProducer, KafkaSource, KafkaSourceBuilder, Record};

use super::{ANSWER, STOP, Stage};
use crate::dead_letters::noise;
use crate::member::Member;
use crate::observed::{Shared, events, wait_for};
use crate::real_broker::Broker;

mod long_calls;

/// Returns the events of a member whose only call continues for `call` into a rebalance.
fn rebalance_during_call(stage: &Stage, source: KafkaSourceBuilder, call: Duration) -> Vec<Event> {
    stage.broker.fill(0, 0..1);
    let source = source.set("session.timeout.ms", "45000");
    let (observer, events) = events();
    let calls = Shared::default();
    let (seen, started) = (Arc::clone(&events), Arc::clone(&calls));
    let _first = Consumer::builder(source.clone().build().unwrap())
        .shards(1)
        .revoke_timeout(Duration::from_secs(30))
        .observer(observer)
        .start(listen::each(move |_, _| {
            started.lock().push(());
            let revoking = |event: &Event| matches!(event, Event::Revoking { .. });
            wait_for("the rebalance", || seen.lock().iter().any(revoking));
            std::thread::sleep(call);
            Ok(Outcome::Done)
        }))
        .unwrap();
    wait_for("the call starts", || !calls.lock().is_empty());
    let mut second = Member::new(source);
    let ended = |event: &Event| matches!(event, Event::Revoked { .. } | Event::Lost { .. });
    second.until("the handover", |_| events.lock().iter().any(ended));
    events.lock().clone()
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn a_rebalance_waits_for_calls_as_long_as_the_revoke_timeout() {
    let stage = Stage::new("long-call", 1, &[]);
    let events = rebalance_during_call(&stage, stage.broker.source(), Duration::from_secs(12));
    let committed = |event: &Event| match event {
        Event::Revoked { committed: Some(at), .. } => at.get() == 1,
        _ => false,
    };
    assert!(events.iter().any(committed), "{events:?}");
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn a_call_that_outlasts_the_revoke_bound_is_reported() {
    let stage = Stage::new("short-bound", 1, &[]);
    let source = stage.broker.source().revoke_bound(Duration::from_secs(4));
    let events = rebalance_during_call(&stage, source, Duration::from_secs(7));
    assert!(events.iter().any(|event| matches!(event, Event::RevokeTimedOut { .. })), "{events:?}");
    let names = |setting| events.iter().any(|event| event.to_string().contains(setting));
    assert!(names("revoke_bound") && !names("revoke_timeout"), "{events:?}");
}

/// Sets a quota for a client id.
pub(super) fn set_quota(servers: &str, client: &str, name: &str, value: &str) {
    let jars = keylane_harness::required("KEYLANE_KAFKA_JARS");
    let program = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/engine/Quota.java");
    let mut java = Command::new("java");
    java.args(["-XX:TieredStopAtLevel=1", "-cp"]).arg(jars).arg(program);
    let set = java.args([servers, client, name, value]).output().unwrap();
    assert!(set.status.success(), "{}", String::from_utf8_lossy(&set.stderr));
}

/// The broker never sends a batch that exceeds ten seconds of the quota.
#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn a_stall_under_a_fetch_quota_names_the_quota() {
    let broker = Broker::with_topic("fetch-quota", 1, &[]);
    let (servers, topic) = (&broker.servers, &broker.topic);
    set_quota(servers, topic, "consumer_byte_rate", "12000");
    let record = Record::to(topic).payload(&[0; 150_000]);
    broker.producer().send(record).unwrap();
    let source = KafkaSource::builder(servers, topic).assign([(topic, 0)]).set("client.id", topic);
    let builder = Consumer::builder(source.build().unwrap());
    let consumer = builder.start(listen::each(|_, _| Ok(Outcome::Done))).unwrap();
    crate::observed::wait_for_problem(&consumer, &["is stalled", "quota", "consumer_byte_rate"]);
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn outputs_are_stored_under_a_producer_quota() {
    let stage = Stage::new("quota", 1, &[]);
    let outputs = Broker::with_topic("quota-outputs", 1, &[]);
    let (broker, topic) = (&stage.broker, outputs.topic.clone());
    set_quota(&broker.servers, &topic, "producer_byte_rate", "2097152");
    broker.fill(0, 0..6_000);
    let producer = KafkaProducer::builder(&broker.servers).set("client.id", &topic);
    let source = KafkaSource::builder(&broker.servers, &broker.topic).assign([(&broker.topic, 0)]);
    let start = std::time::Instant::now();
    let consumer = Consumer::builder(source.outputs(producer, &topic).build().unwrap())
        .start(listen::each(move |_, _| {
            Ok(Outcome::DoneWith(vec![Output::to(&*topic).with_payload(vec![0; 10_000])]))
        }))
        .unwrap();
    stage.until_committed(1);
    let failures = consumer.metrics().commit_failures;
    println!("60 MB at 2 MiB/s took {:?}, {failures} commits failed", start.elapsed());
    consumer.stop(STOP).unwrap();
    outputs.fill(0, 0..1);
    let reader = KafkaSource::builder(&broker.servers, "reader").assign([(&outputs.topic, 0)]);
    let mut reader = Member::new(reader);
    reader.until("the message behind the outputs is read", |m| {
        m.messages.values().flatten().next_back().is_some_and(|last| last.payload() == Some(b"0"))
    });
    assert_eq!(reader.count(), 6_000 + 1);
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn a_large_message_is_dead_lettered_whole_or_blocks_its_key() {
    let roomy = [("max.message.bytes", "2000000")];
    let stage = Stage::new("compressed", 1, &roomy);
    let dead = Broker::with_topic("compressed-dead", 1, &[]);
    let gzip = KafkaProducer::builder(&dead.servers).set("compression.type", "gzip");
    let gzip = gzip.build().unwrap();
    let document = vec![7; 1_500_000];
    let inputs: [(&[u8], &[u8]); 4] =
        [(b"a", &document), (b"b", &noise(1_500_000)), (b"b", b"behind"), (b"c", b"free")];
    for (key, payload) in inputs {
        gzip.send(Record::to(&stage.broker.topic).key(key).payload(payload)).unwrap();
    }
    let sink = KafkaDeadLetters::new(dead.producer(), &dead.topic).close_timeout(ANSWER);
    let source = stage.broker.source().set("session.timeout.ms", "45000");
    let consumer = Consumer::builder(source.build().unwrap())
        .dead_letters(sink)
        .start(listen::each(|_, _| Ok(Outcome::DeadLetter("invalid".into()))))
        .unwrap();
    crate::observed::wait_for_problem(&consumer, &["raise the topic's max.message.bytes"]);
    let mut reader = Member::new(dead.source());
    reader.until("the dead letters are read", |m| m.count() >= 2);
    consumer.stop(STOP).unwrap();
    let letters = reader.messages[&dead.queue(0)].iter();
    let mut letters: Vec<_> =
        letters.map(|letter| (letter.key().unwrap(), letter.payload().unwrap())).collect();
    letters.sort_unstable();
    assert!(letters == [inputs[0], inputs[3]], "other letters were stored");
    assert_eq!(stage.progress(1), [(Some(1), 4)]);
}
