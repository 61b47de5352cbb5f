//! Tests what a member reports while one of two brokers is in trouble.

use std::time::Duration;

use keylane::{Consumer, Event, Outcome, ProblemKind, listen};
use keylane_rocketmq::RocketMqSource;
use keylane_source::{Source, SourceEvent};
use keylane_testkit::wait::until;

use crate::broker::{Cluster, Put, What};
use crate::engine::STOP;
use crate::logs;
use crate::member::{Member, commit, config, on_broker, queue, unsubscribed};

fn two_brokers() -> Cluster {
    let cluster = Cluster::start(&["a", "b"]);
    cluster.topic("a", "t", 1);
    cluster.topic("b", "t", 1);
    cluster
}

fn reading_both(cluster: &Cluster) -> Member {
    let config = config(cluster).call_timeout(Duration::from_secs(1));
    let config = config.check_every(Duration::from_millis(100));
    let mut member = Member::reading(config, &[queue("a", 0), queue("b", 0)]);
    member.until_so("it waits", |_| cluster.holds_pull("a", 0) && cluster.holds_pull("b", 0));
    member
}

#[test]
fn a_member_with_one_working_broker_is_degraded_and_not_at_its_end() {
    for hangs in [false, true] {
        let cluster = two_brokers();
        let mut member = reading_both(&cluster);
        if hangs {
            cluster.hangs("a")
        } else {
            cluster.down("a")
        }
        member.queue_error();
        let address = cluster.state().brokers["a"].address.clone();
        let status = member.status();
        assert!(status.starts_with("degraded: ") && status.contains(&address), "{status}");
        assert!(!member.source.confirm_end().unwrap());

        if hangs {
            cluster.goes_on("a")
        } else {
            cluster.up("a")
        }
        cluster.put("a", "t", 0, Put::new("x"));
        member.until_so("it is over", |member| {
            let status = member.status();
            assert!(status == "working" || status.starts_with("degraded: "), "{status}");
            status == "working"
        });
        assert!(member.source.confirm_end().unwrap());
    }
}

#[test]
fn a_member_without_a_working_broker_is_in_trouble() {
    let cluster = two_brokers();
    let mut member = reading_both(&cluster);
    cluster.down("a");
    cluster.down("b");
    member.until_so("trouble", |member| member.status().contains("127.0.0.1"));
    member.until_so("both are down", |member| !member.status().starts_with("degraded"));
}

#[test]
fn a_denied_queue_is_trouble_beside_a_working_broker() {
    let cluster = two_brokers();
    let mut member = reading_both(&cluster);
    cluster.fault("a", 11, usize::MAX, What::Refuse(16));
    member.queue_error();
    assert!(member.status().starts_with("pull t@a/0"), "{}", member.status());
}

#[test]
fn a_member_that_only_one_broker_lists_is_named_with_the_other_broker() {
    let cluster = two_brokers();
    let mut member = Member::join(config(&cluster).rebalance_every(Duration::from_millis(200)));
    member.assigned(2);
    let set_listed = |broker: &str| {
        let mut state = cluster.state();
        let members = state.brokers.get_mut(broker).unwrap().members.get_mut("g").unwrap();
        members.insert(1_000, "cut-off".to_owned());
    };
    set_listed("a");
    member.until_so("it is reported", |member| member.status().starts_with("degraded: "));
    let expected = r#"the member "cut-off" is registered at broker "a", but not at broker "b""#;
    assert!(member.status().contains(expected), "{}", member.status());
    set_listed("b");
    member.until_so("it is over", |member| member.status() == "working");
}

#[test]
fn an_offset_that_a_new_master_has_set_back_is_logged_and_followed() {
    logs::capture();
    let cluster = Cluster::start(&["a"]);
    cluster.topic("a", "promoted", 1);
    let mut member = Member::join(unsubscribed(&cluster).subscribe("promoted", "*"));
    let queue = member.assigned(1).into_keys().next().unwrap();
    member.source.commit(commit(queue, 824, 1));
    member.commit_result().1.unwrap();
    on_broker(&cluster, |a| a.offsets.insert(("g".into(), "promoted".into(), 0), 512));
    member.source.look_up_committed(queue);
    let found = member.until("the lookup", |event| match event {
        SourceEvent::LookedUp { committed, .. } => Some(format!("{committed:?}")),
        _ => None,
    });
    assert!(found.contains("512"), "{found}");
    assert_eq!(logs::count(&["promoted@a/0", "from 824 to 512"]), 1);
}

#[test]
fn a_series_of_failed_heartbeats_is_logged_once() {
    logs::capture();
    let cluster = two_brokers();
    let mut member = reading_both(&cluster);
    let address = cluster.state().brokers["a"].address.clone();
    let warnings = || logs::count(&[&format!("heartbeat to {address}:")]);
    let (heartbeats, logged) = (cluster.count("a", 34), warnings());
    cluster.fault("a", 34, usize::MAX, What::Refuse(1));
    cluster.cut("a");
    member.until_so("it has retried", |_| cluster.count("a", 34) > heartbeats + 3);
    assert_eq!(warnings() - logged, 1);
}

#[test]
fn health_lists_each_impairment_once_with_its_own_age() {
    let cluster = two_brokers();
    on_broker(&cluster, |a| a.is_write_only = true);
    let every = Duration::from_millis(100);
    let source = RocketMqSource::new(config(&cluster).route_every(every).rebalance_every(every));
    let (sender, recoveries) = std::sync::mpsc::channel();
    let observer = move |event: &Event| {
        if let Event::SourceRecovered { lasted, .. } = event {
            _ = sender.send(*lasted);
        }
    };
    let builder = Consumer::builder(source.unwrap()).observer(observer);
    let consumer = builder.start(listen::each(|_, _| Ok(Outcome::Done))).unwrap();
    until("queues are not readable", || {
        let health = consumer.health();
        health.ready && health.problems.len() == 1
    });

    let mut other = Member::join(unsubscribed(&cluster).subscribe("t", "x"));
    other.until_so("both are listed", |_| consumer.health().problems.len() > 1);
    let health = consumer.health();
    let [mismatch, unreadable] = &health.problems[..] else { panic!("{health}") };
    assert!(mismatch.what.contains("another member subscribes"), "{health}");
    assert!(unreadable.what.contains("writable but not readable"), "{health}");
    assert_eq!([mismatch.kind, unreadable.kind], [ProblemKind::Source; 2]);
    assert!(mismatch.lasting.unwrap() < unreadable.lasting.unwrap(), "{health}");
    assert!(health.ready);

    on_broker(&cluster, |a| a.is_write_only = false);
    other.until_so("one has ended", |_| consumer.health().problems.len() == 1);
    assert_eq!(consumer.health().problems[0].what, mismatch.what);
    assert_eq!(recoveries.try_iter().count(), 0);

    other.source.close(STOP, &mut Vec::new()).unwrap();
    recoveries.recv_timeout(STOP).expect("a recovery");
    until("both have ended", || consumer.health().is_well());
    consumer.stop(STOP).unwrap();
}
