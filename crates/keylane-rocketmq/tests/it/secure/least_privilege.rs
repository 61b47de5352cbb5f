//! A new group, with the default options and exactly the permissions of `docs/rocketmq/logins.md`.

use std::time::Duration;

use keylane::{Consumer, ConsumerBuilder, Message, Outcome, StartFrom, listen};
use keylane_rocketmq::{
    Access, Client, Config, Outgoing, RocketMqDeadLetters, RocketMqSource, RocketMqTopics,
};
use keylane_source::redrive::{Query, Redrive};
use keylane_source::{Offset, Position, QueueId, SourceError, TopicClient, Watermark};

use super::{secure, user};
use crate::engine::until;
use crate::real::{self, Real};
use crate::state_topic;

fn topic(name: &str, actions: &'static str) -> (String, &'static str) {
    (format!("Topic:{name}"), actions)
}

/// A consumer's account: these actions on the topic, SUB on the group, and `more`.
fn account(real: &Real, actions: &'static str, more: &[(String, &'static str)]) -> Access {
    let own = [topic(&real.topic, actions), (format!("Group:{}", real.group), "SUB")];
    user(real, &format!("reader-{}", real.group), &[&own, more].concat())
}

fn builder(real: &Real, access: Access) -> ConsumerBuilder {
    let config = Config::new([&real.server], &real.group).subscribe(&real.topic, "*");
    Consumer::builder(RocketMqSource::new(config.access(access)).unwrap())
}

/// Starts a consumer that dead-letters the payload `bad`.
fn start(builder: ConsumerBuilder) -> Consumer {
    let listener = listen::each(|message: &Message, _| match message.payload() {
        Some(b"bad") => Ok(Outcome::DeadLetter("bad".into())),
        _ => Ok(Outcome::Done),
    });
    builder.start(listener).unwrap()
}

/// Sends five messages to each queue.
fn fill(real: &Real, payload: &'static str) {
    for queue in real.route.readable() {
        real.send(*queue, &vec![Outgoing::new(payload).sharding_key(queue.to_string()); 5]);
    }
}

fn until_committed(real: &Real, member: &Consumer, end: u64) {
    until("the ends are committed", || {
        let committed = |queue| real.client.committed(&real.group, queue).ok().flatten();
        let all: Vec<_> = real.route.readable().iter().copied().map(committed).collect();
        let is_done = all.iter().all(|committed| *committed == Watermark::new(end));
        is_done.then_some(()).ok_or_else(|| format!("{all:?}: {:?}", member.health().problems))
    });
}

