//! The console's "resend" (request 309), and other messages that arrive through the retry topic.

use std::sync::mpsc;
use std::time::Duration;

use keylane::{Consumer, FailurePolicy, Outcome, listen};
use keylane_rocketmq::{Config, Outgoing, RocketMqSource};
use keylane_testkit::dead_letters::MemoryDeadLetters;
use serde_json::Value;

use crate::broker::frame::Frame;
use crate::broker::{Cluster, Put, What};
use crate::engine::STOP;
use crate::member::{Member, cluster, config, on_broker, queue};
use crate::real::real;

/// Returns a resend request for the queue's second message, as a broker forwards it.
fn request(cluster: &Cluster) -> Frame {
    cluster.put("a", "t", 0, Put::new("first"));
    cluster.put("a", "t", 0, Put::new("second").with("KEYS", "k").with("UNIQ_KEY", "U2"));
    let read = |a: &mut crate::broker::Broker| a.topics["t"][0].read("t", 0, 1, (1, 1 << 20), &[]);
    let request = Frame::request(309).with("consumerGroup", "g").with("brokerName", "a");
    request.with_body(on_broker(cluster, read).0)
}

/// Sends the request to a member. Returns the response's code, and its body's result and remark.
fn resend(cluster: &Cluster, config: Config, request: &Frame) -> (i32, String, String) {
    let mut member = Member::reading(config, &[queue("a", 0)]);
    on_broker(cluster, |a| a.tell("g", request));
    member.until_so("it responds", |_| !cluster.state().responses.is_empty());
    let response = cluster.state().responses.remove(0);
    let body: Value = serde_json::from_slice(&response.body).unwrap_or_default();
    let text = |name: &str| body[name].as_str().unwrap_or_default().to_owned();
    (response.code, text("consumeResult"), text("remark"))
}

#[test]
fn a_resent_message_is_queued_in_the_retry_topic() {
    let cluster = cluster(1);
    let (code, result, remark) =
        resend(&cluster, config(&cluster).retries(true), &request(&cluster));
    assert_eq!((code, &result[..]), (0, "CR_SUCCESS"));
    assert!(remark.contains("queued in %RETRY%g"), "{remark}");
    let state = cluster.state();
    let sent: Vec<_> = state.seen.iter().filter(|(_, code, _)| *code == 36).collect();
    let [(_, _, fields)] = &sent[..] else { panic!("{sent:?}") };
    let names = ["offset", "group", "delayLevel", "originMsgId", "originTopic", "bname"];
    assert_eq!(names.map(|name| &fields[name][..]), ["100", "g", "1", "U2", "t", "a"]);
}

#[test]
fn a_resend_that_cannot_be_queued_says_why() {
    let failure = |retries, spoil: fn(&Cluster, &mut Frame)| {
        let cluster = cluster(1);
        let mut request = request(&cluster);
        spoil(&cluster, &mut request);
        let (code, result, remark) = resend(&cluster, config(&cluster).retries(retries), &request);
        assert_eq!((code, &result[..]), (0, "CR_THROW_EXCEPTION"), "{remark}");
        (cluster.count("a", 36), remark)
    };
    let (sent, remark) = failure(false, |_, _| {});
    assert!(sent == 0 && remark.contains("rocketmq.retries"), "{remark}");
    let (sent, remark) = failure(true, |_, request| request.body.truncate(50));
    assert!(sent == 0 && remark.contains("message"), "{remark}");
    let (sent, remark) = failure(true, |cluster, _| cluster.fault("a", 36, 1, What::Refuse(16)));
    assert!(sent == 1 && remark.contains("access denied"), "{remark}");
}

#[test]
fn a_resend_for_another_group_is_refused() {
    let cluster = cluster(1);
    let request = request(&cluster).with("consumerGroup", "other");
    assert_eq!(resend(&cluster, config(&cluster).retries(true), &request).0, 3);
    assert_eq!(cluster.count("a", 36), 0);
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn real_broker_resends_a_message_with_its_key_and_topic() {
    let real = real(1);
    let source = RocketMqSource::new(real.config().retries(true)).unwrap();
    let client_id = source.client_id().to_owned();
    let (sender, calls) = mpsc::channel();
    let listener =
        listen::each(move |message, _| Ok(sender.send(message.clone()).map(|()| Outcome::Done)?));
    // The copy counts as one earlier attempt, but must still reach the listener.
    let builder = Consumer::builder(source).failure(FailurePolicy::default().attempts_max(1));
    let consumer = builder.dead_letters(MemoryDeadLetters::new()).start(listener).unwrap();
    let message = Outgoing::new("+100").sharding_key("account-7").property("UNIQ_KEY", "U7");
    let sent = real.client.send(real.route.writable()[0], &message).unwrap();
    let first = calls.recv_timeout(Duration::from_secs(60)).unwrap();

    let request =
        Frame::request(309).with("consumerGroup", &real.group).with("clientId", client_id);
    let request = request.with("topic", &real.topic).with("msgId", sent.message_id);
    let response = real.ask_broker(sent.queue.broker().unwrap(), &request);
    let body = String::from_utf8(response.body).unwrap();
    assert!(response.code == 0 && body.contains("CR_SUCCESS"), "{}: {body}", response.code);

    let second = calls.recv_timeout(Duration::from_secs(60)).unwrap();
    assert_eq!(second.queue().topic(), format!("%RETRY%{}", real.group));
    for message in [first, second] {
        assert_eq!(message.topic(), real.topic);
        assert_eq!(message.key(), Some(&b"account-7"[..]));
        assert_eq!(message.payload(), Some(&b"+100"[..]));
        assert_eq!(message.headers().get("UNIQ_KEY"), Some(Some(&b"U7"[..])));
    }
    assert!(consumer.stop(STOP).unwrap().all_committed());
}
