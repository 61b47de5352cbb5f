//! Creating a topic that may exist, ordered topics, and queues that cannot be read.

use std::time::Duration;

use keylane_rocketmq::{Client, Outgoing};
use keylane_source::QueueId;

use crate::apache::Apache;
use crate::broker::{Cluster, What};
use crate::engine::until;
use crate::member::{Member, cluster, config, on_broker, unsubscribed};
use crate::real::{configure_topic, create_topic, is_deep, real};

const EVERY: Duration = Duration::from_millis(50);
const CREATE_TOPIC: i32 = 17;
const GET_ROUTE: i32 = 105;

#[test]
fn ensure_topic_creates_a_missing_topic_and_never_changes_one() {
    let cluster = Cluster::start(&["a", "b"]);
    cluster.topic("a", "orders", 8);
    let client = Client::new([&cluster.name_server]).unwrap();
    assert_eq!(client.ensure_topic("orders", 4).unwrap().readable().len(), 8);

    cluster.trap(|_, code, _| (code == GET_ROUTE).then_some(What::Refuse(1)));
    assert!(client.ensure_topic("orders", 4).is_err(), "a failed lookup is not a missing topic");
    assert_eq!(cluster.count("a", CREATE_TOPIC) + cluster.count("b", CREATE_TOPIC), 0);

    cluster.trap(|_, _, _| None);
    assert_eq!(client.ensure_topic("new", 4).unwrap().writable().len(), 2 * 4);
}

fn assert_refused(client: &Client, topic: &str, queues: u32) {
    let before = client.route(topic).unwrap();
    let error = client.create_topic(topic, queues).unwrap_err();
    assert!(error.is_configuration() && error.to_string().contains("ensure_topic"), "{error}");
    assert_eq!(client.route(topic).unwrap(), before);
}

