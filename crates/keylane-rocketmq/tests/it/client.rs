//! Tests the client's blocking calls, and the dead-letter sink.

use std::sync::mpsc;

use keylane_rocketmq::{Client, Config, Durability, Outgoing, RocketMqDeadLetters};
use keylane_source::{
    Ack, DeadLetter, DeadLetterReason, DeadLetterSink, Headers, Message, Offset, SourceError,
};

use crate::broker::{Cluster, What};
use crate::member::{self, at, queue};

#[test]
fn topics_messages_and_offsets() {
    let cluster = Cluster::start(&["a", "b"]);
    let client = Client::new([cluster.name_server.clone()]).unwrap();
    let error = client.route("t").unwrap_err();
    assert_eq!(error.code(), Some(17));
    let route = client.create_topic("t", 2).unwrap();
    let all = [queue("a", 0), queue("a", 1), queue("b", 0), queue("b", 1)];
    assert_eq!((route.readable(), route.writable()), (&all[..], &all[..]));
    let message = Outgoing::new("withdraw 5").key("account-9").tag("x");
    let sent = client.send(all[1], &message).unwrap();
    assert_eq!((sent.queue, sent.offset), (all[1], at(0)));
    let batch = [Outgoing::new("one"), Outgoing::new("two").key("k")];
    assert_eq!(client.send_batch(all[1], &batch).unwrap().offset, at(1));
    assert_eq!(client.min_offset(all[1]).unwrap(), at(0));
    assert_eq!(client.max_offset(all[1]).unwrap(), at(3));
    let state = cluster.state();
    let log = &state.brokers["a"].topics["t"][1];
    assert_eq!(log.get(0).unwrap().property("KEYS"), Some("account-9"));
    assert_eq!(log.get(0).unwrap().body, b"withdraw 5");
    assert_eq!(log.get(2).unwrap().body, b"two");
    assert_eq!(log.get(2).unwrap().property("KEYS"), Some("k"));
}

#[test]
fn what_cannot_be_sent_is_not() {
    let cluster = Cluster::start(&["a"]);
    let client = Client::new([cluster.name_server.clone()]).unwrap();
    client.create_topic("t", 1).unwrap();
    let bad = Outgoing::new("x").property("na\u{1}me", "v");
    let error = client.send(queue("a", 0), &bad).unwrap_err();
    assert!(error.is_configuration());
    assert!(error.to_string().starts_with("send to t@a/0: the property \"na\\u{1}me\" contains"));
    let error = client.send(queue("a", 0), &Outgoing::new("")).unwrap_err();
    assert_eq!(
        error.to_string(),
        "send to t@a/0: an empty body, which brokers accept only in a batch"
    );
    assert!(error.is_configuration());
    assert!(client.send_batch(queue("a", 0), &[]).unwrap_err().is_configuration());
    assert_eq!(cluster.count("a", 310), 0);
    assert!(client.send(queue("x", 0), &Outgoing::new("x")).unwrap_err().is_unreachable());
}

#[test]
fn calls_follow_a_broker_that_moves() {
    let cluster = Cluster::start(&["a"]);
    let client = Client::new([cluster.name_server.clone()]).unwrap();
    let queue = client.create_topic("t", 1).unwrap().writable()[0];
    assert_eq!(client.send(queue, &Outgoing::new("before")).unwrap().offset, at(0));
    cluster.moves("a");
    // The first send fails at the old address, and is not retried.
    assert!(client.send(queue, &Outgoing::new("lost")).is_err());
    assert_eq!(client.send(queue, &Outgoing::new("after")).unwrap().offset, at(1));
}

fn letter(payload: &'static str) -> DeadLetter {
    let headers: Headers =
        [("KEYS", Some("account-9")), ("UNIQ_KEY", Some("U"))].into_iter().collect();
    let message = Message::new(queue("a", 0), Offset::new(4).unwrap())
        .with_payload(payload)
        .with_headers(headers);
    DeadLetter::new(message, 4, DeadLetterReason::AttemptsExhausted("no such account".into()))
}

