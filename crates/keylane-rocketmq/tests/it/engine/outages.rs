//! A broker or a proxy fails, and comes back.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use keylane::{Consumer, Outcome, ProblemKind, listen};
use keylane_rocketmq::{Config, Outgoing, RocketMqSource};
use keylane_source::{Message, Watermark};
use keylane_testkit::guarantee::Scope;
use serde_json::json;

use super::{STOP, Stage, until, until_reading};
use crate::apache::Apache;
use crate::real;

/// Starts a member, and returns it with the offsets that it handles.
fn member(config: Config) -> (Consumer, Arc<Mutex<Vec<u64>>>) {
    let offsets = Arc::<Mutex<Vec<u64>>>::default();
    let handled = Arc::clone(&offsets);
    let listener = listen::each(move |message: &Message, _| {
        handled.lock().unwrap().push(message.offset().get());
        Ok(Outcome::Done)
    });
    (Consumer::builder(RocketMqSource::new(config).unwrap()).start(listener).unwrap(), offsets)
}

#[track_caller]
fn until_healthy(member: &Consumer) {
    until("it is healthy", || {
        let health = member.health();
        // A broker's outage moves keys, and that notice outlasts it.
        let is_clear = health.problems.iter().all(|found| found.kind == ProblemKind::KeysMoved);
        if health.ready && is_clear { Ok(()) } else { Err(format!("{health:?}")) }
    });
}

#[track_caller]
fn until_reported(member: &Consumer, text: &str) {
    until(text, || {
        let problems = member.health().problems;
        let is_reported = problems.iter().any(|problem| problem.what.contains(text));
        if is_reported { Ok(()) } else { Err(format!("{problems:?}")) }
    });
}

/// Starts two brokers and a proxy, creates a topic on both, and returns the configuration of a
/// member that uses the proxy.
fn proxied(test: &str) -> Option<(Apache, Stage, Config)> {
    let runs = !real::is_before_5() && real::is_deep(test);
    let apache = runs.then(|| Apache::proxied(test, ""))?;
    let stage = Stage::at(apache.address(), 4, Scope::key());
    assert_eq!(stage.queues[2].broker(), Some("broker-b"));
    let config = Config::new([apache.proxy()], &stage.group).subscribe(&stage.topic, "*");
    Some((apache, stage, config))
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn a_member_is_ready_again_after_the_proxy_was_silent() {
    let Some((apache, _stage, config)) = proxied("the_proxy_was_silent") else { return };
    let (member, _) = member(config);
    until_reading(&member, 4);
    until_healthy(&member);
    apache.signal("proxy", "-STOP");
    std::thread::sleep(Duration::from_secs(15));
    assert!(!member.health().ready);
    apache.signal("proxy", "-CONT");
    until_healthy(&member);
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn a_broker_that_is_down_is_named_until_it_returns() {
    let Some((mut apache, stage, config)) = proxied("a_broker_that_is_down") else { return };
    let direct = Config::new([apache.address()], "direct").subscribe(&stage.topic, "*");
    let members = [config, direct].map(|config| member(config).0);
    members.iter().for_each(|member| until_reading(member, 4));
    apache.kill_process("broker-b");
    for member in &members {
        until_reading(member, 2);
        until_reported(member, r#"broker "broker-b" is missing"#);
    }
    apache.boot("broker-b");
    for member in &members {
        until_reading(member, 4);
        until_healthy(member);
    }
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn locks_are_restored_at_a_broker_that_restarted_behind_the_proxy() {
    let Some((mut apache, stage, config)) = proxied("restarted_behind_the_proxy") else { return };
    // No renewal or route refresh is due within the test.
    let never = Duration::from_secs(600);
    let (member, _) = member(config.lock_lease(never).route_every(never));
    until_reading(&member, 4);
    let route = stage.client.route(&stage.topic).unwrap();
    apache.kill_process("broker-b");
    until_reported(&member, "broker-b");
    apache.boot("broker-b");
    until_reading(&member, 4);
    until_healthy(&member);
    let queue = |id| json!({"topic": stage.topic, "brokerName": "broker-b", "queueId": id});
    let body =
        json!({"consumerGroup": stage.group, "clientId": "probe", "mqSet": [queue(0), queue(1)]});
    let ask = |code| {
        let address = route.master("broker-b").unwrap();
        stage.client.operate(address, code, Vec::new(), body.to_string().into())
    };
    // A probe that arrives before the member's request would take the locks.
    std::thread::sleep(Duration::from_secs(5));
    let granted = String::from_utf8(ask(41).unwrap().1).unwrap();
    assert_eq!(granted, r#"{"lockOKMQSet":[]}"#);
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn an_offset_past_the_end_after_a_restart_replays_only_newer_messages() {
    let name = "an_offset_past_the_end_after_a_restart";
    let apache = !real::is_before_5() && real::is_deep(name);
    let Some(mut apache) = apache.then(|| Apache::start(name, STOP)) else { return };
    let stage = Stage::at(apache.address(), 2, Scope::key());
    let send = |index: usize, count, end| {
        stage.client.send_batch(stage.queues[index], &vec![Outgoing::new("x"); count]).unwrap();
        real::until_readable(&stage.client, stage.queues[index], end);
    };
    send(0, 500, 500);
    send(1, 497, 497);
    // The topic must be on disk, and the broker's clock must have moved on.
    std::thread::sleep(Duration::from_secs(1));
    apache.kill();
    apache.restart();
    send(1, 3, 500);
    let group = json!({"groupName": stage.group}).to_string();
    let address = apache.brokers().keys().next().unwrap();
    stage.client.operate(address, 200, Vec::new(), group.into()).unwrap();
    for queue in &stage.queues {
        stage.client.commit(&stage.group, *queue, Watermark::new(501).unwrap()).unwrap();
    }
    let (_member, offsets) = member(stage.config());
    stage.until_committed(&[500, 500]);
    assert_eq!(*offsets.lock().unwrap(), [497, 498, 499]);
}
