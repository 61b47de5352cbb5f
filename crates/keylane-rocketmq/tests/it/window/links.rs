//! Tests backlogs and bursts on a narrow link, and through a proxy with few connections.

use keylane_source::{LockReply, LockTag, Source, SourceEvent};

use super::*;
use crate::broker::proxy::PROXY;

fn queues(count: u32) -> Vec<QueueId> {
    (0..count).map(|index| queue("a", index)).collect()
}

fn sized(bytes: usize, count: usize) -> impl Iterator<Item = Put> {
    std::iter::repeat_n(Put::new(vec![b'x'; bytes]), count)
}

/// Reads this many messages, and asserts that no request has failed meanwhile.
fn read_without_errors(member: &mut Member, count: usize) {
    member.read(count);
    let is_error = |event: &&SourceEvent| match event {
        SourceEvent::QueueError { .. } => true,
        SourceEvent::Lock { reply, .. } => !matches!(reply, LockReply::Held),
        _ => false,
    };
    assert_eq!(format!("{:?}", member.events.iter().find(is_error)), "None");
    assert_eq!(member.status(), "working");
}

#[test]
fn a_backlog_passes_a_narrow_link_once_and_keeps_its_locks() {
    for topology in Topology::ALL {
        // A response takes 0.2 s, so 16 of them would exceed the timeout.
        let cluster = backlog(topology, 24, sized(8_000, 64));
        cluster.state().bandwidth = Some(1_250_000);
        let config = config(&cluster).call_timeout(Duration::from_secs(3));
        let mut member = reading(config, &queues(24));
        member.until_so("it pulls", |_| cluster.count("a", PULL) > 4);
        member.source.locks().unwrap().acquire(&queues(24), LockTag(1));
        read_without_errors(&mut member, 24 * 64);
        let pulled = on_broker(&cluster, |broker| broker.pulled_bytes);
        assert!(pulled < 24 * 64 * 8_000 / 10 * 11, "{topology:?}: {pulled} bytes");
    }
}

#[test]
fn a_live_queue_does_not_wait_for_a_turn_of_every_lagging_queue() {
    for topology in Topology::ALL {
        let cluster = backlog(topology, 25, sized(8_000, 200));
        on_broker(&cluster, |broker| broker.topics.get_mut("t").unwrap()[24].messages.truncate(1));
        cluster.state().bandwidth = Some(1_000_000);
        let config = config(&cluster).call_timeout(Duration::from_secs(3));
        let mut member = reading(config, &queues(25));
        let mut full_responses = 0;
        loop {
            let fetch = member.fetch();
            if fetch.queue == queue("a", 24) {
                break;
            }
            full_responses += usize::from(fetch.messages.len() > 1);
        }
        assert!(full_responses < 20, "{topology:?}: {full_responses}");
    }
}

#[test]
fn a_message_that_takes_longer_than_the_timeout_arrives() {
    for topology in Topology::ALL {
        let cluster = backlog(topology, 1, sized(1_000_000, 1));
        cluster.state().bandwidth = Some(200_000);
        let config = config(&cluster).call_timeout(Duration::from_secs(3));
        read_without_errors(&mut reading(config, &queues(1)), 1);
    }
}

#[test]
fn a_burst_of_large_messages_passes_a_narrow_link_once_and_keeps_its_locks() {
    let cluster = backlog(Topology::Direct, 16, sized(0, 0));
    // The long polls' responses take 6.4 s together, which exceeds the timeout.
    cluster.state().bandwidth = Some(1_250_000);
    let config = config(&cluster).call_timeout(Duration::from_secs(3));
    let config = config.hold(Duration::from_secs(60)).check_every(Duration::from_millis(1_800));
    let mut member = reading(config, &queues(16));
    member.until_so("all wait", |_| (0..16).all(|index| cluster.holds_pull("a", index)));
    on_broker(&cluster, |broker| {
        for log in broker.topics.get_mut("t").unwrap() {
            log.messages.extend(sized(500_000, 1).map(Some));
        }
    });
    member.read(1);
    member.source.locks().unwrap().acquire(&queues(16), LockTag(1));
    read_without_errors(&mut member, 15);
    let pulled = on_broker(&cluster, |broker| broker.pulled_bytes);
    assert!(pulled < 17 * 500_000, "{pulled} bytes");
}