fn store(sink: &mut RocketMqDeadLetters) -> Result<(), SourceError> {
    store_letter(sink, letter("withdraw 5"))
}

fn store_letter(sink: &mut RocketMqDeadLetters, letter: DeadLetter) -> Result<(), SourceError> {
    let (sender, receiver) = mpsc::channel();
    sink.send(letter, Ack::new(move |result| sender.send(result).unwrap()));
    receiver.recv().unwrap()
}

fn dead_letters(cluster: &Cluster, broker: &str) -> usize {
    let state = cluster.state();
    state.brokers[broker].topics.get("%DLQ%g").map_or(0, |logs| logs[0].messages.len())
}

#[test]
fn a_dead_letter_goes_where_java_puts_it() {
    let cluster = Cluster::start(&["a", "b"]);
    cluster.topic("a", "t", 1);
    cluster.topic("b", "t", 1);
    let mut sink = Config::new([cluster.name_server.clone()], "g").dead_letters().unwrap();
    store(&mut sink).unwrap();
    assert_eq!((dead_letters(&cluster, "a"), dead_letters(&cluster, "b")), (1, 0));
    let state = cluster.state();
    let dead = state.brokers["a"].topics["%DLQ%g"][0].get(0).unwrap();
    assert_eq!(dead.body, b"withdraw 5");
    for (name, value) in [
        ("KEYS", "account-9"),
        ("UNIQ_KEY", "U"),
        ("RETRY_TOPIC", "t"),
        ("ORIGIN_MESSAGE_ID", "U"),
        ("DLQ_ORIGIN_TOPIC", "t"),
        ("DLQ_ORIGIN_MESSAGE_ID", "U"),
        ("keylane.reason", "attempts exhausted, last error: no such account"),
    ] {
        assert_eq!(dead.property(name), Some(value), "{name}");
    }
}

#[test]
fn a_dead_letter_is_acknowledged_only_when_it_is_stored() {
    let cluster = Cluster::start(&["a", "b"]);
    cluster.topic("a", "t", 1);
    cluster.topic("b", "t", 1);
    for broker in ["a", "b"] {
        cluster.topic(broker, "%RETRY%g", 1);
        cluster.fault(broker, 310, 1, What::Refuse(14));
    }
    let mut sink = Config::new([cluster.name_server.clone()], "g").dead_letters().unwrap();
    let error = store(&mut sink).unwrap_err();
    assert!(error.is_retryable());
    assert!(error.to_string().starts_with("store dead letter t@a/0 at 4: "), "{error}");
    assert_eq!((dead_letters(&cluster, "a"), dead_letters(&cluster, "b")), (0, 0));
    // If the message's own broker refuses the letter, the other broker stores it.
    cluster.fault("a", 310, 1, What::Refuse(14));
    store(&mut sink).unwrap();
    assert_eq!((dead_letters(&cluster, "a"), dead_letters(&cluster, "b")), (0, 1));
}

/// Sends letters while the sink is busy with an earlier one, and returns whether each was stored.
fn store_backlog(cluster: &Cluster, letters: Vec<DeadLetter>) -> Vec<bool> {
    let mut sink = Config::new([cluster.name_server.clone()], "g").dead_letters().unwrap();
    let ((busy, is_busy), (release, released)) = (mpsc::channel(), mpsc::channel());
    let hold = move |_| {
        busy.send(()).unwrap();
        _ = released.recv_timeout(std::time::Duration::from_secs(30));
    };
    sink.send(letter("first"), Ack::new(hold));
    is_busy.recv().unwrap();
    let (sender, results) = mpsc::channel();
    for letter in letters {
        let sender = sender.clone();
        sink.send(letter, Ack::new(move |result| sender.send(result.is_ok()).unwrap()));
    }
    _ = release.send(());
    sink.close();
    results.try_iter().collect()
}

