//! Least privilege: each use works from its first start with exactly the ACLs of
//! `docs/kafka/operations.md`, and an error names the one that is missing.
//!
//! `KEYLANE_KAFKA` names a broker with an authorizer, and `KEYLANE_KAFKA_RESTRICTED` its listener for
//! users. `cargo xtask ci --only kafka` starts one.

use std::thread;
use std::time::Duration;

use bytes::Bytes;
use keylane::{Consumer, FailurePolicy, Message, Outcome, Output, StartFrom, listen};
use keylane_kafka::{KafkaDeadLetters, KafkaSource, KafkaSourceBuilder, KafkaTopics, Record};
use keylane_source::redrive::{Letter, Redrive};
use keylane_source::{Offset, SourceError, TopicClient, read_range};

use crate::engine::until;
use crate::member::Member;
use crate::observed::{Shared, events, wait_for, warnings};

mod user;

use user::Operation::{Create, Describe, DescribeConfigs, Read, Write};
use user::Resource::{Group, Topic, TransactionalId};
use user::User;

const STOP: Duration = Duration::from_secs(60);

/// How a consumer gets its partitions.
#[derive(Debug, Clone, Copy)]
enum Protocol {
    Assign,
    Classic,
    Pattern,
    Kip848,
}

fn source(user: &User, protocol: Protocol) -> KafkaSourceBuilder {
    match protocol {
        Protocol::Assign => user.source().assign([(&user.topic, 0), (&user.topic, 1)]),
        Protocol::Classic => user.source().subscribe([&user.topic]),
        Protocol::Pattern => user.source().subscribe_pattern(format!("^{}$", user.topic)),
        Protocol::Kip848 => {
            user.source().subscribe([&user.topic]).set("group.protocol", "consumer")
        }
    }
}

/// Starts a consumer, and returns the payloads that it handles.
fn start(source: KafkaSourceBuilder, from: StartFrom) -> (Consumer, Shared<String>) {
    let payloads = Shared::default();
    let handled = payloads.clone();
    let listener = listen::each(move |message: &Message, _| {
        handled.lock().push(String::from_utf8_lossy(message.payload().unwrap()).into_owned());
        Ok(Outcome::Done)
    });
    let builder = Consumer::builder(source.build().unwrap()).shards(1).start_from(from);
    (builder.start(listener).unwrap(), payloads)
}

/// Runs all cases concurrently, each with its own user.
fn for_each<T: Copy + Send>(cases: &[T], test: impl Fn(&User, T) + Sync) {
    let users: Vec<_> = cases.iter().map(|_| User::new()).collect();
    thread::scope(|scope| {
        for (user, &case) in users.iter().zip(cases) {
            let test = &test;
            scope.spawn(move || test(user, case));
        }
    });
}

fn needs(operation: &str, kind: &str, name: &str) -> String {
    format!("it needs an ACL that allows {operation} on the {kind} {name:?}")
}

/// Waits until health names this ACL, and requires that it names no other.
#[track_caller]
fn wait_for_denial(consumer: &Consumer, acl: &str) {
    until(acl, || {
        let problems = consumer.health().problems;
        let denials: Vec<_> = problems.iter().filter(|it| it.what.contains("an ACL")).collect();
        assert!(denials.iter().all(|it| it.what.contains(acl)), "{problems:?}");
        if denials.is_empty() { Err(format!("{problems:?}")) } else { Ok(()) }
    });
}

#[test]
#[ignore = "needs KEYLANE_KAFKA_RESTRICTED"]
fn a_new_group_reads_from_each_start_position() {
    let protocols = [Protocol::Assign, Protocol::Classic, Protocol::Pattern, Protocol::Kip848];
    let starts =
        [(StartFrom::Earliest, 0), (StartFrom::TimestampMs(2_000), 1), (StartFrom::Latest, 2)];
    let cases: Vec<_> = protocols.iter().flat_map(|it| starts.map(|start| (*it, start))).collect();
    for_each(&cases, |user, (protocol, (from, first))| {
        user.allow_consuming();
        let producer = user.broker.producer();
        for (payload, timestamp) in [(b"0", 1_000), (b"1", 3_000)] {
            let record = Record::to(&user.topic).partition(0).payload(payload);
            producer.send(record.timestamp_ms(timestamp)).unwrap();
        }
        let (consumer, payloads) = start(source(user, protocol), from);
        wait_for("the start is stored", || {
            consumer.metrics().queues.iter().filter(|it| it.committed.is_some()).count() == 2
        });
        user.broker.fill(0, 2..3);
        wait_for("the last message is handled", || payloads.lock().contains(&"2".to_owned()));
        assert_eq!(*payloads.lock(), ["0", "1", "2"][first..], "{protocol:?} {from:?}");
        wait_for("it has no problem", || crate::observed::is_clean(&consumer));
        assert!(consumer.stop(STOP).unwrap().all_committed());
    });
}

