//! Replies on the broker in `KEYLANE_KAFKA`. `KEYLANE_DEEP` and `KEYLANE_FULL` lengthen the crash
//! test.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use keylane_source::{Message, Offset, TopicClient};
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::message::{Headers, OwnedMessage};
use rdkafka::{ClientConfig, Message as _, TopicPartitionList};

use crate::Shell;
use crate::brokers::{broker, kafka_topic};
use crate::forward::endpoint::response;
use crate::forward::requests::TRACE;
use crate::forward::server::{Answer, Options, Part, Seen, Server};
use crate::forward::{Endpoint, PROTOCOLS, Process, spawn, status, wait_until};
use crate::scenario::read_all;

/// An input topic, and a plain `read_committed` reader of its replies.
struct Pipeline {
    shell: Shell,
    client: keylane_kafka::KafkaTopics,
    topic: String,
    options: String,
    reader: BaseConsumer,
    replies: Vec<OwnedMessage>,
}

impl Pipeline {
    fn new(url: &str, settings: &str) -> Self {
        let (servers, topic) = broker("KEYLANE_KAFKA");
        let [client, ..] =
            ["", "-replies", "-dead"].map(|it| kafka_topic(&servers, &format!("{topic}{it}")));
        let mut config = ClientConfig::new();
        config.set("bootstrap.servers", &servers).set("group.id", format!("{topic}-reader"));
        config.set("isolation.level", "read_committed").set("enable.auto.commit", "false");
        let (reader, mut all) =
            (config.create::<BaseConsumer>().unwrap(), TopicPartitionList::new());
        all.add_partition_range(&format!("{topic}-replies"), 0, 1);
        all.set_all_offsets(rdkafka::Offset::Beginning).and_then(|()| reader.assign(&all)).unwrap();
        let shell = Shell::new();
        std::fs::write(shell.path("forward.toml"), settings).unwrap();
        let options = format!(
            "--kafka {servers} --topic {topic} --group {topic} --to {url} --config forward.toml \
             --reply-topic {topic}-replies --dead-letter-topic {topic}-dead"
        );
        Self { shell, client, topic, options, reader, replies: Vec::new() }
    }

    /// Publishes each number with the key `number % keys`, in the partition `number % partitions`.
    fn publish(&mut self, numbers: std::ops::Range<usize>, keys: usize, partitions: usize) {
        let queues = self.client.queues(&self.topic).unwrap();
        let message = |n: usize| {
            Message::new(queues[n % partitions].0, Offset::ZERO)
                .with_key((n % keys).to_string())
                .with_payload(n.to_string())
                .with_headers(
                    [("traceparent", Some(TRACE)), ("shop", Some("a"))].into_iter().collect(),
                )
        };
        self.client.publish(&self.topic, &numbers.map(message).collect::<Vec<_>>()).unwrap();
    }

    fn member(&self, number: usize, more: &str) -> Process {
        let Self { shell, topic, options, .. } = self;
        // Member 0 and its successors have generated ids, so none of them fences another.
        let id = if number == 0 {
            String::new()
        } else {
            format!("--transactional-id {topic}-{number}")
        };
        let mut command =
            shell.command(&format!("forward --admin false --probes false {options} {id} {more}"));
        let output = std::fs::File::options().create(true).append(true).open(shell.path("output"));
        let output = output.unwrap();
        spawn(command.stdout(output.try_clone().unwrap()).stderr(output))
    }

    /// Reads until there are this many replies, and then up to the end of their topic.
    fn read(&mut self, count: usize) {
        let mut idle = 0;
        while self.replies.len() < count || idle < 2 {
            idle += 1;
            while let Some(reply) = self.reader.poll(Duration::from_millis(300)) {
                self.replies.push(reply.unwrap().detach());
                idle = 0;
            }
            assert!(idle < 400, "{} of {count}: {}", self.replies.len(), self.shell.output());
        }
    }

    fn reasons(&mut self) -> Vec<String> {
        let letters = read_all(&mut self.client, &format!("{}-dead", self.topic));
        letters
            .iter()
            .map(|it| it.headers().iter().map(|header| text(header.1)).collect())
            .collect()
    }
}

fn text(bytes: Option<&[u8]>) -> String {
    String::from_utf8_lossy(bytes.unwrap_or_default()).into()
}

