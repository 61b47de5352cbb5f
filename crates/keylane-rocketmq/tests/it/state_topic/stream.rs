//! Tests deploys that change the filter or the key rule.

use keylane_rocketmq::KeyFrom;

use super::*;

fn keyed(key: &str) -> Outgoing {
    Outgoing::new("m").key(key).sharding_key(key)
}

/// Runs a member up to a new message, and returns the offsets below 8 that it has handled.
fn handled(client: &Client, queue: QueueId, config: Config) -> Vec<u64> {
    let last = client.send(queue, &keyed("fine").tag("paid")).unwrap().offset;
    let group = Group { client: client.clone(), queues: Vec::new(), calls: Arc::default() };
    let member = group.start(&config);
    until_so("it has caught up", || group.calls.lock().unwrap().contains_key(&(queue, last.get())));
    group.finish(member);
    let calls = group.calls.lock().unwrap();
    (0..8).filter(|offset| calls.contains_key(&(queue, *offset))).collect()
}

fn change_filter_and_key(client: &Client, queue: QueueId, config: &Config) {
    for offset in 0..8 {
        let message = keyed(if offset == STUCK { "stuck" } else { "fine" });
        client
            .send(queue, &message.tag(if offset % 2 == 0 { "paid" } else { "refunded" }))
            .unwrap();
    }
    let with = |tags| config.clone().subscribe(queue.topic(), tags);
    let from_committed = [1, 3, 4, 5, 6, 7];
    assert_eq!(handled(client, queue, with("paid")), [0, 4, 6]);
    assert_eq!(handled(client, queue, with("paid || refunded")), from_committed);
    assert_eq!(handled(client, queue, with("refunded||paid")), [0; 0]);
    assert_eq!(handled(client, queue, with("refunded||paid").key(KeyFrom::Keys)), from_committed);
}

#[test]
fn another_filter_or_key_skips_nothing() {
    let cluster = member::cluster(1);
    let config = member::unsubscribed(&cluster).state_topic("state");
    change_filter_and_key(&Client::new([&cluster.name_server]).unwrap(), queue("a", 0), &config);
}

pub(super) fn on_real_broker(real: &Real) {
    let topic = format!("{}-state", real.topic);
    real::create_topic(&real.client, &topic, 1);
    let config = Config::new([&real.server], &real.group).access(real::access()).state_topic(topic);
    change_filter_and_key(&real.client, real.route.readable()[0], &config);
}
