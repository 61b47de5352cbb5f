//! Analyze, list and redrive, in the same way on every source.

use std::sync::mpsc;

use keylane_source::{
    Ack, DeadLetter, DeadLetterReason, DeadLetterSink, Message, Offset, QueueId, TopicClient,
    read_range,
};
use serde_json::json;

use crate::{Shell, assert_fields};

/// An empty topic with two queues, and its dead-letter topic.
pub(crate) struct Scenario<'a> {
    pub(crate) shell: &'a Shell,
    /// The options that select the source.
    pub(crate) source: String,
    pub(crate) topic: String,
    pub(crate) dead: String,
    pub(crate) client: &'a dyn Fn() -> Box<dyn TopicClient>,
    pub(crate) sink: &'a dyn Fn() -> Box<dyn DeadLetterSink>,
}

impl Scenario<'_> {
    pub(crate) fn run(&self) {
        let Self { shell, source, topic, dead, .. } = self;
        let originals = self.produce();
        let analyze = format!("analyze {source} --topic {topic}");
        let expected = json!({"messages": 12, "keys": 3, "keys_in_several_partitions": 3});
        assert_fields(&shell.json(&analyze)[0], expected);
        let expected = json!({"messages": 4, "partitions": 2, "partial": true});
        assert_fields(&shell.json(&format!("{analyze} --messages 4"))[0], expected);

        self.dead_letter(&originals, "first failure");
        self.wait_for(dead, 12);
        let list = format!("dead-letters list {source} --topic {dead}");
        let redrive = |options| {
            shell.json(&format!("dead-letters redrive {source} --topic {dead} {options}")).remove(0)
        };
        assert_eq!(redrive("--dry-run --since 1h")["sent"], 12);
        assert!(!shell.path("keylane-redrive.journal").exists());
        assert_eq!(redrive("--until 1h")["sent"], 0);
        assert_eq!(redrive("--key k0")["sent"], 4);
        assert_fields(&redrive(""), json!({"sent": 8, "already_sent": 4}));

        let mut copies = self.wait_for(topic, 24);
        copies.retain(|message| message.offset().get() >= 6);
        assert_eq!(by_lane(&copies), by_lane(&originals));
        for name in [DeadLetter::REASON, "keylane.reason", "RETRY_TOPIC"] {
            assert_eq!(copies[0].headers().get(name), None);
        }

        self.dead_letter(&copies[..1], "second failure");
        self.wait_for(dead, 13);
        let mut listed = shell.json(&list);
        assert_eq!(listed.len(), 12);
        listed.retain(|letter| letter["redriven"] == false);
        let reason = DeadLetterReason::Listener("second failure".into()).to_string();
        assert_fields(
            &listed[0],
            json!({"key": "k0", "reason": reason, "attempts": 3, "origin_topic": topic}),
        );
        assert_eq!(redrive("")["sent"], 1);
    }

    /// Every key is in both queues, so that only the recorded origin leads back to the right one.
    fn produce(&self) -> Vec<Message> {
        self.wait_for(&self.topic, 0);
        let mut client = (self.client)();
        let queues = client.queues(&self.topic).unwrap();
        let message = |n: usize| {
            let key = format!("k{}", n % 3);
            let headers = [("KEYS", Some(key.clone()))].into_iter().collect();
            let message =
                Message::new(queues[n % 2].0, Offset::ZERO).with_key(key).with_headers(headers);
            // One tombstone, and one empty payload.
            if n == 11 { message } else { message.with_payload("x".repeat(n)) }
        };
        client.publish(&self.topic, &(0..12).map(message).collect::<Vec<_>>()).unwrap();
        drop(client);
        self.wait_for(&self.topic, 12)
    }

    fn dead_letter(&self, messages: &[Message], reason: &str) {
        dead_letter(&mut *(self.sink)(), messages, reason);
    }

    /// Brokers take a moment to show a new topic or message.
    fn wait_for(&self, topic: &str, count: usize) -> Vec<Message> {
        let mut client = (self.client)();
        for _ in 0..900 {
            let lengths = |queues: Vec<(QueueId, std::ops::Range<keylane_source::Position>)>| {
                queues.iter().map(|(_, range)| range.end.get()).sum::<u64>()
            };
            if client.queues(topic).map(lengths).is_ok_and(|stored| stored >= count as u64) {
                break;
            }
            std::thread::sleep(std::time::Duration::from_millis(100));
        }
        let messages = read_all(&mut *client, topic);
        assert_eq!(messages.len(), count, "{topic}");
        messages
    }
}

pub(crate) fn dead_letter(sink: &mut dyn DeadLetterSink, messages: &[Message], reason: &str) {
    let (sender, acks) = mpsc::channel();
    for message in messages {
        let sender = sender.clone();
        let letter = DeadLetter::new(message.clone(), 3, DeadLetterReason::Listener(reason.into()));
        sink.send(letter, Ack::new(move |result| _ = sender.send(result)));
    }
    acks.iter().take(messages.len()).for_each(Result::unwrap);
}

pub(crate) fn read_all(client: &mut dyn TopicClient, topic: &str) -> Vec<Message> {
    let mut messages = Vec::new();
    for (queue, range) in client.queues(topic).unwrap() {
        messages.extend(read_range(client, queue, range).map(Result::unwrap));
    }
    messages
}

/// The messages' contents, grouped by queue and key and otherwise in order.
fn by_lane(messages: &[Message]) -> Vec<String> {
    let mut messages: Vec<_> = messages.iter().collect();
    messages.sort_by_key(|message| (message.queue(), message.key()));
    let content = |it: &Message| {
        format!("{:?}", (it.queue(), it.key(), it.payload(), it.headers().get("KEYS")))
    };
    messages.into_iter().map(content).collect()
}
