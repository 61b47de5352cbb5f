//! Tests against Apache's own name server and broker, for what the in-process ones cannot prove.
//!
//! - `KEYLANE_ROCKETMQ=host:port` names a name server.
//! - `KEYLANE_ROCKETMQ_VERSION` is its version, by default 5.3.3.
//! - `KEYLANE_ROCKETMQ_KEYS` has an administrator's keys as `access:secret`, if they are required.
//! - `KEYLANE_ROCKETMQ_CA` names the CA of the servers' certificates, if TLS is required.
//! - `KEYLANE_ROCKETMQ_PROXY=host:port` names a proxy of that cluster, which members then use.
//!
//! If the cluster has two brokers, a topic's queues are divided between them. Topics and groups
//! have unique names, so that tests can run concurrently and repeatedly.

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use keylane_rocketmq::{Access, Client, Config, Outgoing, RocketMqDeadLetters, Route};
use keylane_source::{
    Ack, Committed, DeadLetter, DeadLetterReason, DeadLetterSink, EndOffset, LockReply, LockTag,
    Message, Offset, QueueId, ResetCause, SeekTo, Source, SourceEvent,
};

use crate::broker::frame::Frame;
use crate::engine::until;
use crate::member::{Member, at, commit};

mod backlog;
mod topics;
mod window;

pub(crate) use topics::{configure_topic, create_topic};

const PROXY: &str = "KEYLANE_ROCKETMQ_PROXY";
pub(crate) const KEYS: &str = "KEYLANE_ROCKETMQ_KEYS";
#[cfg(feature = "tls")]
pub(crate) const AUTHORITY: &str = "KEYLANE_ROCKETMQ_CA";

/// Returns the credentials and TLS settings from the environment.
pub(crate) fn access() -> Access {
    let access = match std::env::var(KEYS) {
        Ok(keys) => {
            let (access_key, secret_key) = keys.split_once(':').unwrap();
            Access::new().keys(access_key, secret_key)
        }
        Err(_) => Access::new(),
    };
    #[cfg(feature = "tls")]
    if let Some(authority) = std::env::var_os(AUTHORITY) {
        return access.tls(keylane_rocketmq::Tls::new().authority(authority));
    }
    access
}

pub(crate) struct Real {
    /// The address that members connect to: the name server or the proxy.
    pub(crate) server: String,
    pub(crate) client: Client,
    pub(crate) topic: String,
    pub(crate) group: String,
    pub(crate) route: Arc<Route>,
}

/// The broker's version, as Maven names it.
pub(crate) fn version() -> String {
    std::env::var("KEYLANE_ROCKETMQ_VERSION").unwrap_or_else(|_| "5.3.3".to_owned())
}

/// Returns whether the broker is a 4.9 release, which reports offset 0 for a young queue that has
/// no commit.
pub(crate) fn is_before_5() -> bool {
    version().starts_with("4.")
}

/// Creates a topic with this many queues on the broker in `KEYLANE_ROCKETMQ`.
pub(crate) fn real(queues: u32) -> Real {
    real_at(keylane_harness::required("KEYLANE_ROCKETMQ"), queues)
}

/// Returns whether long tests run, and reports the test as skipped if not.
pub(crate) fn is_deep(test: &str) -> bool {
    keylane_harness::required("KEYLANE_ROCKETMQ");
    let deep = std::env::var("KEYLANE_DEEP").as_deref() == Ok("1");
    if !deep {
        keylane_harness::skipped!("{test} needs KEYLANE_DEEP=1");
    }
    deep
}

/// Creates a new topic and group name in the cluster of this name server.
pub(crate) fn real_at(server: String, queues: u32) -> Real {
    static TOPICS: AtomicU32 = AtomicU32::new(0);
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis();
    let number = format!("{}-{}", std::process::id(), TOPICS.fetch_add(1, Ordering::Relaxed));
    let (topic, group) = (format!("t-{now}-{number}"), format!("g-{now}-{number}"));
    let client = Client::with_access([server.clone()], access()).unwrap();
    let route = create_topic(&client, &topic, queues);
    let mut real = Real { server, client, topic, group, route };
    if let Ok(proxy) = std::env::var(PROXY) {
        real.create_group(&real.group);
        real.server = proxy;
    }
    real
}

/// Whether members go through a proxy.
pub(crate) fn is_behind_a_proxy() -> bool {
    std::env::var_os(PROXY).is_some()
}

