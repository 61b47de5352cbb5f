//! Outputs on the embedded log.

use std::collections::BTreeMap;

use keylane::Headers;
use keylane::log::{Log as EmbeddedLog, Record};

use super::*;

struct Folder {
    log: EmbeddedLog,
    _folder: tempfile::TempDir,
}

impl Folder {
    /// Creates the topics `in`, with a message for each key, and `out`.
    fn new(keys: &[&str]) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let log = EmbeddedLog::open(folder.path()).unwrap();
        log.create_topic("in", 1).unwrap();
        log.create_topic("out", 3).unwrap();
        let producer = log.producer("in").unwrap();
        let mut batch = producer.batch();
        for key in keys {
            batch.push(&Record::new().with_key(key)).unwrap();
        }
        producer.append(&mut batch).unwrap();
        Self { log, _folder: folder }
    }

    fn builder(&self) -> ConsumerBuilder {
        Consumer::builder(self.log.source("in", "copier").unwrap())
    }

    /// Returns the messages of a topic, in order for each queue. Call it once.
    fn read(&self, topic: &str) -> Vec<Message> {
        let messages = Log::default();
        let seen = messages.clone();
        let listener = listen::handler(move |message: &Message| {
            seen.push(message.clone());
            Outcome::Done
        });
        let builder = Consumer::builder(self.log.source(topic, "reader").unwrap());
        builder.shards(1).stop_at_end(true).start(listener).unwrap().wait().unwrap();
        messages.all()
    }
}

fn number(message: &Message) -> u64 {
    str::from_utf8(message.payload().unwrap()).unwrap().parse().unwrap()
}

#[test]
fn outputs_need_no_setup_and_reach_the_queue_of_their_key_in_order() {
    let keys = ["ann", "bob", "cy", "di"].repeat(500);
    let folder = Folder::new(&keys);
    folder.builder().stop_at_end(true).start(listen::handler(copy)).unwrap().wait().unwrap();
    let producer = folder.log.producer("out").unwrap();
    let mut by_key = BTreeMap::<_, Vec<_>>::new();
    for message in folder.read("out") {
        let key = message.key().unwrap().to_vec();
        assert_eq!(message.queue(), producer.queue_of(&key));
        by_key.entry(key).or_default().push(number(&message));
    }
    let expected = (0..4).map(|first| (first..2_000).step_by(4).collect::<Vec<_>>());
    assert!(by_key.into_values().eq(expected));
}

#[test]
fn an_output_keeps_its_headers_and_its_explicit_queue() {
    let folder = Folder::new(&["ann"]);
    let headers: Headers = [("trace", Some("4f")), ("empty", None)].into_iter().collect();
    let output = Output::to("out").with_partition(2).with_headers(headers.clone());
    let listener = listen::handler(move |_: &Message| Outcome::DoneWith(vec![output.clone()]));
    folder.builder().stop_at_end(true).start(listener).unwrap().wait().unwrap();
    let [stored] = &folder.read("out")[..] else { panic!("not one message") };
    assert_eq!((stored.queue().index(), stored.headers()), (2, &headers));
    assert_eq!((stored.key(), stored.payload()), (None, None));
}

#[test]
fn a_copy_keeps_an_absent_key_a_tombstone_and_the_timestamp() {
    let folder = Folder::new(&[]);
    let tombstone = Record::new().with_timestamp_ms(7);
    folder.log.producer("in").unwrap().send(&tombstone).unwrap();
    let copy = |message: &Message| Outcome::DoneWith(vec![Output::copy_of("out", message)]);
    folder.builder().stop_at_end(true).start(listen::handler(copy)).unwrap().wait().unwrap();
    let [stored] = &folder.read("out")[..] else { panic!("not one message") };
    assert_eq!((stored.key(), stored.payload(), stored.timestamp_ms()), (None, None, Some(7)));
}

#[test]
fn the_test_kit_feeds_outputs_to_a_running_second_stage_in_order() {
    let topics = Topics::new(Script::new());
    let second = Script::new();
    topics.outputs.feed("out", 3, &second);
    let seen = Log::default();
    let messages = seen.clone();
    let reader =
        Consumer::builder(second.source()).start(listen::handler(move |input: &Message| {
            messages.push(input.clone());
            Outcome::Done
        }));
    topics.produce(&["ann", "bob", "cy", "di"].repeat(50));
    let writer = topics.builder().start(listen::handler(copy));
    eventually("the second stage has all outputs", || seen.all().len() == 200);
    for consumer in [writer, reader] {
        consumer.unwrap().stop(PATIENCE).unwrap();
    }
    let mut by_key = BTreeMap::<_, Vec<_>>::new();
    for message in seen.all() {
        let lane = (message.key().unwrap().to_vec(), message.queue());
        by_key.entry(lane).or_default().push(number(&message));
    }
    let expected = (0..4).map(|first| (first..200).step_by(4).collect::<Vec<_>>());
    assert!(by_key.into_values().eq(expected));
}

#[test]
fn an_output_that_cannot_be_stored_fails_only_its_own_message() {
    let folder = Folder::new(&["ann", "no topic", "no queue", "too large", "ann"]);
    let listener = listen::handler(|message: &Message| {
        let output = match message.key().unwrap() {
            b"no topic" => Output::to("missing"),
            b"no queue" => Output::to("out").with_partition(3),
            b"too large" => Output::to("out").with_payload(vec![0; 64 << 20]),
            _ => return copy(message),
        };
        Outcome::DoneWith(vec![Output::to("out").with_payload("99"), output])
    });
    let events = Events::default();
    let builder = folder.builder().failure(no_retry()).observer(events.clone());
    let consumer = builder.start(listener).unwrap();
    eventually("three blocked keys", || consumer.blocked_keys(None, 9).len() == 3);
    wait_until_finished(&consumer, 2);
    consumer.stop(PATIENCE).unwrap();
    assert_eq!(folder.read("out").iter().map(number).collect::<Vec<_>>(), [0, 4]);
    for text in ["there is no topic", "queue 3 of topic", "at most"] {
        let is_it =
            |event: &Event| matches!(event, Event::Failed { error, .. } if error.contains(text));
        assert_eq!(events.count(is_it), 1, "{text}");
    }
}
