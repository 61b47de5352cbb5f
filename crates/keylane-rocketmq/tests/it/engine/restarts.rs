//! A member starts before its topic exists, with an offset past the end, or beside a twin.

use std::time::Duration;

use keylane::{Consumer, Message, Mode, Outcome, StartFrom, listen};
use keylane_rocketmq::{Config, Outgoing, RocketMqSource};
use keylane_source::Watermark;
use keylane_testkit::guarantee::Scope;

use super::{Filler, STOP, Stage, reading, start, under_load, until, until_handled, until_reading};
use crate::member::Member;
use crate::real::{self, real};

fn consumer(config: Config, from: StartFrom) -> Consumer {
    let builder = Consumer::builder(RocketMqSource::new(config).unwrap()).start_from(from);
    builder.start(listen::each(|_: &Message, _| Ok(Outcome::Done))).unwrap()
}

fn until_problem(member: &Consumer, text: &str) {
    until(text, || {
        let problems = member.health().problems;
        let is_found = problems.iter().any(|problem| problem.what.contains(text));
        is_found.then_some(()).ok_or_else(|| format!("{problems:?}"))
    });
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn a_topic_that_is_created_after_the_start_loses_nothing_with_latest() {
    let real = real(2);
    let topic = format!("{}-late", real.topic);
    let config = Config::new([&real.server], &real.group).subscribe(&topic, "*").retries(false);
    // The member is not polled until the messages are sent, so it cannot see the topic earlier.
    let mut member = Member::join(config);
    member.until_so("it is missing", |member| member.status().contains("no name server knows"));
    let route = real::create_topic(&real.client, &topic, 2);
    for queue in route.readable() {
        real.send(*queue, &vec![Outgoing::new("x"); 10]);
    }
    let builder = Consumer::builder(member.source).start_from(StartFrom::Latest);
    let member = builder.start(listen::each(|_: &Message, _| Ok(Outcome::Done))).unwrap();
    until("the ends are committed", || {
        let committed = |queue| real.client.committed(&real.group, queue).ok().flatten();
        let all: Vec<_> = route.readable().iter().copied().map(committed).collect();
        (all == [Watermark::new(10); 2]).then_some(()).ok_or_else(|| format!("{all:?}"))
    });
    assert_eq!(member.metrics().succeeded, 20);
    member.stop(STOP).unwrap();
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn latest_delivers_exactly_the_messages_that_are_sent_after_the_start() {
    let real = real(1);
    let queue = real.route.readable()[0];
    real.send(queue, &vec![Outgoing::new("old"); 10]);
    until("the old messages are indexed", || match real.client.max_offset(queue) {
        Ok(end) if end.get() == 10 => Ok(()),
        other => Err(format!("{other:?}")),
    });
    let member = consumer(real.config(), StartFrom::Latest);
    real.send(queue, &vec![Outgoing::new("new"); 100]);
    until("the end is committed", || match real.client.committed(&real.group, queue) {
        Ok(committed) if committed == Watermark::new(110) => Ok(()),
        other => Err(format!("{other:?}")),
    });
    let expected = if real::is_before_5() { 110 } else { 100 };
    assert_eq!(member.stop(STOP).unwrap().finished, expected);
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn a_stored_offset_one_past_the_end_replays_without_a_restart() {
    let real = real(1);
    let queue = real.route.readable()[0];
    real.send(queue, &vec![Outgoing::new("x"); 200]);
    // A first member's heartbeat creates the group.
    let mut first = Member::join(real.config());
    first.assigned(1);
    first.close().1.unwrap();
    real.client.commit(&real.group, queue, Watermark::new(201).unwrap()).unwrap();
    let member = consumer(real.config(), StartFrom::Earliest);
    until("the end is committed", || match real.client.committed(&real.group, queue) {
        Ok(committed) if committed == Watermark::new(200) => Ok(()),
        other => Err(format!("{other:?}")),
    });
    assert_eq!(member.metrics().succeeded, 200);
    member.stop(STOP).unwrap();
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn a_twin_waits_for_the_locks_and_takes_over_after_a_stop() {
    let stage = Stage::shared(4, Scope::key());
    let member = || {
        let source = RocketMqSource::new(stage.config().client_id("pod-0")).unwrap();
        start(source, &stage.recorder, Mode::KeySharded, Duration::from_millis(1))
    };
    let first = member();
    until_reading(&first, 4);
    let mut filler = Filler::new(&stage, 40);
    let handled = || stage.recorder.verdict_so_far().delivered;
    let twin = under_load(&mut filler, handled, || {
        let twin = member();
        until_problem(&twin, "another member has the client id");
        until("its locks are refused", || {
            assert_eq!(reading(&twin), 0, "both read the same queues");
            let problems = format!("{:?}", twin.health().problems);
            if problems.contains("another member holds it") { Ok(()) } else { Err(problems) }
        });
        first.stop(STOP).unwrap();
        until_reading(&twin, 4);
        until_handled(&twin, 200);
        twin
    });
    let (sent, ends) = (filler.sent, filler.ends);
    stage.until_committed(&ends);
    stage.end(vec![twin], sent);
}