/// Creates the group's dead-letter topic in advance. Otherwise the broker creates it for the first
/// letter, under a lock that all tests' new topics share. On a busy machine that letter is then
/// refused, or times out although it is stored. The tests in `differential` leave the creation to
/// the broker.
pub(crate) fn create_dead_letter_topic(client: &Client, group: &str) -> QueueId {
    create_topic(client, &format!("%DLQ%{group}"), 1).readable()[0]
}

pub(crate) fn until_readable(client: &Client, queue: QueueId, end: u64) {
    until("the messages are readable", || match client.max_offset(queue) {
        Ok(found) if found.get() >= end => Ok(()),
        found => Err(format!("{found:?}, not {end}")),
    });
}

impl Real {
    pub(crate) fn config(&self) -> Config {
        self.config_of(&self.group).subscribe(self.topic.clone(), "*").retries(false)
    }

    /// Returns the configuration of a member of another group.
    pub(crate) fn config_of(&self, group: &str) -> Config {
        Config::new([self.server.clone()], group).access(access())
    }

    /// Creates a group, which a proxy does not do by itself; see
    /// docs/contributing/rocketmq-protocol-notes.md.
    fn create_group(&self, name: &str) {
        self.configure_group(&serde_json::json!({"groupName": name}));
    }

    /// Creates or replaces a group on each broker of the topic.
    pub(crate) fn configure_group(&self, settings: &serde_json::Value) {
        let group = settings.to_string();
        // A broker that has just started can take longer than the client waits.
        for (broker, _) in self.route.masters() {
            let address = self.route.master(broker).unwrap();
            until("the group is created", || {
                match self.client.operate(address, 200, Vec::new(), group.clone().into()) {
                    Ok((0, _)) => Ok(()),
                    other => Err(format!("{other:?}")),
                }
            });
        }
    }

    fn queue(&self, index: usize) -> QueueId {
        self.route.readable()[index]
    }

    fn put(&self, index: usize, numbers: std::ops::Range<u32>) {
        let messages: Vec<Outgoing> = numbers.map(|n| Outgoing::new(n.to_string())).collect();
        self.send(self.queue(index), &messages);
    }

    /// Sends a batch, waits until it is readable, and returns its first offset. A broker
    /// acknowledges a send before it adds the messages to their queue.
    pub(crate) fn send(&self, queue: QueueId, messages: &[Outgoing]) -> u64 {
        let first = self.client.send_batch(queue, messages).unwrap().offset.get();
        until_readable(&self.client, queue, first + messages.len() as u64);
        first
    }

    /// Sends an operator's request to each broker of the topic, and returns the worst response.
    pub(crate) fn ask(&self, request: &Frame) -> Frame {
        let responses = self.route.masters().map(|(broker, _)| self.ask_broker(broker, request));
        responses.max_by_key(|response| response.code).unwrap()
    }

    pub(crate) fn ask_broker(&self, broker: &str, request: &Frame) -> Frame {
        let address = self.route.master(broker).unwrap();
        // `operate` needs static field names. A test leaks only a few.
        let leak = |name: &String| &*Box::leak(name.clone().into_boxed_str());
        let fields = request.fields.iter().map(|(name, value)| (leak(name), value.clone()));
        let body = request.body.clone();
        let answer = self.client.operate(address, request.code, fields.collect(), body);
        let (code, body) = answer.unwrap();
        Frame { code, body, ..Frame::default() }
    }
}