/// Waits until the retry topic is read too, and stops the member.
fn stop_healthy(real: &Real, member: Consumer) {
    until("all queues are read, without a problem", || {
        let reading = member.metrics().queues.iter().filter(|queue| queue.epoch.is_some()).count();
        let problems = member.health().problems;
        let is_well = reading == real.route.readable().len() + 1 && problems.is_empty();
        is_well.then_some(()).ok_or_else(|| format!("{reading} queues, {problems:?}"))
    });
    let report = member.stop(Duration::from_secs(20)).unwrap();
    assert!(report.all_committed(), "{report}");
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ_KEYS"]
fn each_start_position_works() {
    let starts = [
        (None, "SUB", 20),
        (Some(StartFrom::Latest), "SUB", 10),
        (Some(StartFrom::TimestampMs(1)), "SUB|GET", 20),
    ];
    for (from, actions, expected) in starts {
        let real = secure(2);
        fill(&real, "old");
        let builder = builder(&real, account(&real, actions, &[]));
        let member = start(from.into_iter().fold(builder, ConsumerBuilder::start_from));
        until_committed(&real, &member, 5);
        fill(&real, "new");
        until_committed(&real, &member, 10);
        // Before 5.0, a young queue starts at its first message.
        let expected = if real::is_before_5() { 20 } else { expected };
        assert_eq!(member.metrics().succeeded, expected, "{from:?}");
        stop_healthy(&real, member);
    }
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ_KEYS"]
fn a_start_by_time_without_get_names_the_permission() {
    let real = secure(1);
    fill(&real, "old");
    let builder = builder(&real, account(&real, "SUB", &[]));
    let member = start(builder.start_from(StartFrom::TimestampMs(1)));
    // 4.9 does not check that request, and 5.5 accepts SUB.
    if !real::version().starts_with("5.3.") {
        return until_committed(&real, &member, 5);
    }
    let expected = format!("(requires GET on topic {})", real.topic);
    until("it is reported", || {
        let problems = format!("{:?}", member.health().problems);
        let is_named = problems.contains("SEARCH_OFFSET") && problems.contains(&expected);
        if is_named { Ok(()) } else { Err(problems) }
    });
}

/// Redrives a topic's ten letters with a new account.
fn redrive(real: &Real, name: &str, dead: &str, to: &'static str) -> Result<(), SourceError> {
    let group = ("Group:TOOLS_CONSUMER".to_owned(), "SUB");
    let allowed = [topic(dead, "SUB|GET"), topic(&real.topic, to), group];
    let access = user(real, &format!("{name}-{}", real.group), &allowed);
    let mut topics = RocketMqTopics::new(Client::with_access([&real.server], access).unwrap());
    let mut letters = Vec::new();
    until("the letters are readable", || {
        letters = Query::new(dead).list(&mut topics).map_err(|error| error.to_string())?;
        (letters.len() == 10).then_some(()).ok_or_else(|| letters.len().to_string())
    });
    Redrive::plan(&mut topics, letters, None)?.send(&mut topics, |_| Ok(()))
}

fn dead_letters_are_redriven(real: &Real, access: Access, sink: RocketMqDeadLetters, dead: &str) {
    fill(real, "bad");
    let member = start(builder(real, access).dead_letters(sink));
    until_committed(real, &member, 5);
    stop_healthy(real, member);
    let error = redrive(real, "viewer", dead, "SUB|GET").unwrap_err().to_string();
    assert!(error.ends_with(&format!("(requires PUB on topic {})", real.topic)), "{error}");
    redrive(real, "operator", dead, "PUB|GET").unwrap();
    for queue in real.route.readable() {
        real::until_readable(&real.client, *queue, 10);
    }
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ_KEYS"]
fn dead_letters_of_the_group_are_stored_and_redriven() {
    let real = secure(2);
    let access = account(&real, "SUB", &[]);
    let sink = RocketMqDeadLetters::with_access([&real.server], &real.group, access.clone());
    dead_letters_are_redriven(&real, access, sink.unwrap(), &format!("%DLQ%{}", real.group));
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ_KEYS"]
fn dead_letters_in_an_ordinary_topic_are_stored_and_redriven() {
    let real = secure(2);
    let dead = format!("{}-dead", real.topic);
    real::create_topic(&real.client, &dead, 1);
    let access = account(&real, "SUB", &[topic(&dead, "PUB")]);
    let sink = RocketMqDeadLetters::to_topic([&real.server], &dead, access.clone());
    dead_letters_are_redriven(&real, access, sink.unwrap(), &dead);
}

/// The requests of a service with a state topic, with the permissions of
/// `docs/service/control-and-the-state-topic.md`.
#[test]
#[ignore = "needs KEYLANE_ROCKETMQ_KEYS"]
fn a_member_can_use_its_state_topic() {
    let real = secure(1);
    let state = format!("{}-state", real.topic);
    real::create_topic(&real.client, &state, 1);
    let tools = ("Group:TOOLS_CONSUMER".to_owned(), "SUB");
    let access = account(&real, "SUB", &[topic(&state, "PUB|SUB|GET"), tools]);
    fill(&real, "good");
    let member = start(builder(&real, access.clone()));
    until_committed(&real, &member, 5);
    let mut topics = RocketMqTopics::new(Client::with_access([&real.server], access).unwrap());

    let log = topics.queue_ids(&state).unwrap()[0];
    topics.publish(&state, &[Message::new(log, Offset::ZERO).with_payload("rule")]).unwrap();
    real::until_readable(&real.client, log, 1);
    let (_, stored) = topics.queues(&state).unwrap().remove(0);
    let read = topics.follow(log, stored.start, Duration::ZERO).unwrap().messages;
    assert_eq!(read[0].payload(), Some(&b"rule"[..]));

    // A handover lists the members, reads a message again, and stores a token under an unused queue
    // id.
    let queue = topics.queue_ids(&real.topic).unwrap()[0];
    assert_eq!(topics.members(&real.group, queue).unwrap().len(), 1);
    assert_eq!(topics.read(queue, Position::ZERO).unwrap().messages.len(), 5);
    let slot = QueueId::on_broker(queue.topic(), queue.broker().unwrap(), 1 << 20);
    assert_eq!(topics.committed(&real.group, &[slot]).map(|it| it.len()).unwrap(), 1);
    let token = Watermark::new(7).unwrap();
    topics.commit(&real.group, &[(slot, token)]).unwrap();
    assert_eq!(topics.committed(&real.group, &[slot]).unwrap(), [Some(token)]);
    stop_healthy(&real, member);
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ_KEYS"]
fn a_restart_with_a_state_topic_repeats_nothing() {
    let real = secure(2);
    let (group, config, state) = state_topic::on_real_broker(&real);
    let tools = ("Group:TOOLS_CONSUMER".to_owned(), "SUB");
    let access = account(&real, "SUB", &[topic(&state, "PUB|SUB|GET"), tools]);
    let config = config.access(access).state_topic(&state);
    assert_eq!(group.run(&config), 1);
    state_topic::until_command_is_logged(&state);
    real::create_topic(&real.client, &state, 1);
    assert_eq!([group.run(&config), group.run(&config)], [2, 2]);
}