fn headers(reply: &OwnedMessage) -> Vec<String> {
    reply.headers().unwrap().iter().map(|it| format!("{}={}", it.key, text(it.value))).collect()
}

const ONE_ATTEMPT: &str = "circuit_breaker = false\nfailure.attempts_max = 1\n";

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn a_reply_is_stored_whole_or_fails_its_attempt() {
    let answer: Answer = |request: &Seen| match request.offset() {
        0 => vec![Part::Data(300_000)],
        1 => vec![Part::Data(300_001)],
        2 => vec![Part::Data(5), Part::Pause(Duration::from_millis(1_200)), Part::Data(6)],
        3 => vec![Part::Data(5), Part::Pause(Duration::from_millis(200)), Part::Abort],
        4 => vec![],
        _ => vec![Part::Data(1)],
    };
    for (is_http2, flag) in PROTOCOLS {
        let options = Options { is_http2, answer: Some(answer), ..Options::default() };
        let server =
            Server::start(options, |it| async move { if it.offset() == 5 { 409 } else { 200 } });
        let mut pipeline = Pipeline::new(&server.url, ONE_ATTEMPT);
        pipeline.publish(0..7, 1, 1);
        let options = format!("{flag} --stop-at-end --reply-bytes-max 300kB --on 409=done");
        pipeline.shell.finish(pipeline.member(0, &options));
        pipeline.read(3);
        let sizes = pipeline.replies.iter().map(|it| (text(it.key()), text(it.payload()).len()));
        assert_eq!(Vec::from_iter(sizes), [300_000, 11, 1].map(|size| ("0".to_owned(), size)));
        let [large, cut] = &pipeline.reasons()[..] else { panic!("{:?}", pipeline.reasons()) };
        assert!(large.contains("exceeds 300000 bytes, the limit of reply_bytes_max"), "{large}");
        assert!(cut.contains("the reply is incomplete"), "{cut}");
    }
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn a_reply_has_the_routing_key_and_its_context() {
    let endpoint = Endpoint::start(|request| match request.offset() {
        0 => response(201, "content-type: text/csv\r\nset-cookie: a\r\n", "a"),
        1 => response(200, "traceparent: own\r\ntracestate: a=b\r\n", "b"),
        _ => "HTTP/1.0 200 OK\r\n\r\nunframed".to_owned(),
    });
    let mut pipeline = Pipeline::new(&endpoint.url, ONE_ATTEMPT);
    pipeline.publish(0..3, 3, 1);
    pipeline.shell.finish(pipeline.member(0, "--stop-at-end --key-header shop"));
    pipeline.read(2);
    let [first, second] = &pipeline.replies[..] else { panic!("{:?}", pipeline.replies) };
    let id = |n: usize| {
        format!("keylane-origin-id={}", endpoint.requests()[n].header("keylane-origin-id"))
    };
    assert_eq!([text(first.key()), text(second.key())], ["a", "a"]);
    assert_eq!(headers(first), ["content-type=text/csv", &id(0), &format!("traceparent={TRACE}")]);
    assert_eq!(headers(second), [&id(1), "traceparent=own", "tracestate=a=b"]);
    assert!(pipeline.reasons()[0].contains("needs Content-Length or chunked encoding"));
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn kills_rebalances_and_a_stuck_key_leave_each_reply_once_and_in_order() {
    const KEYS: usize = 20;
    const SETTINGS: &str = "commit_interval = '50ms'\nfailure.backoff.max = '1s'
        kafka.properties = { session.timeout.ms = 6000, heartbeat.interval.ms = 500 }";

    let is_set = |name| std::env::var(name).is_ok_and(|it| it != "0");
    let (messages, kills) = if is_set("KEYLANE_FULL") {
        (100_000, 20)
    } else if is_set("KEYLANE_DEEP") {
        (10_000, 5)
    } else {
        (2_000, 1)
    };
    let is_stuck = Arc::new(AtomicBool::new(true));
    // The highest number that has got a reply, per partition.
    let reached = Arc::new([0, 0].map(AtomicUsize::new));
    let shared = (Arc::clone(&is_stuck), Arc::clone(&reached));
    let endpoint = Endpoint::start(move |request| {
        let number: usize = text(Some(&request.body)).parse().unwrap();
        if number == 0 && shared.0.load(Relaxed) {
            return status(500);
        }
        std::thread::sleep(Duration::from_millis(2));
        shared.1[number % 2].fetch_max(number, Relaxed);
        response(200, "", &number.to_string())
    });
    let mut pipeline = Pipeline::new(&endpoint.url, SETTINGS);
    // Two members, so that each kill hits an owner and moves its partition.
    let mut members = vec![pipeline.member(0, ""), pipeline.member(1, "")];
    let step = messages / kills;
    for kill in 0..kills {
        pipeline.publish(kill * step..(kill + 1) * step, KEYS, 2);
        let middle = kill * step + step / 2;
        wait_until("progress", || reached.iter().all(|it| it.load(Relaxed) > middle));
        drop(members.remove(0));
        // Some successors reuse the transactional id and fence the open transaction. The others
        // must wait for it to time out.
        let number = if kill % 5 == 4 { kill } else { kill % 2 };
        members.push(pipeline.member(number, ""));
        if kill + 1 < kills {
            pipeline.read((kill + 1) * (step - step / KEYS));
        }
    }
    pipeline.read(messages - messages / KEYS);
    assert!(pipeline.replies.iter().all(|reply| reply.key() != Some(b"0")));
    is_stuck.store(false, Relaxed);
    pipeline.read(messages);
    let mut by_key = BTreeMap::<usize, Vec<usize>>::new();
    for reply in &pipeline.replies {
        let [key, number] = [reply.key(), reply.payload()].map(|it| text(it).parse().unwrap());
        by_key.entry(key).or_default().push(number);
    }
    for key in 0..KEYS {
        let expected = Vec::from_iter((key..messages).step_by(KEYS));
        assert!(by_key[&key] == expected, "key {key}: {:?}", by_key[&key]);
    }
    let answered = endpoint.requests().iter().filter(|request| request.body != b"0").count();
    assert!(kills == 1 || answered > messages, "no kill has caused a duplicate request");
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn a_pattern_does_not_consume_the_replies() {
    let endpoint = Endpoint::start(|_| response(200, "", "reply"));
    let mut pipeline = Pipeline::new(&endpoint.url, "");
    pipeline.options =
        pipeline.options.replace("--topic ", "--topic ^").replace(" --group", ".* --group");
    let _member = pipeline.member(0, "");
    for number in 0..2 {
        pipeline.publish(number..number + 1, 1, 1);
        pipeline.read(number + 1);
    }
    assert_eq!((endpoint.requests().len(), pipeline.replies.len()), (2, 2));
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn a_tombstones_reply_has_the_key_of_its_entity() {
    let endpoint = Endpoint::start(|_| response(200, "", "reply"));
    let mut pipeline = Pipeline::new(&endpoint.url, "");
    let queue = pipeline.client.queues(&pipeline.topic).unwrap()[0].0;
    let tombstone = Message::new(queue, Offset::ZERO).with_key(r#"{"id":7}"#);
    let row = tombstone.clone().with_payload(r#"{"after":{"id":7}}"#);
    pipeline.client.publish(&pipeline.topic, &[row, tombstone]).unwrap();
    pipeline.shell.finish(pipeline.member(0, "--stop-at-end --key-field /after/id"));
    pipeline.read(2);
    assert_eq!(Vec::from_iter(pipeline.replies.iter().map(|it| text(it.key()))), ["7", "7"]);
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn a_tombstones_reply_has_the_fields_own_text() {
    let endpoint = Endpoint::start(|_| response(200, "", "reply"));
    // No message names a schema, so the registry gets no request.
    let settings = format!("schema_registry.url = '{}'", endpoint.url);
    let mut pipeline = Pipeline::new(&endpoint.url, &settings);
    let queue = pipeline.client.queues(&pipeline.topic).unwrap()[0].0;
    // The ordering identities of these keys differ from their text: one is Base64, and one has a
    // trailing zero.
    let ids = ["YWJj", "1.10"];
    let tombstone = |id| Message::new(queue, Offset::ZERO).with_key(format!(r#"{{"id":"{id}"}}"#));
    pipeline.client.publish(&pipeline.topic, &ids.map(tombstone)).unwrap();
    pipeline.shell.finish(pipeline.member(0, "--stop-at-end --key-field /after/id"));
    pipeline.read(2);
    let mut keys = Vec::from_iter(pipeline.replies.iter().map(|it| text(it.key())));
    keys.sort();
    assert_eq!(keys, ["1.10", "YWJj"]);
}