fn numbers(range: std::ops::Range<u32>) -> Vec<String> {
    range.map(|number| number.to_string()).collect()
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn messages_offsets_and_commits() {
    let real = real(4);
    for index in 0..4 {
        real.put(index, 0..100);
        real.put(index, 100..150);
    }
    let mut member = Member::join(real.config());
    let assigned = member.assigned(4);
    let is_none = |committed: &Committed| match committed {
        Committed::At { watermark, .. } => is_before_5() && watermark.get() == 0,
        committed => matches!(committed, Committed::None) && !is_before_5(),
    };
    assert!(assigned.values().all(is_none), "{assigned:?}");
    for queue in assigned.keys() {
        member.source.seek(*queue, SeekTo::Earliest);
    }
    let bodies = member.read(600);
    assert!(bodies.values().all(|bodies| *bodies == numbers(0..150)));
    let first = real.queue(0);
    member.source.commit(commit(first, 70, 1));
    assert!(member.commit_result().1.is_ok());
    assert!(member.close().1.is_ok());
    let mut next = Member::join(real.config());
    let Some(Committed::At { watermark, .. }) = next.assigned(4).remove(&first) else { panic!() };
    assert_eq!(watermark.get(), 70);
    next.source.seek(first, SeekTo::Position(watermark.into()));
    assert_eq!(next.read(80)[&first], numbers(70..150));
    assert!(next.close().1.is_ok());
    assert_eq!(real.client.min_offset(first).unwrap(), at(0));
    assert_eq!(real.client.max_offset(first).unwrap(), at(150));
    assert_eq!(real.client.search_offset(first, 0).unwrap(), at(0));
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn a_seek_by_time_skips_no_message_of_that_millisecond() {
    let real = real(1);
    let queue = real.queue(0);
    // The messages of a batch have the same time.
    let batch: Vec<_> = numbers(0..20).into_iter().map(Outgoing::new).collect();
    real.client.send_batch(queue, &batch).unwrap();
    let mut member = Member::join(real.config());
    member.assigned(1);
    member.source.seek(queue, SeekTo::Earliest);
    let time_ms = member.fetch().messages[0].timestamp_ms().unwrap();
    assert!(member.close().1.is_ok());
    assert_eq!(real.client.search_offset(queue, time_ms).unwrap(), at(0));
    let mut member = Member::join(real.config());
    member.assigned(1);
    member.source.seek(queue, SeekTo::TimestampMs(time_ms));
    assert_eq!(member.fetch().messages[0].offset().get(), 0);
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn keys_tags_headers_and_a_body_that_is_compressed() {
    let real = real(1);
    let queue = real.queue(0);
    let long = "account-9: withdraw 5; ".repeat(1_000);
    for (tag, body) in [("x", "x"), ("y", "y"), ("x", &long[..])] {
        let message = Outgoing::new(body.to_owned()).key("k1 k2").tag(tag).property("trace", "4f");
        real.client.send(queue, &message).unwrap();
    }
    let config = real.config_of(&real.group).subscribe(real.topic.clone(), "x || z").retries(false);
    let mut member = Member::reading(config, &[queue]);
    let (mut messages, mut position) = (Vec::new(), at(0));
    while position < at(3) {
        let fetch = member.fetch();
        messages.extend(fetch.messages);
        position = fetch.position;
    }
    assert_eq!(messages.len(), 2);
    assert_eq!(messages[1].payload(), Some(long.as_bytes()));
    assert_eq!((messages[1].key(), messages[1].offset().get()), (Some(&b"k1 k2"[..]), 2));
    assert_eq!(messages[1].headers().get("trace"), Some(Some(&b"4f"[..])));
    assert!(messages[1].timestamp_ms().is_some());
    assert!(member.close().1.is_ok());
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn a_message_that_arrives_ends_the_brokers_hold() {
    let real = real(1);
    let queue = real.queue(0);
    let mut member = Member::reading(real.config().hold(Duration::from_secs(60)), &[queue]);
    let end = member.until("end", |event| match event {
        SourceEvent::End { end, .. } => Some(*end),
        _ => None,
    });
    assert_eq!(end, EndOffset::At(at(0)), "the first pull of an empty queue is not held");
    for number in 0..20 {
        real.put(0, number..number + 1);
        assert_eq!(member.read(1)[&queue], numbers(number..number + 1));
    }
    assert!(member.close().1.is_ok());
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn members_share_and_take_over_with_locks() {
    let real = real(4);
    let never = Duration::from_secs(600);
    let mut first = Member::join(real.config().client_id("m1").rebalance_every(never));
    let queues: Vec<QueueId> = first.assigned(4).into_keys().collect();
    lock(&mut first, &queues, "held");
    let mut second = Member::join(real.config().client_id("m2").rebalance_every(never));
    let taken: Vec<QueueId> = second.assigned(2).into_keys().collect();
    assert_eq!(taken, queues[2..]);
    lock(&mut second, &taken, "refused");
    for _ in 0..2 {
        let queue = first.revoking();
        first.source.commit(commit(queue, 0, 1));
        first.source.locks().unwrap().release(&[queue]);
        assert!(first.commit_result().1.is_ok());
        first.source.release(queue);
    }
    second.until_so("the locks are free", |second| {
        first.poll();
        ask_lock(second, &taken) == ["held", "held"]
    });
    second.source.locks().unwrap().release(&taken);
    assert!(second.close().1.is_ok());
    assert_eq!(first.assigned(2).into_keys().collect::<Vec<_>>(), queues[2..]);
    lock(&mut first, &queues, "held");
    assert!(first.close().1.is_ok());
}

fn lock(member: &mut Member, queues: &[QueueId], expected: &str) {
    assert_eq!(ask_lock(member, queues), vec![expected; queues.len()]);
}

fn ask_lock(member: &mut Member, queues: &[QueueId]) -> Vec<&'static str> {
    member.source.locks().unwrap().acquire(queues, LockTag(1));
    let reply = |member: &mut Member| match member.lock_reply().1 {
        LockReply::Held => "held",
        LockReply::Refused => "refused",
        LockReply::Lost => "lost",
        _ => "failed",
    };
    queues.iter().map(|_| reply(member)).collect()
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn a_member_that_vanishes_is_replaced_and_its_lock_expires() {
    let real = real(1);
    let queue = real.queue(0);
    let mut first = Member::join(real.config().client_id("m1"));
    first.assigned(1);
    lock(&mut first, &[queue], "held");
    let mut second = Member::join(real.config().client_id("m2"));
    second.until_so("it has joined", |second| {
        second.poll();
        real.client.members(&real.group, queue).is_ok_and(|members| members.len() == 2)
    });
    // Like `kill -9`: the connections close without the member unregistering.
    drop(first);
    assert!(second.assigned(1).contains_key(&queue));
    let start = Instant::now();
    lock(&mut second, &[queue], "refused");
    // The lock expires after 60 s, unless the broker was started with a shorter lease.
    while ask_lock(&mut second, &[queue]) != ["held"] {
        assert!(start.elapsed() < Duration::from_secs(90), "the lock does not expire");
        second.poll_for(Duration::from_millis(200));
    }
    println!("the lock of a member that vanished was granted after {:?}", start.elapsed());
    second.source.locks().unwrap().release(&[queue]);
    assert!(second.close().1.is_ok());
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn positions_that_do_not_exist_and_offsets_that_an_operator_moves() {
    let real = real(1);
    let queue = real.queue(0);
    real.put(0, 0..50);
    // The broker would hold a pull for longer than a test waits.
    let mut member = Member::join(real.config().hold(Duration::from_secs(60)));
    member.assigned(1);
    member.source.seek(queue, SeekTo::Position(at(99)));
    let cause = member.reset();
    let ResetCause::OutOfRange { asked, begin, end, .. } = cause else { panic!("{cause:?}") };
    assert_eq!((asked, begin, end), (at(99), at(0), at(50)));
    member.source.seek(queue, SeekTo::Earliest);
    member.read(50);
    // Brokers before 5.0 reset only committed offsets, and let the members store the result.
    member.source.commit(commit(queue, 50, 1));
    assert!(member.commit_result().1.is_ok());
    // This is the request of `mqadmin resetOffsetByTime`, with timestamp 0 and force.
    let request = Frame::request(222)
        .with("topic", &real.topic)
        .with("group", &real.group)
        .with("timestamp", 0)
        .with("isForce", true);
    let answer = real.ask(&request);
    assert_eq!(answer.code, 0, "{answer:?}");
    let start = Instant::now();
    let cause = member.reset();
    println!("the reset was noticed after {:?}", start.elapsed());
    let ResetCause::Moved { to, .. } = cause else { panic!("{cause:?}") };
    assert_eq!(to, at(0));
    member.source.seek(queue, SeekTo::Position(to));
    assert_eq!(member.read(50)[&queue], numbers(0..50));
    assert!(member.close().1.is_ok());
    assert_eq!(real.client.committed(&real.group, queue).unwrap().map(|w| w.get()), Some(0));
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn a_dead_letter_is_in_the_dead_letter_topic_once() {
    let real = real(1);
    let queue = real.queue(0);
    let dead_letters = create_dead_letter_topic(&real.client, &real.group);
    real.client.send(queue, &Outgoing::new("withdraw 5").key("account-9")).unwrap();
    let mut member = Member::reading(real.config().retries(true), &[queue]);
    let message = loop {
        if let Some(message) = member.fetch().messages.pop() {
            break message;
        }
    };
    // Brokers of version 5 add a `UNIQ_KEY` to messages that have none.
    let named = |name| message.headers().get(name).flatten();
    let name = named("UNIQ_KEY").or_else(|| named("keylane.message_id")).unwrap().to_vec();
    let mut sink =
        RocketMqDeadLetters::with_access([real.server.clone()], real.group.clone(), access())
            .unwrap();
    let (sender, receiver) = mpsc::channel();
    let reason = DeadLetterReason::AttemptsExhausted("no such account".into());
    let letter = DeadLetter::new(message, 3, reason);
    sink.send(letter, Ack::new(move |result| sender.send(result).unwrap()));
    receiver.recv().unwrap().unwrap();
    until_readable(&real.client, dead_letters, 1);
    assert!(member.close().1.is_ok());
    let config = real
        .config_of(&format!("{}-dlq", real.group))
        .subscribe(format!("%DLQ%{}", real.group), "*")
        .retries(false);
    let mut reader = Member::join(config);
    let dlq = *reader.assigned(1).keys().next().unwrap();
    reader.source.seek(dlq, SeekTo::Earliest);
    let fetch = reader.fetch();
    assert_eq!((fetch.messages.len(), fetch.position), (1, at(1)));
    let dead = &fetch.messages[0];
    assert_eq!(dead.payload(), Some(&b"withdraw 5"[..]));
    assert_eq!(dead.key(), Some(&b"account-9"[..]));
    let header = |name: &str| {
        let value = dead.headers().get(name).flatten().unwrap_or_else(|| panic!("no {name}"));
        String::from_utf8(value.to_vec()).unwrap()
    };
    assert_eq!(header("RETRY_TOPIC"), real.topic);
    assert_eq!(header("ORIGIN_MESSAGE_ID").as_bytes(), name);
    assert_eq!(header("keylane.reason"), "attempts exhausted, last error: no such account");
    assert!(reader.close().1.is_ok());
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn a_backlog_of_dead_letters_is_stored_in_order() {
    let real = real(1);
    create_dead_letter_topic(&real.client, &real.group);
    let server = [real.server.clone()];
    let mut sink = RocketMqDeadLetters::with_access(server, real.group.clone(), access()).unwrap();
    let bodies: Vec<_> = (0..300).map(|number| format!("letter {number}")).collect();
    let (sender, receiver) = mpsc::channel();
    for body in &bodies {
        let message = Message::new(real.queue(0), Offset::ZERO).with_payload(body.clone());
        let letter = DeadLetter::new(message, 3, DeadLetterReason::Listener("no".into()));
        let sender = sender.clone();
        sink.send(letter, Ack::new(move |result| sender.send(result).unwrap()));
    }
    receiver.iter().take(bodies.len()).for_each(Result::unwrap);
    let config = real.config_of(&format!("{}-dlq", real.group)).retries(false);
    let mut reader = Member::join(config.subscribe(format!("%DLQ%{}", real.group), "*"));
    let dlq = *reader.assigned(1).keys().next().unwrap();
    reader.source.seek(dlq, SeekTo::Earliest);
    let mut letters = Vec::new();
    while letters.len() < bodies.len() {
        letters.extend(reader.fetch().messages);
    }
    assert!(letters.iter().map(Message::payload).eq(bodies.iter().map(|it| Some(it.as_bytes()))));
    for letter in letters {
        let topic = letter.headers().get("DLQ_ORIGIN_TOPIC").flatten();
        assert_eq!((letter.broker_redeliveries(), topic), (3, Some(real.topic.as_bytes())));
    }
    assert!(reader.close().1.is_ok());
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn members_that_differ_are_reported() {
    let real = real(2);
    let mut first = Member::join(real.config().client_id("m1"));
    first.assigned(2);
    let other = real.config_of(&real.group).subscribe(real.topic.clone(), "x").retries(false);
    let mut second = Member::join(other.client_id("m2"));
    second.assigned(1);
    first.until_so("it is reported", |first| {
        second.poll();
        first.status().starts_with("degraded")
    });
    let error = first.status();
    let topic = &real.topic;
    assert!(error.contains(&format!("another member subscribes to {topic} \"x\"")), "{error}");
    drop(second);
    first.until_so("it recovers", |first| first.status() == "working");
    // Two members with the same client id get the same allocation.
    let mut twin = Member::join(real.config().client_id("m1"));
    twin.until_so("it is reported", |twin| {
        first.poll();
        twin.errors.iter().any(|error| error.to_string().contains("has the client id"))
    });
}

/// A broker may lose an acknowledged commit if a group's first commits are concurrent.
#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn no_first_commit_is_lost_among_the_others() {
    let real = real(16);
    for round in 0..10 {
        let group = format!("{}-{round}", real.group);
        if is_behind_a_proxy() {
            real.create_group(&group);
        }
        let config = real.config_of(&group);
        let mut member = Member::join(config.subscribe(real.topic.clone(), "*").retries(false));
        let queues: Vec<QueueId> = member.assigned(16).into_keys().collect();
        for queue in &queues {
            member.source.commit(commit(*queue, 5, 1));
        }
        for _ in &queues {
            assert!(member.commit_result().1.is_ok());
        }
        for queue in &queues {
            member.source.look_up_committed(*queue);
        }
        for _ in &queues {
            let (queue, committed) = member.until("look-up", |event| match event {
                SourceEvent::LookedUp { queue, committed, .. } => Some((*queue, committed.clone())),
                _ => None,
            });
            let stored =
                matches!(&committed, Committed::At { watermark, .. } if watermark.get() == 5);
            assert!(stored, "round {round}, {queue}: {committed:?}");
        }
        assert!(member.close().1.is_ok());
    }
}
