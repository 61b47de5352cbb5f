//! Resets offsets, lets locks expire, and suspends the broker.

use std::net::TcpStream;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use keylane::Mode;
use keylane_rocketmq::{Outgoing, RocketMqSource};
use keylane_source::SourceEvent;
use keylane_testkit::guarantee::Scope;
use keylane_testkit::tap::Tap;
use serde_json::json;

use super::lossy::{Losses, Lossy};
use super::{Filler, Stage, start, under_load, until, until_handled, until_reading, until_within};
use crate::apache::Apache;
use crate::broker::frame::Frame;
use crate::member::Member;

const MS: Duration = Duration::from_millis(1);

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn offsets_that_the_operators_tool_resets_are_read_again() {
    let name = "offsets_that_the_operators_tool_resets_are_read_again";
    let apache = Apache::start(name, Duration::from_secs(60));
    let stage = Stage::at(apache.address(), 4, Scope::key());
    // The broker holds a long poll for a minute, and does not report a reset to it.
    let config = stage.config().hold(Duration::from_secs(60));
    let source = RocketMqSource::new(config).unwrap();
    let member = start(source, &stage.recorder, Mode::KeySharded, Duration::ZERO);
    until_reading(&member, 4);
    let mut filler = Filler::new(&stage, 400);
    filler.send(2_000);
    let (sent, ends) = (filler.sent, filler.ends);
    stage.until_committed(&ends);
    assert_eq!(member.metrics().succeeded, sent);
    let (topic, group) = (&stage.topic[..], &stage.group[..]);
    if crate::real::is_deep("the check of mqadmin's status commands") {
        assert_status_is_shown(&apache, &stage);
    }
    apache.mqadmin(&["resetOffsetByTime", "-g", group, "-t", topic, "-s", "0", "-f", "true"]);
    until_within(Duration::from_secs(30), "everything is redelivered", || {
        let done = member.metrics().succeeded;
        if done == 2 * sent { Ok(()) } else { Err(done.to_string()) }
    });
    stage.until_committed(&ends);
    // The reset accounts for the duplicates.
    let verdict = stage.end(vec![member], sent);
    assert_eq!(verdict.duplicates, sent, "{verdict}");
}