/// Returns the body and the attempts of each dead letter after the first.
fn backlog(cluster: &Cluster) -> Vec<(String, i32)> {
    let state = cluster.state();
    let log = &state.brokers["a"].topics["%DLQ%g"][0];
    let letters = (1..log.end()).map(|offset| log.get(offset).unwrap());
    letters.map(|it| (String::from_utf8(it.body.clone()).unwrap(), it.reconsume_times)).collect()
}

#[test]
fn waiting_dead_letters_with_equal_attempts_are_one_batch() {
    let cluster = member::cluster(1);
    let all = [("a", 4), ("b", 4), ("c", 4), ("d", 1), ("e", 1), ("f", 1), ("g", 2)];
    let letters = all.map(|(body, attempts)| {
        let mut letter = letter(body);
        letter.attempts = attempts;
        letter
    });
    assert_eq!(store_backlog(&cluster, letters.into()), [true; 7]);
    assert_eq!(backlog(&cluster), all.map(|(body, it)| (body.to_owned(), it.cast_signed())));
    assert_eq!([310, 320].map(|code| cluster.count("a", code)), [3, 2]);
}

#[test]
fn the_dead_letters_of_a_refused_batch_are_stored_one_by_one() {
    let cluster = member::cluster(1);
    cluster.fault("a", 320, 1, What::Refuse(16));
    let bodies = ["a", "b", "c", "d"];
    assert_eq!(store_backlog(&cluster, bodies.map(letter).into()), [true; 4]);
    assert_eq!(backlog(&cluster), bodies.map(|body| (body.to_owned(), 4)));
    assert_eq!([310, 320].map(|code| cluster.count("a", code)), [5, 1]);
}

#[test]
fn a_dead_letter_without_a_body_says_so_as_brokers_take_none() {
    let cluster = Cluster::start(&["a"]);
    cluster.topic("a", "t", 1);
    let mut sink = Config::new([cluster.name_server.clone()], "g").dead_letters().unwrap();
    store_letter(&mut sink, letter("")).unwrap();
    let state = cluster.state();
    let dead = state.brokers["a"].topics["%DLQ%g"][0].get(0).unwrap();
    assert_eq!((&dead.body[..], dead.property("keylane.empty_body")), (&b"\0"[..], Some("true")));
}

#[test]
fn compressed_bodies_cross_the_wire_once() {
    let (cluster, id) = (member::cluster(1), queue("a", 0));
    let client = Client::new([cluster.name_server.clone()]).unwrap();
    let bodies: Vec<String> = (0..50).map(|n| format!("{n:010}").repeat(10_000)).collect();
    for body in &bodies {
        client.send(id, &Outgoing::new(body.clone())).unwrap();
    }
    assert!(member::Member::reading(member::config(&cluster), &[id]).read(50)[&id] == bodies);
    let (pulled, stored) = member::on_broker(&cluster, |a| {
        (a.pulled_bytes, a.topics["t"][0].read("t", 0, 0, (50, usize::MAX), &[]).0.len())
    });
    assert_eq!(pulled, stored);
}

#[test]
fn a_sharded_send_selects_its_queue_and_a_receipt_reports_durability() {
    let cluster = member::cluster(7);
    let client = Client::new([cluster.name_server.clone()]).unwrap();
    // Java's hash of this key is `i32::MIN`.
    let message = Outgoing::new("x").sharding_key("polygenelubricants");
    assert_eq!(client.send_sharded("t", &message).unwrap().sent.queue, queue("a", 2));
    for (code, durability) in [
        (0, Durability::AsConfigured),
        (10, Durability::FlushTimedOut),
        (11, Durability::ReplicaUnavailable),
        (12, Durability::ReplicationTimedOut),
    ] {
        member::on_broker(&cluster, |a| a.send_code = code);
        let receipt = client.send_with_receipt(queue("a", 0), &message).unwrap();
        assert_eq!(receipt.durability, durability);
        let batch = client.send_batch_with_receipt(queue("a", 0), &[Outgoing::new("x")]);
        assert_eq!(batch.unwrap().durability, durability);
    }
    assert!(client.send_sharded("t", &Outgoing::new("x")).unwrap_err().is_configuration());
}
