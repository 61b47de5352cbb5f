//! The broker loses messages while no member runs, and producers refill their offsets.

use super::*;

const HOUR_MS: i64 = 3_600_000;

/// Keeps each queue's first `kept` messages, and refills it with later ones up to offset 7.
fn refill(cluster: &Cluster, kept: usize) {
    member::on_broker(cluster, |broker| {
        for log in broker.topics.get_mut("t").unwrap() {
            let last_ms = log.messages.iter().flatten().map(|put| put.stored_ms).max().unwrap();
            log.messages.truncate(kept);
            log.messages.resize(8, Some(Put { stored_ms: last_ms + 1_000, ..Put::new("new") }));
        }
    });
}

/// Runs a member until it has finished each queue's last message, and returns one queue's offsets.
fn delivered(group: &Group, config: &Config) -> Vec<u64> {
    let calls = Arc::new(Mutex::new(Vec::new()));
    let seen = Arc::clone(&calls);
    let listener = listen::each(move |message: &Message, _| {
        seen.lock().unwrap().push((message.queue(), message.offset().get()));
        Ok(Outcome::Done)
    });
    let member = builder(config).start(listener).unwrap();
    for queue in &group.queues {
        let end = group.client.max_offset(*queue).unwrap();
        until_so("the queue is committed", || {
            group.client.committed("g", *queue).unwrap() == Some(end.into())
        });
    }
    member.stop_gracefully(STOP).unwrap();
    let calls = calls.lock().unwrap();
    let mut offsets: Vec<_> =
        calls.iter().filter(|call| call.0 == group.queues[0]).map(|call| call.1).collect();
    offsets.sort_unstable();
    offsets
}

#[test]
fn the_next_owner_delivers_new_messages_below_the_committed_offset() {
    // Nothing is kept if the topic was recreated. A record also counts once its list has expired.
    for (kept, downtime_ms) in [(0, 0), (0, HOUR_MS), (1, 0)] {
        let (cluster, group, config) = local();
        let config = config.state_topic("state");
        group.run(&config);
        refill(&cluster, kept);
        member::on_broker(&cluster, |broker| broker.clock_ahead_ms = downtime_ms);
        assert_eq!(delivered(&group, &config), Vec::from_iter(kept as u64..8), "{downtime_ms}");
    }
}

#[test]
fn an_owner_that_never_pulls_leaves_the_check_to_the_next() {
    const PULL: i32 = 11;
    let (cluster, group, config) = local();
    let config = config.state_topic("state");
    group.run(&config);
    refill(&cluster, 0);
    cluster.trap(|_, code, fields| {
        let is_own = code == PULL && fields["consumerGroup"] == "g";
        is_own.then_some(What::Ignore)
    });
    let member = group.start(&config);
    until_so("it reads both queues", || {
        member.metrics().queues.iter().filter(|queue| queue.epoch.is_some()).count() == 2
    });
    member.stop(STOP).unwrap();
    cluster.trap(|_, _, _| None);
    assert_eq!(delivered(&group, &config), Vec::from_iter(0..8));
}

#[test]
fn the_last_commit_of_a_revoked_queue_names_its_last_message() {
    let (cluster, group, config) = local();
    group.deploy(&config.state_topic("state"));
    let mut lists = records(&cluster, "a", "state");
    lists.retain(|record| record["body"]["metadata"].as_str().is_some_and(|text| !text.is_empty()));
    assert!(!lists.is_empty());
    for record in lists {
        assert!(record["body"]["last_read"].is_object(), "{record}");
    }
}

#[test]
fn an_intact_queue_resumes_at_the_committed_offset_when_its_list_has_expired() {
    let (cluster, group, config) = local();
    let config = config.state_topic("state");
    group.run(&config);
    member::on_broker(&cluster, |broker| broker.clock_ahead_ms = HOUR_MS);
    // The broker's offset is held back by one.
    assert_eq!(delivered(&group, &config), Vec::from_iter(STUCK - 1..5));
}