#[test]
#[ignore = "needs KEYLANE_KAFKA_RESTRICTED"]
fn a_consumer_names_the_missing_acl() {
    let protocols = [Protocol::Assign, Protocol::Classic, Protocol::Kip848];
    let missing = [(Topic, false), (Topic, true), (Group, false), (Group, true)];
    let cases: Vec<_> = protocols.iter().flat_map(|it| missing.map(|acl| (*it, acl))).collect();
    for_each(&cases, |user, (protocol, (resource, may_describe))| {
        let (kind, name, other) = match resource {
            Topic => ("topic", &user.topic, (Group, &user.group)),
            _ => ("group", &user.group, (Topic, &user.topic)),
        };
        user.allow(Read, other.0, other.1);
        if may_describe {
            user.allow(Describe, resource, name);
        }
        user.broker.fill(0, 0..1);
        let (consumer, _) = start(source(user, protocol), StartFrom::Earliest);
        wait_for_denial(&consumer, &needs("Read", kind, name));
    });
}

#[test]
#[ignore = "needs KEYLANE_KAFKA_RESTRICTED"]
fn health_names_a_write_only_topic_beside_a_readable_one() {
    for_each(&["classic", "consumer"], |user, protocol| {
        user.allow_consuming();
        user.allow(Write, Topic, &user.sink);
        user.broker.fill(0, 0..1);
        let source = user.source().subscribe([&user.topic, &user.sink]);
        let (consumer, payloads) =
            start(source.set("group.protocol", protocol), StartFrom::Earliest);
        wait_for_denial(&consumer, &needs("Read", "topic", &user.sink));
        wait_for("the readable topic is handled", || payloads.lock().len() == 1);
        user.allow(Read, Topic, &user.sink);
        wait_for("the empty topic is healthy", || crate::observed::is_clean(&consumer));
    });
}

#[test]
#[ignore = "needs KEYLANE_KAFKA_RESTRICTED"]
fn a_kip_848_member_warns_unless_it_may_read_its_session_timeout() {
    warnings("");
    for_each(&[true, false], |user, may_read| {
        user.allow_consuming();
        if may_read {
            user.allow(DescribeConfigs, Group, &user.group);
        }
        let member = Member::joined(source(user, Protocol::Kip848), 2);
        // The broker's session timeout is 30 s.
        let lease = member.leases[&user.broker.queue(0)];
        assert!(!may_read || lease <= std::time::Instant::now() + Duration::from_secs(30));
        let warned = warnings(&needs("DescribeConfigs", "group", &user.group));
        assert_eq!(warned.len(), usize::from(!may_read), "{warned:?}");
    });
}

fn read_letters(topics: &mut KafkaTopics, topic: &str) -> Result<Vec<Letter>, SourceError> {
    let mut letters = Vec::new();
    for (queue, range) in topics.queues(topic)? {
        for message in read_range(topics, queue, range) {
            letters.push(Letter::new(message?));
        }
    }
    Ok(letters)
}

