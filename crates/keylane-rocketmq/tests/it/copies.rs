//! Copies of stored messages: dead letters in an ordinary topic, and redrives.

use std::collections::HashSet;
use std::sync::mpsc;

use keylane_rocketmq::{Access, Client, Outgoing, RocketMqDeadLetters, RocketMqTopics};
use keylane_source::redrive::{Letter, Query, Redrive};
use keylane_source::{
    Ack, DeadLetter, DeadLetterReason, DeadLetterSink, Headers, Message, Offset, QueueId,
    SourceError, TopicClient, read_range,
};

use crate::apache::Apache;
use crate::broker::frame::Frame;
use crate::broker::{Cluster, What};
use crate::differential::clients::java;
use crate::engine::until;
use crate::member::{Member, cluster, queue};
use crate::real::{self, Real, real};

/// Sends all letters before it waits for the first, so that the sink forms batches.
fn store(sink: &mut RocketMqDeadLetters, messages: &[Message]) -> Result<(), SourceError> {
    let (sender, receiver) = mpsc::channel();
    for message in messages {
        let letter = DeadLetter::new(message.clone(), 3, DeadLetterReason::Listener("no".into()));
        let sender = sender.clone();
        sink.send(letter, Ack::new(move |result| sender.send(result).unwrap()));
    }
    receiver.iter().take(messages.len()).collect::<Vec<_>>().into_iter().collect()
}

/// Returns messages that share one sharding key. The second has an empty body.
fn grouped(queue: QueueId, count: u64) -> Vec<Message> {
    let headers: Headers = [("__SHARDINGKEY", Some("account-9"))].into_iter().collect();
    let message = |n: u64| {
        Message::new(queue, Offset::new(n).unwrap())
            .with_key("account-9")
            .with_payload(if n == 1 { String::new() } else { n.to_string() })
            .with_headers(headers.clone())
    };
    (0..count).map(message).collect()
}

fn sink(cluster: &Cluster, topic: &str) -> RocketMqDeadLetters {
    RocketMqDeadLetters::to_topic([&cluster.name_server], topic, Access::new()).unwrap()
}

fn stored(cluster: &Cluster, broker: &str) -> usize {
    cluster.state().brokers[broker].topics["dead"].iter().map(|log| log.messages.len()).sum()
}

#[test]
fn letters_go_to_their_own_broker_or_else_to_another() {
    let cluster = Cluster::start(&["a", "b"]);
    cluster.topic("a", "dead", 2);
    cluster.topic("b", "dead", 2);
    let mut sink = sink(&cluster, "dead");
    store(&mut sink, &grouped(queue("b", 1), 20)).unwrap();
    assert_eq!((stored(&cluster, "a"), stored(&cluster, "b")), (0, 20));
    cluster.down("b");
    store(&mut sink, &grouped(queue("b", 1), 20)).unwrap();
    assert_eq!(stored(&cluster, "a"), 20);
    assert!(!cluster.state().brokers["a"].topics.keys().any(|topic| topic.starts_with('%')));
}

#[test]
fn a_keyless_letter_does_not_vanish_in_a_batch_for_a_compaction_topic() {
    let cluster = cluster(1);
    cluster.topic("a", "compacted", 1);
    // The other letters queue up behind the first.
    cluster.fault("a", 310, 1, What::Slow(std::time::Duration::from_millis(200)));
    let mut messages = grouped(queue("a", 0), 5);
    messages[0] = messages[0].clone().with_headers([("KEYS", Some("k"))].into_iter().collect());
    let error = store(&mut sink(&cluster, "compacted"), &messages).unwrap_err();
    assert!(error.to_string().contains("key is missing"), "{error}");
}

#[test]
fn a_keyless_message_is_not_published_to_a_compaction_topic() {
    let cluster = cluster(1);
    cluster.topic("a", "compacted", 1);
    let mut topics = RocketMqTopics::new(Client::new([&cluster.name_server]).unwrap());
    let empty = Message::new(QueueId::on_broker("compacted", "a", 0), Offset::ZERO);
    for messages in [vec![empty.clone()], vec![empty.with_payload("x"); 2]] {
        let error = topics.publish("compacted", &messages);
        assert!(error.unwrap_err().to_string().contains("key is missing"));
    }
}

