//! A change of a topic's writable queues moves keys between queues.

use std::time::Duration;

use keylane_rocketmq::{Outgoing, RocketMqSource};
use keylane_source::QueueId;

use crate::broker::Cluster;
use crate::engine::{STOP, until};
use crate::logs;
use crate::member::{Member, on_broker, unsubscribed};
use crate::real::{Real, configure_topic, real};

const EVERY: Duration = Duration::from_millis(50);

#[test]
fn each_change_of_the_writable_queues_is_reported_once() {
    let (cluster, topic) = (Cluster::start(&["a", "b"]), "growth-warned");
    cluster.topic("a", topic, 2);
    let config = unsubscribed(&cluster).subscribe(topic, "*").retries(true).route_every(EVERY);
    let mut member = Member::join(config);
    member.assigned(3);
    let mut expect = |change: &str, warnings: usize| {
        member.until_so(change, |member| member.occurrences(&[topic, change, "Add queues"]) > 0);
        let routes = cluster.count("", 105);
        member.until_so("the route is refreshed", |_| cluster.count("", 105) > routes + 4);
        assert_eq!(member.occurrences(&[topic, "writable queues"]), warnings, "{change}");
    };
    cluster.topic("a", topic, 4);
    expect("from 2 on a to 4 on a.", 1);
    cluster.topic("b", topic, 4);
    expect("from 4 on a to 4 on a, 4 on b.", 2);
    on_broker(&cluster, |a| a.is_read_only = true);
    expect("from 4 on a, 4 on b to 4 on b.", 3);
    cluster.topic("b", topic, 1);
    expect("from 4 on b to 1 on b.", 4);
    assert_eq!(member.occurrences(&["%RETRY%", "writable queues"]), 0);
}

fn set_queues(real: &Real, readable: u32, writable: u32) {
    for (_, address) in real.route.masters() {
        assert!(configure_topic(&real.client, address, &real.topic, [readable, writable], 6));
    }
    until("the route has changed", || {
        let route = real.client.route(&real.topic).map_err(|error| error.to_string())?;
        let counts = (route.readable().len(), route.writable().len());
        let is_changed = counts == (readable as usize, writable as usize);
        if is_changed { Ok(()) } else { Err(format!("{counts:?}")) }
    });
}

/// Follows the steps of "Add queues" in the RocketMQ guide.
#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn real_broker_keeps_order_if_new_queues_become_readable_last() {
    use keylane::{Consumer, Outcome, listen};
    use std::sync::{Arc, Mutex};

    const KEYS: usize = 20;
    logs::capture();
    let real = real(2);
    let send = |version: u8| {
        let route = real.client.route(&real.topic).unwrap();
        let send_one = |key: String| {
            let queue = route.queue_for(&key).unwrap();
            real.client.send(queue, &Outgoing::new(vec![version]).sharding_key(key)).unwrap().queue
        };
        (0..KEYS).map(|key| send_one(format!("k{key}"))).collect::<Vec<QueueId>>()
    };
    let handled = Arc::new(Mutex::new(Vec::new()));
    let noted = Arc::clone(&handled);
    let listener = listen::each(move |message, _| {
        let entry = (message.key().unwrap().to_vec(), message.payload().unwrap()[0]);
        noted.lock().unwrap().push(entry);
        Ok(Outcome::Done)
    });
    let source = RocketMqSource::new(real.config().route_every(EVERY)).unwrap();
    let consumer = Consumer::builder(source).start(listener).unwrap();
    let until_handled = |count: usize| {
        until("messages are handled", || match handled.lock().unwrap().len() {
            now if now >= count => Ok(()),
            now => Err(format!("{now} of {count}")),
        });
    };
    send(0);
    until_handled(KEYS);
    // Pausing the queues simulates a backlog.
    real.route.readable().iter().for_each(|queue| consumer.pause_queue(*queue).unwrap());
    send(1);
    set_queues(&real, 2, 4);
    let moved = send(2).iter().filter(|queue| queue.index() >= 2).count();
    assert!(moved > 0);
    until("the change is reported", || match logs::count(&[&real.topic, "\"Add queues\""]) {
        1 => Ok(()),
        count => Err(format!("{count} warnings")),
    });
    real.route.readable().iter().for_each(|queue| consumer.resume_queue(*queue).unwrap());
    until_handled(3 * KEYS - moved);
    set_queues(&real, 4, 4);
    until_handled(3 * KEYS);
    consumer.stop(STOP).unwrap();
    let mut handled = handled.lock().unwrap().clone();
    handled.sort_by(|a, b| a.0.cmp(&b.0));
    let versions: Vec<u8> = handled.iter().map(|(_, version)| *version).collect();
    assert_eq!(versions, [0, 1, 2].repeat(KEYS));
}