#[test]
#[ignore = "needs KEYLANE_KAFKA_RESTRICTED"]
fn dead_letters_need_write_on_their_topic() {
    // Without Write on any topic, a producer is refused its id. The error then names the cluster.
    for_each(&[None, Some(false), Some(true)], |user, may_write_elsewhere| {
        user.allow_consuming();
        match may_write_elsewhere {
            None => user.allow(Write, Topic, &user.sink),
            Some(true) => user.allow(Write, Topic, "elsewhere"),
            Some(false) => user.allow(Describe, Topic, &user.sink),
        }
        user.broker.fill(0, 0..3);
        let sink = KafkaDeadLetters::new(user.producer().build().unwrap(), &user.sink);
        let consumer = Consumer::builder(source(user, Protocol::Classic).build().unwrap())
            .shards(1)
            .dead_letters(sink)
            .failure(FailurePolicy::default().attempts_max(1))
            .start(listen::each(|_: &Message, _| Err("rejected".into())))
            .unwrap();
        if may_write_elsewhere.is_some() {
            wait_for_denial(&consumer, &needs("Write", "topic", &user.sink));
            user.allow(Write, Topic, &user.sink);
        }
        let reader = KafkaSource::builder(&user.broker.servers, "reader").assign([(&user.sink, 0)]);
        Member::new(reader).until("the letters are stored", |it| it.count() == 3);
        assert!(consumer.stop(STOP).unwrap().all_committed());
    });
}

#[test]
#[ignore = "needs KEYLANE_KAFKA_RESTRICTED"]
fn outputs_need_write_on_their_topic_and_transactional_id() {
    let cases =
        [(None, false), (Some(Topic), false), (Some(Topic), true), (Some(TransactionalId), false)];
    for_each(&cases, |user, (missing, may_describe)| {
        user.allow_consuming();
        if may_describe {
            user.allow(Describe, Topic, &user.sink);
        }
        let acl = match missing {
            Some(Topic) if may_describe => "allows Write on each output topic".to_owned(),
            Some(Topic) => needs("Write", "topic", &user.sink),
            _ => needs("Write", "TransactionalId", &user.group),
        };
        let allow = |is_first| {
            for (resource, name) in [(Topic, &user.sink), (TransactionalId, &user.group)] {
                if (missing == Some(resource)) != is_first {
                    user.allow(Write, resource, name);
                }
            }
        };
        allow(true);
        user.broker.fill(0, 0..3);
        let source = source(user, Protocol::Classic).outputs(user.producer(), &user.group);
        let ((observer, events), topic) = (events(), user.sink.clone());
        let consumer = Consumer::builder(source.build().unwrap())
            .shards(1)
            .observer(observer)
            .start(listen::each(move |_: &Message, _| {
                Ok(Outcome::DoneWith(vec![Output::to(&*topic)]))
            }))
            .unwrap();
        if missing.is_some() {
            until(&acl, || {
                let seen = events.lock().iter().map(ToString::to_string).collect::<String>();
                if seen.contains(&acl) { Ok(()) } else { Err(seen) }
            });
            allow(false);
        }
        let reader = KafkaSource::builder(&user.broker.servers, "reader").assign([(&user.sink, 0)]);
        Member::new(reader).until("the outputs are stored", |it| it.count() == 3);
        assert!(consumer.stop(STOP).unwrap().all_committed());
    });
}

#[test]
#[ignore = "needs KEYLANE_KAFKA_RESTRICTED"]
fn a_generated_transactional_id_needs_write_on_the_groups_prefix() {
    for_each(&[Protocol::Classic, Protocol::Assign], |user, protocol| {
        user.allow_consuming();
        user.allow(Write, Topic, &user.sink);
        user.broker.fill(0, 0..3);
        let topic = user.sink.clone();
        let listener = listen::each(move |_, _| Ok(Outcome::DoneWith(vec![Output::to(&topic)])));
        let source = source(user, protocol).exactly_once().build().unwrap();
        let consumer = Consumer::builder(source).shards(1).start(listener).unwrap();
        let prefix = format!("{}-", user.group);
        let acl = needs("Write", "TransactionalId prefix", &prefix);
        crate::observed::wait_for_problem(&consumer, &[&acl]);
        user.allow_prefix(Write, TransactionalId, &prefix);
        let reader = KafkaSource::builder(&user.broker.servers, "reader").assign([(&user.sink, 0)]);
        Member::new(reader).until("the outputs are stored", |reader| reader.count() == 3);
        assert!(consumer.stop(STOP).unwrap().all_committed());
    });
}