#[test]
fn a_batch_for_each_idle_queue_passes_the_proxy() {
    let cluster = backlog(Topology::Proxied, 24, sized(0, 0));
    cluster.state().bandwidth = Some(10_000_000);
    let mut member = reading(config(&cluster).hold(Duration::from_secs(60)), &queues(24));
    member.until_so("all wait", |_| (0..24).all(|index| cluster.holds_pull("a", index)));
    let before = cluster.count("a", PULL);
    on_broker(&cluster, |broker| {
        for log in broker.topics.get_mut("t").unwrap() {
            log.messages.extend(sized(2_000, 30).map(Some));
        }
    });
    read_without_errors(&mut member, 24 * 30);
    // Each queue pulls the rest of its batch, finds no further one, and waits again.
    member.until_so("all wait again", |_| cluster.count("a", PULL) >= before + 3 * 24);
    member.none("a fetch", |event| matches!(event, SourceEvent::Fetched(_)));
    assert_eq!(cluster.count("a", PULL), before + 3 * 24);
}

#[test]
fn heavy_live_traffic_is_pulled_within_the_budget() {
    let cluster = backlog(Topology::Direct, 1, sized(0, 0));
    let mut member = reading(config(&cluster).hold(Duration::from_secs(60)), &queues(1));
    member.until_so("it waits", |_| cluster.holds_pull("a", 0));
    for bytes in [100, 10_000] {
        cluster.state().seen.clear();
        on_broker(&cluster, |broker| {
            broker.topics.get_mut("t").unwrap()[0].messages.extend(sized(bytes, 4).map(Some));
        });
        member.read(4);
        member.until_so("it waits again", |_| cluster.holds_pull("a", 0));
        assert_eq!(cluster.count("a", PULL), if bytes == 100 { 1 } else { 2 });
    }
}

#[test]
fn many_busy_queues_on_a_fast_link_do_not_wait_for_each_other() {
    let cluster = backlog(Topology::Direct, 100, sized(0, 0));
    let began = std::time::Instant::now();
    let mut member = reading(config(&cluster).hold(Duration::from_secs(60)), &queues(100));
    member.until_so("all wait", |_| (0..100).all(|index| cluster.holds_pull("a", index)));
    // After a response that a busy machine has delayed, the link counts as slow for ten seconds.
    if began.elapsed() > Duration::from_millis(500) {
        let fast_at = began + began.elapsed() + Duration::from_secs(10);
        member.until_so("the link counts as fast", |_| std::time::Instant::now() > fast_at);
    }
    // Ignore the pulls that follow each burst, and count them.
    trap_pulls(&cluster, |pull| (pull["queueOffset"] == "2").then_some(What::Ignore));
    cluster.state().seen.clear();
    on_broker(&cluster, |broker| {
        for log in broker.topics.get_mut("t").unwrap() {
            log.messages.extend(sized(10_000, 2).map(Some));
        }
    });
    member.until_so("each queue pulls again", |_| cluster.count("a", PULL) == 100);
}

#[test]
fn pulls_share_the_connections_that_a_proxy_admits_and_leave_some() {
    let cluster = backlog(Topology::Proxied, 16, numbered(640));
    cluster.state().brokers.get_mut(PROXY).unwrap().connections_max = Some(8);
    let mut member = reading(config(&cluster), &queues(16));
    read_without_errors(&mut member, 16 * 640);
    member.until_so("connections are left", |_| cluster.open_connections(PROXY).len() <= 5);
}

#[test]
fn a_proxy_that_admits_one_connection_is_named_as_the_cause() {
    let cluster = backlog(Topology::Proxied, 1, numbered(10));
    cluster.state().brokers.get_mut(PROXY).unwrap().connections_max = Some(1);
    let mut member = reading(config(&cluster), &queues(1));
    let (_, error) = member.queue_error();
    assert!(error.contains("connection limit") && !error.contains("TLS"), "{error}");
}