#[test]
fn a_redrive_is_refused_while_another_group_reads_the_topic() {
    let cluster = cluster(1);
    let client = Client::new([&cluster.name_server]).unwrap();
    let headers = [(DeadLetter::ORIGIN_TOPIC, Some("t"))].into_iter().collect();
    let stored = Message::new(QueueId::on_broker("dead", "a", 0), Offset::ZERO);
    let letter = Letter::new(stored.with_headers(headers));
    let mut topics = RocketMqTopics::new(client.clone());
    let mut plan = || Redrive::plan(&mut topics, vec![letter.clone()], None).map(drop);
    let start = keylane_source::Watermark::new(0).unwrap();
    for group in ["billing", "TOOLS_CONSUMER"] {
        client.commit(group, queue("a", 0), start).unwrap();
    }
    plan().unwrap();
    client.commit("shipping", queue("a", 0), start).unwrap();
    let error = plan().unwrap_err().to_string();
    assert!(error.contains(r#""billing", "shipping""#), "{error}");
    cluster.fault("a", 300, 1, What::Refuse(3));
    let error = plan().unwrap_err().to_string();
    assert!(error.contains("a proxy") && error.contains("--all-groups"), "{error}");
}

#[test]
fn a_letter_for_a_missing_topic_fails_until_the_topic_exists() {
    let cluster = cluster(1);
    let mut sink = sink(&cluster, "dead");
    let error = store(&mut sink, &grouped(queue("a", 0), 1)).unwrap_err();
    assert!(error.is_retryable() && error.to_string().contains("route of topic dead"), "{error}");
    cluster.topic("a", "dead", 1);
    store(&mut sink, &grouped(queue("a", 0), 1)).unwrap();
    assert_eq!(stored(&cluster, "a"), 1);
}

#[test]
fn a_letter_is_not_stored_in_the_topic_that_it_came_from() {
    let cluster = cluster(1);
    let error = store(&mut sink(&cluster, "t"), &grouped(queue("a", 0), 1)).unwrap_err();
    assert!(error.to_string().contains("would be consumed again"), "{error}");
    assert_eq!(cluster.count("a", 310), 0);
}

#[test]
fn a_retry_topic_is_no_dead_letter_topic() {
    for topic in ["%RETRY%g", "", "a b"] {
        let error = RocketMqDeadLetters::to_topic(["h:1"], topic, Access::new()).unwrap_err();
        assert!(error.is_configuration() && error.to_string().contains("dead-letter topic"));
    }
}

#[test]
fn a_message_that_the_broker_calls_illegal_is_not_retried() {
    let cluster = cluster(1);
    cluster.fault("a", 310, usize::MAX, What::Refuse(13));
    let mut topics = RocketMqTopics::new(Client::new([&cluster.name_server]).unwrap());
    let error = topics.publish("t", &grouped(queue("a", 0), 1)).unwrap_err();
    assert!(error.is_fatal(), "{error}");
}

/// Creates a topic with one queue and this message type on the first broker.
pub(crate) fn typed_topic(real: &Real, suffix: &str, message_type: &str) -> QueueId {
    topic_with(real, suffix, &format!("+message.type={message_type}"))
}

/// Creates a topic with one queue and these attributes.
pub(crate) fn topic_with(real: &Real, suffix: &str, attributes: &str) -> QueueId {
    let (topic, broker) =
        (format!("{}-{suffix}", real.topic), real.route.masters().next().unwrap().0);
    let request = Frame::request(17)
        .with("topic", &topic)
        .with("defaultTopic", "TBW102")
        .with("readQueueNums", 1)
        .with("writeQueueNums", 1)
        .with("perm", 6)
        .with("topicFilterType", "SINGLE_TAG")
        .with("order", false)
        .with("attributes", attributes);
    assert_eq!(real.ask_broker(broker, &request).code, 0);
    // A proxy would cache the missing route, so only the name server is polled.
    until("it has a route", || real.client.route(&topic).map(drop).map_err(|e| e.to_string()));
    QueueId::on_broker(&topic, broker, 0)
}

fn topics(real: &Real) -> RocketMqTopics {
    RocketMqTopics::new(Client::with_access([&real.server], real::access()).unwrap())
}

fn letters(real: &Real, queue: QueueId, count: u64) -> Vec<Letter> {
    real::until_readable(&real.client, queue, count);
    Query::new(queue.topic()).list(&mut topics(real)).unwrap()
}

fn read_all(real: &Real, queue: QueueId, count: u64) -> Vec<Message> {
    real::until_readable(&real.client, queue, count);
    let mut topics = topics(real);
    let (_, range) = topics.queues(queue.topic()).unwrap().remove(0);
    read_range(&mut topics, queue, range).map(Result::unwrap).collect()
}

/// The key and the payload of each message.
fn contents(messages: &[Message]) -> Vec<[Option<&[u8]>; 2]> {
    messages.iter().map(|message| [message.key(), message.payload()]).collect()
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn real_broker_stores_and_redrives_letters_whatever_the_message_type() {
    let real = real(2);
    let dead = typed_topic(&real, "dead", "NORMAL");
    let messages = grouped(real.route.readable()[0], 20);
    let mut sink =
        RocketMqDeadLetters::to_topic([&real.server], dead.topic(), real::access()).unwrap();
    store(&mut sink, &messages).unwrap();
    let letters = letters(&real, dead, 20);
    for (letter, message) in letters.iter().zip(&messages) {
        assert_eq!(letter.origin(), Some((message.queue(), message.offset())));
        assert_eq!(letter.attempts(), Some(3));
        assert_eq!(letter.reason(), Some("given up by the listener: no"));
    }
    for message_type in ["NORMAL", "FIFO", "DELAY", "TRANSACTION"] {
        let (to, mut topics) = (typed_topic(&real, message_type, message_type), topics(&real));
        let redrive = Redrive::plan(&mut topics, letters.clone(), Some(to.topic())).unwrap();
        redrive.send(&mut topics, |_| Ok(())).unwrap_or_else(|e| panic!("{message_type}: {e}"));
        assert_eq!(contents(&read_all(&real, to, 20)), contents(&messages), "{message_type}");
    }
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn real_broker_names_the_other_group_that_a_redrive_would_reach() {
    let real = real(2);
    let (origin, dead) = (real.route.readable()[0], typed_topic(&real, "dead", "NORMAL"));
    let mut sink =
        RocketMqDeadLetters::to_topic([&real.server], dead.topic(), real::access()).unwrap();
    store(&mut sink, &grouped(origin, 1)).unwrap();
    let letters = letters(&real, dead, 1);
    let plan = || Redrive::plan(&mut topics(&real), letters.clone(), None).map(drop);
    if real::is_behind_a_proxy() {
        let error = plan().unwrap_err().to_string();
        return assert!(error.contains("a proxy") && error.contains("--all-groups"), "{error}");
    }
    let _billing = Member::reading(real.config(), real.route.readable());
    let start = keylane_source::Watermark::new(0).unwrap();
    let commit = |group: &str| {
        real.configure_group(&serde_json::json!({"groupName": group}));
        real.client.commit(group, origin, start).unwrap();
    };
    commit(&real.group);
    plan().unwrap();
    // A group may have the name of its topic.
    let shipping = format!("{}-shipping", real.group);
    commit(&shipping);
    commit(&real.topic);
    let error = plan().unwrap_err().to_string();
    assert!(error.contains(&format!("{shipping:?}, {:?})", real.topic)), "{error}");
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn real_broker_with_lite_topics_serves_them_through_their_parent() {
    let test = "real_broker_with_lite_topics_serves_them_through_their_parent";
    if !real::version().starts_with("5.5.") || real::is_behind_a_proxy() {
        return keylane_harness::skipped!(
            "{test} needs KEYLANE_ROCKETMQ with version 5.5, and no proxy"
        );
    }
    let settings = "enableLmq=true\nenableMultiDispatch=true\n";
    let apache = Apache::with_settings(test, settings);
    let real = real::real_at(apache.address(), 1);
    let (parent, dead) = (typed_topic(&real, "lite", "LITE"), typed_topic(&real, "dead", "NORMAL"));
    for (id, entity) in [("1", "chat-7"), ("2", "chat-8"), ("3", "chat-7")] {
        let message = Outgoing::new(id).key(id).property("__LITE_TOPIC", entity);
        real.client.send(parent, &message).unwrap();
    }
    let config = keylane_rocketmq::Config::new([&real.server], &real.group).retries(false);
    real::until_readable(&real.client, parent, 3);
    let messages =
        Member::reading(config.subscribe(parent.topic(), "*"), &[parent]).fetch().messages;
    let keys: Vec<_> = messages.iter().map(|message| message.key().unwrap()).collect();
    assert_eq!(keys, [b"chat-7", b"chat-8", b"chat-7"]);

    let mut sink =
        RocketMqDeadLetters::to_topic([&real.server], dead.topic(), Access::new()).unwrap();
    store(&mut sink, &messages).unwrap();
    let mut topics = topics(&real);
    let redrive = Redrive::plan(&mut topics, letters(&real, dead, 3), None).unwrap();
    redrive.send(&mut topics, |_| Ok(())).unwrap();
    let all = read_all(&real, parent, 6);
    assert_eq!(contents(&all[3..]), contents(&messages));
    // The broker numbers each lite topic's messages. The numbers show that no dead letter was added
    // to a lite topic.
    let number = |message: &Message| {
        message.headers().get("INNER_MULTI_QUEUE_OFFSET").flatten().unwrap().to_vec()
    };
    assert_eq!(all.iter().map(number).collect::<Vec<_>>(), [b"0", b"0", b"1", b"2", b"1", b"3"]);
}

fn ids(messages: &[Message]) -> Vec<[String; 2]> {
    messages.iter().map(|it| [it.origin_id(), it.origin_id_from("UNIQ_KEY")]).collect()
}

/// Dead-letters the messages one by one, redrives them to this queue, and returns the copies.
fn round_trip(real: &Real, name: &str, messages: &[Message], to: QueueId) -> Vec<Message> {
    let (dead, mut topics) = (typed_topic(real, name, "NORMAL"), topics(real));
    let mut sink =
        RocketMqDeadLetters::to_topic([&real.server], dead.topic(), real::access()).unwrap();
    messages.chunks(1).for_each(|one| store(&mut sink, one).unwrap());
    let (end, count) = (real.client.max_offset(to).unwrap().get(), messages.len() as u64);
    let letters = letters(real, dead, count);
    let redrive = Redrive::plan_for_all_groups(&mut topics, letters, Some(to.topic())).unwrap();
    redrive.send(&mut topics, |_| Ok(())).unwrap();
    read_all(real, to, end + count).split_off(usize::try_from(end).unwrap())
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn real_broker_keeps_the_ids_of_a_java_batch_in_a_redrive() {
    let real = real(2);
    let queue = typed_topic(&real, "bank", "NORMAL");
    java(&real.group, &["batch", &real.server, queue.topic(), "10"]).unwrap();
    let sent = read_all(&real, queue, 10);
    assert_eq!(ids(&sent).concat().into_iter().collect::<HashSet<_>>().len(), 20);
    assert_eq!(ids(&round_trip(&real, "dead", &sent[5..], queue)), ids(&sent[5..]));
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn real_broker_keeps_the_ids_of_unnamed_messages_across_topics() {
    let real = real(2);
    let [queue, other] = ["bank", "other"].map(|name| typed_topic(&real, name, "NORMAL"));
    real.client.send_batch(queue, &["+100"; 3].map(Outgoing::new)).unwrap();
    let sent = read_all(&real, queue, 3);
    let moved = round_trip(&real, "dead", &sent, other);
    let returned = round_trip(&real, "dead-again", &moved, queue);
    assert_eq!([ids(&moved), ids(&returned)], [ids(&sent), ids(&sent)]);
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn real_broker_keeps_the_ids_of_a_retry_topics_message() {
    let real = real(2);
    let queue = typed_topic(&real, "bank", "NORMAL");
    let headers = [("RETRY_TOPIC", Some(queue.topic())), ("UNIQ_KEY", Some("U"))];
    let retry = QueueId::on_broker("%RETRY%g", queue.broker().unwrap(), 0);
    let retried = Message::new(retry, Offset::ZERO).with_payload("+100");
    let sent = [retried.with_headers(headers.into_iter().collect())];
    assert_eq!(ids(&round_trip(&real, "dead", &sent, queue)), ids(&sent));
}

#[test]
fn a_letter_that_has_its_batchs_id_gets_its_own_back() {
    let [own, batch] = ["7F00000152D018B4AAC2037A1C5D0003", "7F00000152D018B4AAC2037A1C5E000A"];
    let of_broker = "7F00000100002A9F00000000000004D2";
    for (origin, expected) in [(own, own), (of_broker, batch)] {
        let cluster = cluster(1);
        let headers = [("UNIQ_KEY", Some(batch)), ("DLQ_ORIGIN_MESSAGE_ID", Some(origin))];
        let letter = Message::new(queue("a", 0), Offset::ZERO).with_payload("+100");
        let mut topics = RocketMqTopics::new(Client::new([&cluster.name_server]).unwrap());
        topics.publish("t", &[letter.with_headers(headers.into_iter().collect())]).unwrap();
        let copy = topics.read(queue("a", 0), Offset::ZERO.into()).unwrap().messages.remove(0);
        assert_eq!(copy.headers().get("UNIQ_KEY"), Some(Some(expected.as_bytes())));
    }
}