#[test]
#[ignore = "needs KEYLANE_KAFKA_RESTRICTED"]
fn a_redrive_needs_read_on_the_letters_and_write_on_their_origin() {
    for_each(&[None, Some(false), Some(true)], |user, may_describe| {
        let producer = user.broker.producer();
        let origin = [("topic", &*user.topic), ("partition", "1"), ("offset", "7")];
        let header = |(name, value): (&str, &str)| {
            (Bytes::from(format!("keylane-origin-{name}")), Some(Bytes::from(value.to_owned())))
        };
        let headers = origin.into_iter().map(header).collect();
        producer.send(Record::to(&user.sink).payload(b"x").headers(&headers)).unwrap();
        if may_describe == Some(true) {
            user.allow(Describe, Topic, &user.sink);
            user.allow(Describe, Topic, &user.topic);
        }
        let topics = || KafkaTopics::new("", &user.properties).unwrap();
        let assert_needs = |error: SourceError, acl: String| {
            assert!(error.to_string().contains(&acl), "{may_describe:?}: {error}");
        };
        if may_describe.is_some() {
            let error = read_letters(&mut topics(), &user.sink).unwrap_err();
            let operation = |then| if may_describe == Some(true) { then } else { "Describe" };
            assert_needs(error, needs(operation("Read"), "topic", &user.sink));
            let message = Message::new(user.broker.queue(1), Offset::ZERO);
            let error = topics().publish(&user.topic, &[message]).unwrap_err();
            assert_needs(error, needs(operation("Write"), "topic", &user.topic));
        }
        user.allow(Read, Topic, &user.sink);
        user.allow(Write, Topic, &user.topic);
        let mut topics = topics();
        let letters = read_letters(&mut topics, &user.sink).unwrap();
        let error = Redrive::plan(&mut topics, letters.clone(), None).unwrap_err();
        assert!(error.is_fatal() && error.to_string().contains("--all-groups"), "{error}");
        assert_needs(error, needs("Describe", "group", "*"));
        user.allow(Describe, Group, "*");
        Redrive::plan(&mut topics, letters, None).unwrap().send(&mut topics, |_| Ok(())).unwrap();
        let reader =
            KafkaSource::builder(&user.broker.servers, "reader").assign([(&user.topic, 1)]);
        Member::new(reader).until("the message is back", |it| it.count() == 1);
    });
}

#[test]
#[ignore = "needs KEYLANE_KAFKA_RESTRICTED"]
fn creating_a_topic_needs_create_on_it() {
    let user = User::new();
    let (producer, topic) = (user.producer().build().unwrap(), format!("new-{}", user.topic));
    let error = producer.create_topic(&topic, 1).unwrap_err().to_string();
    assert!(error.contains(&needs("Create", "topic", &topic)), "{error}");
    user.allow(Create, Topic, &topic);
    assert!(producer.create_topic(&topic, 1).unwrap());
}

/// The requests of a service with a state topic, with the ACLs of
/// `docs/service/control-and-the-state-topic.md`.
#[test]
#[ignore = "needs KEYLANE_KAFKA_RESTRICTED"]
fn a_member_can_use_its_state_topic() {
    for_each(&[true, false], |user, may_describe| {
        let state = &user.sink;
        user.allow_consuming();
        [Read, Write].into_iter().for_each(|operation| user.allow(operation, Topic, state));
        if may_describe {
            user.allow(DescribeConfigs, Topic, state);
        }
        let mut topics = KafkaTopics::new("", &user.properties).unwrap();
        let log = topics.queue_ids(state).unwrap()[0];
        // A denial must not look like a policy, which would stop the member.
        let policy = topics.topic_setting(state, "cleanup.policy").ok().flatten();
        assert_eq!(policy.as_deref(), may_describe.then_some("delete"));
        topics.publish(state, &[Message::new(log, Offset::ZERO).with_payload("rule")]).unwrap();
        let (_, stored) = topics.queues(state).unwrap().remove(0);
        until("the record is read", || {
            let read = topics.follow(log, stored.start, Duration::from_secs(1)).unwrap().messages;
            let payloads: Vec<_> = read.iter().filter_map(Message::payload).collect();
            (payloads == [b"rule"]).then_some(()).ok_or_else(|| format!("{payloads:?}"))
        });
        let queues = topics.queue_ids(&user.topic).unwrap();
        assert_eq!(topics.committed(&user.group, &queues).unwrap(), [None, None]);
    });
}