/// Asserts that `mqadmin` shows the member's four queues, each committed at 500.
fn assert_status_is_shown(apache: &Apache, stage: &Stage) {
    let id = stage.client.members(&stage.group, stage.queues[0]).unwrap().remove(0);
    let status = apache.mqadmin(&["consumerStatus", "-g", &stage.group, "-i", &id]);
    for part in ["commitOffset=500", "locked=true"] {
        assert_eq!(status.matches(part).count(), 4, "{status}");
    }
    let progress = apache.mqadmin(&["consumerProgress", "-g", &stage.group, "-s", "true"]);
    // `mqadmin` shows a queue's owner as the part of its client id before the first `@`.
    let host = id.split('@').next().unwrap();
    assert_eq!(progress.matches(&format!(" {host} ")).count(), 4, "{progress}");
    let analysis = apache.mqadmin(&["consumerStatus", "-g", &stage.group]);
    assert!(
        analysis.contains("Same subscription") && !analysis.contains("command failed"),
        "{analysis}"
    );
    let route = stage.client.route(&stage.topic).unwrap();
    let request = Frame::request(223).with("topic", &stage.topic).with("group", &stage.group);
    let offsets = String::from_utf8(ask(route.masters().next().unwrap().1, &request).body).unwrap();
    assert_eq!(offsets.matches("}:500").count(), 4, "{offsets}");
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn a_lock_that_runs_out_stops_its_queue_until_it_is_held_again() {
    let name = "a_lock_that_runs_out_stops_its_queue_until_it_is_held_again";
    let apache = Apache::start(name, Duration::from_secs(8));
    let stage = Stage::at(apache.address(), 2, Scope::key());
    let config = stage.config().lock_lease(Duration::from_secs(4));
    let losses = Losses::default();
    let source = Lossy::new(&losses).on(RocketMqSource::new(config).unwrap());
    let member = start(source, &stage.recorder, Mode::KeySharded, MS);
    until_reading(&member, 2);
    let mut filler = Filler::new(&stage, 40);
    under_load(
        &mut filler,
        || stage.recorder.verdict_so_far().delivered,
        || {
            until_handled(&member, 200);
            losses.set(true);
            // Another client gets the locks only when the broker expires them, and by then the
            // member's calls have ended.
            until("somebody else has the locks", || match lock(&stage, 41) {
                2 => Ok(()),
                locked => Err(format!("{locked} of them")),
            });
            let then = delivered(&stage);
            losses.set(false);
            for _ in 0..20 {
                assert_eq!(lock(&stage, 41), 2, "renewed");
                assert_eq!(delivered(&stage), then, "messages were handled without a lock");
            }
            lock(&stage, 42);
            let free = Instant::now();
            until_handled(&member, 1);
            println!("messages flow {:.1?} after the locks were free", free.elapsed());
            until_handled(&member, 200);
        },
    );
    let (sent, ends) = (filler.sent, filler.ends);
    stage.until_committed(&ends);
    // Losing the lock redelivers the messages that were finished but not committed.
    let verdict = stage.end(vec![member], sent);
    println!("{} messages came twice", verdict.duplicates);
}

/// Returns how many messages have been handled, including duplicates.
fn delivered(stage: &Stage) -> u64 {
    let verdict = stage.recorder.verdict_so_far();
    verdict.delivered + verdict.duplicates
}

/// Locks (41) or unlocks (42) all queues as another client. Returns how many locks were granted.
fn lock(stage: &Stage, code: i32) -> usize {
    let queues: Vec<_> = (stage.queues.iter())
        .map(|queue| {
            let broker = queue.broker().unwrap();
            json!({ "topic": stage.topic, "brokerName": broker, "queueId": queue.index() })
        })
        .collect();
    let body = json!({ "consumerGroup": stage.group, "clientId": "else", "mqSet": queues });
    let route = stage.client.route(&stage.topic).unwrap();
    let (_, address) = route.masters().next().unwrap();
    let answer = ask(address, &Frame::request(code).with_body(body.to_string()));
    assert_eq!(answer.code, 0, "{answer:?}");
    // The response to an unlock has no body.
    let granted = if code == 41 { answer.json() } else { json!({}) };
    granted["lockOKMQSet"].as_array().map_or(0, Vec::len)
}

/// After a hang, the broker lists dead connections for two more minutes. They must not count as
/// members.
#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn after_a_hang_every_queue_is_read_again() {
    let name = "after_a_hang_every_queue_is_read_again";
    let apache = Apache::start(name, Duration::from_secs(15));
    let stage = Stage::at(apache.address(), 4, Scope::key());
    let impatient = stage.config().call_timeout(Duration::from_secs(1));
    let mut member = Member::reading(impatient, &stage.queues);
    member.until_so("all is well", |member| member.status() == "working");
    let listed = || stage.client.members(&stage.group, stage.queues[0]).map_or(0, |ids| ids.len());
    let mut hangs = 0;
    while listed() < 2 && hangs < 2 {
        hangs += 1;
        apache.hang();
        member.until_so("it has connected again", |m| m.status().contains("heartbeat to"));
        apache.go_on();
        member.until_so("all is well again", |member| member.status() == "working");
    }
    println!("after {hangs} hangs the broker lists {} members in place of one", listed());
    for queue in &stage.queues {
        stage.client.send(*queue, &Outgoing::new("after")).unwrap();
    }
    assert_eq!(member.read(4).into_keys().collect::<Vec<_>>(), stage.queues);
    let given_up = |event: &SourceEvent| {
        matches!(event, SourceEvent::Revoking { .. } | SourceEvent::Lost { .. })
    };
    member.none("a queue that is given up", given_up);
}

/// Sends one request to a broker on a raw connection.
fn ask(address: &str, request: &Frame) -> Frame {
    let stream = TcpStream::connect(address).unwrap();
    let (mut input, output) = (stream.try_clone().unwrap(), Mutex::new(stream));
    request.write(1, 0, &output);
    Frame::read(&mut input).unwrap()
}