#[test]
fn create_topic_refuses_to_change_a_topic() {
    let cluster = Cluster::start(&["a", "b"]);
    let client = Client::new([&cluster.name_server]).unwrap();
    client.create_topic("resized", 8).unwrap();
    assert_eq!(client.create_topic("resized", 8).unwrap().readable().len(), 16);
    assert_refused(&client, "resized", 4);
    assert_refused(&client, "resized", 16);
    // The total number of queues would stay the same, but they would spread over two brokers.
    cluster.topic("a", "spread", 8);
    assert_refused(&client, "spread", 4);
    assert_eq!(cluster.count("a", CREATE_TOPIC), 1);
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn real_broker_keeps_the_queues_of_an_existing_topic() {
    let real = real(8);
    assert_refused(&real.client, &real.topic, 4);
    assert_eq!(real.client.create_topic(&real.topic, 8).unwrap(), real.route);
    let created = real.client.create_topic(&format!("{}-new", real.topic), 4).unwrap();
    assert_eq!(created.writable().len(), 4);
}

/// Sends 200 keys with a new client, and returns the queue of each that was stored.
fn placement(name_server: &str, topic: &str) -> Vec<Option<QueueId>> {
    let client = Client::new([name_server]).unwrap();
    let send =
        |key| client.send_sharded(topic, &Outgoing::new("x").sharding_key(format!("k{key}")));
    (0..200).map(|key| Some(send(key).ok()?.sent.queue)).collect()
}

/// Asserts that only the keys of the second broker fail while it is down, and that a topic that is
/// not ordered stays available.
fn assert_keys_stay(name_server: &str, second: &str, stop_second: impl FnOnce()) {
    let before = placement(name_server, "ordered");
    assert!(before.iter().all(Option::is_some));
    stop_second();
    let reachable = |queue: &Option<QueueId>| queue.filter(|queue| queue.broker() != Some(second));
    let expected: Vec<_> = before.iter().map(reachable).collect();
    assert_ne!(expected, before);
    assert_eq!(placement(name_server, "ordered"), expected);
    assert!(placement(name_server, "ordinary").iter().all(Option::is_some));
}

#[test]
fn the_keys_of_an_ordered_topic_stay_while_a_broker_is_down() {
    let cluster = Cluster::start(&["a", "b"]);
    let client = Client::new([&cluster.name_server]).unwrap();
    for topic in ["ordered", "ordinary"] {
        client.create_topic(topic, 4).unwrap();
    }
    // Java takes the brokers in the order of this list.
    cluster.state().ordered_topics.insert("ordered".into(), "b:4;a:4".into());
    let mut member =
        Member::join(unsubscribed(&cluster).subscribe("ordered", "*").route_every(EVERY));
    member.assigned(8);
    assert_keys_stay(&cluster.name_server, "b", || {
        cluster.change(|state| state.brokers.get_mut("b").unwrap().is_unregistered = true);
    });
    // Java's hash of this key is 97.
    let queue = client.route("ordered").unwrap().queue_for("a");
    assert_eq!(queue, Some(QueueId::on_broker("ordered", "b", 1)));
    member.revoking();
    assert_eq!(member.occurrences(&["topic ordered", "writable queues"]), 0);
}

#[test]
fn a_malformed_list_of_ordered_queues_fails_the_send() {
    let cluster = cluster(4);
    for list in ["a", "a:x", "a:4;b", "a:-1"] {
        cluster.state().ordered_topics.insert("t".into(), list.into());
        assert!(placement(&cluster.name_server, "t").iter().all(Option::is_none), "{list}");
    }
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn real_broker_keeps_the_keys_of_an_ordered_topic_while_another_is_down() {
    let name = "real_broker_keeps_the_keys_of_an_ordered_topic";
    let apache = is_deep(name).then(|| Apache::with_ordered_topics(name));
    let Some(mut apache) = apache else { return };
    let name_server = apache.address();
    let client = Client::new([&name_server]).unwrap();
    let until_masters = |topic: &str, count: usize| {
        until("the brokers are registered", || match client.route(topic) {
            Ok(route) if route.masters().count() == count => Ok(()),
            other => Err(format!("{other:?}")),
        });
    };
    until_masters("DefaultCluster", 2);
    for topic in ["ordered", "ordinary"] {
        create_topic(&client, topic, 8);
    }
    // This is what `mqadmin updateTopic -o true` stores in the name server.
    let entry = [
        ("namespace", "ORDER_TOPIC_CONFIG"),
        ("key", "ordered"),
        ("value", "broker-a:4;broker-b:4"),
    ];
    let fields = entry.map(|(name, value)| (name, value.to_owned())).to_vec();
    assert_eq!(client.operate(&name_server, 100, fields, Vec::new()).unwrap().0, 0);
    assert_keys_stay(&name_server, "broker-b", || {
        apache.kill_process("second");
        until_masters("ordered", 1);
    });
}

fn until_unreadable(member: &mut Member, queues: &str) {
    member.until_so(queues, |member| {
        let status = member.status();
        status.starts_with("degraded") && status.contains("not readable") && status.contains(queues)
    });
}

#[test]
fn queues_that_only_producers_can_use_are_reported() {
    let cluster = Cluster::start(&["a", "b"]);
    cluster.topic("a", "t", 4);
    cluster.topic("b", "t", 4);
    on_broker(&cluster, |a| a.is_write_only = true);
    let mut member = Member::join(config(&cluster).route_every(EVERY));
    until_unreadable(&mut member, "queues 0 to 3 on a");
    on_broker(&cluster, |a| (a.is_write_only, a.is_read_only) = (false, true));
    member.until_so("a read-only broker is no problem", |member| member.status() == "working");
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn real_broker_with_a_write_only_topic_is_reported() {
    let real = real(4);
    let (broker, address) = real.route.masters().next().unwrap();
    // Repeat each change, because the name server can miss one among other tests' changes.
    let configure = |queues: [u32; 2], permission: u8, readable: usize| {
        until("the route has changed", || {
            configure_topic(&real.client, address, &real.topic, [1, 1], 6);
            configure_topic(&real.client, address, &real.topic, queues, permission);
            std::thread::sleep(10 * EVERY);
            let route = real.client.route(&real.topic).unwrap();
            let counts = [route.readable().len(), route.writable().len()];
            let is_changed = counts == [readable, queues[1] as usize];
            if is_changed { Ok(()) } else { Err(format!("{counts:?}")) }
        });
    };
    configure([4, 4], 2, 0);
    let mut member = Member::join(real.config().route_every(EVERY));
    until_unreadable(&mut member, &format!("queues 0 to 3 on {broker}"));
    configure([3, 4], 6, 3);
    until_unreadable(&mut member, &format!("queue 3 on {broker}"));
    configure([4, 2], 6, 4);
    member.until_so("queues that drain are no problem", |member| member.status() == "working");
}
