//! Another consumer reads this member's queues without their locks, as a gRPC consumer does.

use std::process::{Child, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use keylane::{Consumer, Message, Outcome, listen};
use keylane_rocketmq::{Config, Outgoing, RocketMqSource};
use keylane_source::{Source, SourceEvent};
use serde_json::json;
use xtask::brokers::{RocketmqJars, grpc_address, grpc_peer};

use crate::apache::{self, Apache};
use crate::broker::{Cluster, What};
use crate::engine::until;
use crate::member::{Member, cluster, commit, config, on_broker, queue};
use crate::real;

fn reading(cluster: &Cluster) -> Member {
    let config = config(cluster).check_every(Duration::from_millis(50));
    Member::reading(config, &[queue("a", 0), queue("a", 1)])
}

fn store(cluster: &Cluster, offset: i64) {
    on_broker(cluster, |a| a.offsets.insert(("g".into(), "t".into(), 1), offset));
}

/// Polls until the member has compared the stored offsets several times.
fn until_compared(member: &mut Member, cluster: &Cluster) {
    let before = cluster.count("a", 14);
    member.until_so("it compares", |_| cluster.count("a", 14) >= before + 5);
}

#[test]
fn offsets_that_another_consumer_keeps_committing_are_a_problem() {
    let cluster = cluster(2);
    let mut member = reading(&cluster);
    let mut offset = 0;
    member.until_so("it is reported", |member| {
        offset += 1;
        store(&cluster, offset);
        member.status() != "working"
    });
    let status = member.status();
    assert!(status.starts_with("group g: another consumer commits offsets of t@a/1"), "{status}");
    assert!(status.contains("gRPC"), "{status}");
}

#[test]
fn one_move_by_an_operator_is_no_problem() {
    let cluster = cluster(2);
    let mut member = reading(&cluster);
    store(&cluster, 7);
    until_compared(&mut member, &cluster);
    until_compared(&mut member, &cluster);
    assert_eq!(member.status(), "working");
}

#[test]
fn own_commits_that_fail_but_take_effect_are_no_problem() {
    let cluster = cluster(2);
    let mut member = reading(&cluster);
    cluster.fault("a", 15, usize::MAX, What::Refuse(1));
    for offset in 1..=5 {
        member.source.commit(commit(queue("a", 1), offset, offset));
        member.commit_result().1.unwrap_err();
        store(&cluster, offset.cast_signed());
        until_compared(&mut member, &cluster);
    }
    member.none("a reset", |event| matches!(event, SourceEvent::Reset { .. }));
    assert_eq!(member.status(), "working");
}

struct Killed(Child);

impl Drop for Killed {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// The member connects directly, so no member list shows the gRPC consumer. That consumer's offsets
/// show only when it is ahead of the member, so the member's handler fails while it runs.
#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn real_broker_a_grpc_fifo_consumer_in_the_group_is_a_problem() {
    let test = "a_grpc_fifo_consumer_in_the_group";
    if real::is_before_5() || !real::is_deep(test) {
        return;
    }
    let cluster = Apache::proxied(test, RocketmqJars::POP);
    let class_path = grpc_peer().unwrap();
    let real = real::real_at(cluster.address(), 2);
    real.configure_group(&json!({"groupName": real.group, "consumeMessageOrderly": true}));
    let config = Config::new([cluster.address()], &real.group).subscribe(&real.topic, "*");
    let config = config.check_every(Duration::from_millis(200));
    let is_failing = Arc::new(AtomicBool::new(false));
    let fails = Arc::clone(&is_failing);
    let listener = listen::each(move |_: &Message, _| {
        if fails.load(Ordering::Relaxed) { Err("down".into()) } else { Ok(Outcome::Done) }
    });
    let member = Consumer::builder(RocketMqSource::new(config).unwrap()).start(listener).unwrap();
    let produce = || {
        for queue in real.route.readable() {
            real.send(*queue, &[Outgoing::new("x").sharding_key(queue.to_string())]);
        }
    };
    let is_reported = || {
        let problems = member.health().problems;
        problems.iter().any(|problem| problem.what.contains("another consumer commits offsets"))
    };

    // Long enough for several commits and samples of each queue.
    until("the member consumes alone", || {
        produce();
        assert!(!is_reported());
        let succeeded = member.metrics().succeeded;
        if succeeded >= 200 { Ok(()) } else { Err(succeeded.to_string()) }
    });

    is_failing.store(true, Ordering::Relaxed);
    let mut java = apache::java(&class_path, "peer.FifoPeer");
    java.args([&grpc_address(&cluster.proxy()).unwrap(), &real.topic, &real.group]);
    java.args(["1000000", "4", "0", "300", "false"]).stdout(Stdio::null());
    let mut grpc = Killed(java.spawn().unwrap());
    until("the gRPC consumer is reported", || {
        produce();
        assert_eq!(grpc.0.try_wait().unwrap(), None, "the gRPC consumer has ended");
        if is_reported() { Ok(()) } else { Err(format!("{:?}", member.health().problems)) }
    });
}
