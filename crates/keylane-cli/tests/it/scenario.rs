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
        // Another folder has no journal of its own.
        std::fs::remove_file(shell.path("keylane-redrive.journal")).unwrap();
        assert_fields(&redrive(""), json!({"sent": 0, "already_sent": 12}));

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
        self.select_and_show(originals[0].queue());
    }

    /// Five letters have one routing key and different message keys; a sixth has binary ones.
    fn select_and_show(&self, queue: QueueId) {
        let Self { shell, source, dead, .. } = self;
        let letter = |n: u64| {
            let key = format!("event-{n}");
            let (route, tenant, payload): (&[u8], _, &[u8]) = match n {
                5 => (b"\x01%\xff", "globex", b"\xff\0"),
                _ => (b"hook-7", "acme", "a\n\x1b[2J\u{9b}".as_bytes()),
            };
            let headers = [("KEYS", Some(key.clone()))].into_iter().collect();
            let message = Message::new(queue, Offset::new(100 + n).unwrap()).with_key(key);
            let message = message.with_payload(payload).with_headers(headers);
            let reason = DeadLetterReason::Listener(format!("status {}", 500 + n % 2).into());
            let mut letter = DeadLetter::new(message, 1, reason);
            (letter.routing_key, letter.tenant) = (Some(route.into()), Some(tenant.into()));
            letter
        };
        store(&mut *(self.sink)(), (0..6).map(letter).collect());
        self.wait_for(dead, 19);
        let command =
            |action, options| format!("dead-letters {action} {source} --topic {dead} {options}");
        let (here, elsewhere) = (queue.index(), queue.index() + 1);
        for (options, expected) in [
            ("--key hook-7", &[100, 101, 102, 103, 104][..]),
            ("--routing-key hook-7 --reason 501", &[101, 103]),
            ("--routing-key event-1", &[]),
            ("--key-hex 0125ff --key event-1", &[101, 105]),
            ("--tenant globex", &[105]),
            (&format!("--partition {here} --offset 100 --offset 104-105"), &[100, 104, 105]),
            (&format!("--partition {elsewhere} --offset 100"), &[]),
        ] {
            let listed = shell.json(&command("list", options.to_owned()));
            let offsets: Vec<_> = listed.iter().map(|it| it["origin_offset"].clone()).collect();
            assert_eq!(offsets, expected, "{options}");
        }
        let run = |action, options: &str| shell.run(&command(action, options.to_owned()), 0);
        let [table, _] = run("list", "--offset 100");
        assert!(table.contains("event-0  hook-7       acme") && !table.contains("[2J"), "{table}");
        let [text, _] = run("show", "--offset 100");
        assert!(text.ends_with("8 bytes:\n    a\n    \\u{1b}[2J\\u{9b}\n\n"), "{text}");
        let [line, _] = run("show", "--offset 100 --json");
        assert!(line.contains(r#""payload":"a\n\u001b[2J\u009b""#), "{line}");
        let raw = shell.command(&command("show", "--offset 105 --raw".into())).output().unwrap();
        assert_eq!(raw.stdout, b"\xff\0");
        shell.fails(&command("show", "--tenant acme --raw".into()), 2, "5 match");
        shell.fails(&command("show", "--tenant nobody".into()), 1, "no dead letter matches");
        shell.fails(&command("list", "--offset 9-1".into()), 2, "100-199");
    }

    /// Produces messages with every key in both queues, so that a redrive can find the right queue
    /// only by the recorded origin.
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

    /// Waits until the topic has `count` messages, because brokers take a moment to show a new
    /// topic or message.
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
    let reason = DeadLetterReason::Listener(reason.into());
    store(sink, messages.iter().map(|it| DeadLetter::new(it.clone(), 3, reason.clone())).collect());
}

fn store(sink: &mut dyn DeadLetterSink, letters: Vec<DeadLetter>) {
    let ((sender, acks), count) = (mpsc::channel(), letters.len());
    for letter in letters {
        let sender = sender.clone();
        sink.send(letter, Ack::new(move |result| _ = sender.send(result)));
    }
    acks.iter().take(count).for_each(Result::unwrap);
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
