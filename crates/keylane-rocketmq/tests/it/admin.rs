//! Tests the broker settings and status requests that operators use.

use keylane_rocketmq::{Client, Config};
use keylane_source::{
    Ack, DeadLetter, DeadLetterReason, DeadLetterSink, Message, Offset, Source, SourceEvent,
};

use crate::broker::frame::Frame;
use crate::broker::{Cluster, Put};
use crate::member::{Member, cluster, commit, config, on_broker, queue, unsubscribed};

#[test]
fn a_forbidden_group_receives_nothing_until_it_is_allowed() {
    for (filter, is_running) in [("*", false), ("*", true), ("x", false), ("x", true)] {
        let (cluster, id) = (cluster(1), queue("a", 0));
        let mut member = Member::reading(unsubscribed(&cluster).subscribe("t", filter), &[id]);
        if is_running {
            member.until_so("it waits", |_| cluster.holds_pull("a", 0));
        }
        on_broker(&cluster, |a| a.forbids_reading = true);
        cluster.put("a", "t", 0, Put::new("secret").with("TAGS", "x"));
        member.until_so("it is reported", |member| member.status().contains("forbidden for topic"));
        member.none("a message", |event| matches!(event, SourceEvent::Fetched(_)));
        on_broker(&cluster, |a| a.forbids_reading = false);
        assert_eq!(member.read(1)[&id], ["secret"]);
        assert_eq!(member.status(), "working");
    }
}

#[test]
fn a_disabled_group_is_not_reported_as_a_missing_permission() {
    let cluster = cluster(1);
    on_broker(&cluster, |a| a.disables_groups = true);
    let (_, error) = Member::reading(config(&cluster), &[queue("a", 0)]).queue_error();
    assert!(error.contains("consumeEnable=false") && !error.contains("SUB"), "{error}");
}

#[test]
fn a_dead_letter_without_retry_queues_names_the_setting() {
    let cluster = cluster(1);
    cluster.topic("a", "%RETRY%g", 0);
    let mut sink = Config::new([cluster.name_server.clone()], "g").dead_letters().unwrap();
    let message = Message::new(queue("a", 0), Offset::ZERO).with_payload("x");
    let (sender, receiver) = std::sync::mpsc::channel();
    let letter = DeadLetter::new(message, 1, DeadLetterReason::Listener("no".into()));
    sink.send(letter, Ack::new(move |result| sender.send(result).unwrap()));
    let error = receiver.recv().unwrap().unwrap_err();
    assert!(error.is_retryable() && error.to_string().contains("retryQueueNums"), "{error}");
}

#[test]
fn name_servers_may_be_separated_by_semicolons() {
    let (without_topic, cluster) = (Cluster::start(&[]), cluster(1));
    let list = format!("{}; {};", without_topic.name_server, cluster.name_server);
    assert_eq!(Client::new([&list]).unwrap().route("t").unwrap().readable(), [queue("a", 0)]);
    Member::join(Config::new([&list], "g").subscribe("t", "*")).assigned(1);
    assert!(Client::new([list.replace("; ", ",")]).unwrap_err().is_configuration());
}

#[test]
fn status_requests_list_queues_and_offsets() {
    let cluster = cluster(1);
    let mut member = Member::reading(config(&cluster), &[queue("a", 0)]);
    member.source.commit(commit(queue("a", 0), 5, 1));
    member.commit_result().1.unwrap();
    let mut ask = |request: Frame| {
        on_broker(&cluster, |a| a.tell("g", &request));
        member.until_so("it responds", |_| !cluster.state().responses.is_empty());
        let response = cluster.state().responses.remove(0);
        (response.code, String::from_utf8(response.body).unwrap())
    };
    let key = r#"{"topic":"t","brokerName":"a","queueId":0}"#;
    let offsets = ask(Frame::request(221).with("group", "g").with("topic", "t"));
    assert_eq!(offsets, (0, format!(r#"{{"messageQueueTable":{{{key}:5}}}}"#)));
    let (code, info) = ask(Frame::request(307).with("consumerGroup", "g"));
    assert!(code == 0 && info.contains(key) && info.contains(r#""commitOffset":5"#), "{info}");
    assert_eq!(ask(Frame::request(307).with("consumerGroup", "other")).0, 3);
}
