//! Tests that the window of pulls stays within its bounds on memory, requests, bytes and delays.

use keylane::{Consumer, Mode, Outcome, listen};
use keylane_rocketmq::RocketMqSource;
use keylane_source::{LockReply, LockTag, Source, SourceEvent};

use super::*;
use crate::engine::{STOP, until};
use crate::member::commit;

fn all_queues(count: u32) -> Vec<QueueId> {
    (0..count).map(|index| queue("a", index)).collect()
}

/// The requests and the bytes that one pull at a time needs for the first queue, from an offset.
fn sequential_cost(cluster: &Cluster, tags: &[&str], mut from: i64) -> (usize, usize) {
    on_broker(cluster, |broker| {
        let log = &broker.topics["t"][0];
        let limits = (broker.transfer.messages, broker.transfer.bytes);
        let mut requests = 0;
        let mut bytes = 0;
        while from < log.end() {
            let (body, next) = log.read("t", 0, from, limits, tags);
            requests += 1;
            bytes += body.len();
            from = next;
        }
        (requests, bytes)
    })
}

fn pulled_bytes(cluster: &Cluster) -> usize {
    on_broker(cluster, |broker| broker.pulled_bytes)
}

/// Pauses each queue after this many fetches, and returns the number of delivered messages.
fn read_and_pause(member: &mut Member, queues: usize, fetches_each: usize) -> usize {
    let mut fetches: HashMap<QueueId, usize> = HashMap::new();
    let mut paused = 0;
    let mut delivered = 0;
    member.until_so("every queue is paused", |member| {
        for event in std::mem::take(&mut member.events) {
            let SourceEvent::Fetched(fetch) = event else { continue };
            delivered += fetch.messages.len();
            let count = fetches.entry(fetch.queue).or_default();
            *count += 1;
            if *count == fetches_each {
                member.source.pause(fetch.queue);
                paused += 1;
            }
        }
        paused == queues
    });
    member.none("a fetch of a paused queue", |event| matches!(event, SourceEvent::Fetched(_)));
    delivered
}

#[test]
fn a_thousand_lagging_queues_share_the_slots_of_their_broker() {
    let cluster = backlog(Topology::Direct, 1_000, numbered(40));
    on_broker(&cluster, |broker| broker.transfer.messages = 2);
    let mut member = reading(config(&cluster), &all_queues(1_000));
    let delivered = read_and_pause(&mut member, 1_000, 2);
    let pulls = pulls_in_flight_max(&cluster);
    assert!((17..=16 + 64).contains(&pulls), "{pulls} pulls in flight");
    assert!(delivered < 1_000 * 10, "queues were read to their end while others waited");
}

#[test]
fn large_messages_wait_within_one_fetch_per_queue() {
    const MESSAGE: usize = 1 << 20;
    const QUEUES: usize = 20;
    // The engine's byte limit for one of many queues, and for a single queue.
    for fetch_bytes in [64 << 10, 4 << 20] {
        let messages = std::iter::repeat_n(Put::new(vec![b'x'; MESSAGE]), 8);
        let cluster = backlog(Topology::Direct, QUEUES, messages);
        let mut member = reading(config(&cluster), &all_queues(20));
        member.limits.bytes = fetch_bytes;
        let delivered = read_and_pause(&mut member, QUEUES, 2);
        let waiting = pulled_bytes(&cluster) / MESSAGE - delivered;
        assert!(waiting <= QUEUES * fetch_bytes.div_ceil(MESSAGE), "{waiting} messages wait");
        let pulls = pulls_in_flight_max(&cluster);
        assert!(pulls <= if fetch_bytes < MESSAGE { 16 } else { 32 }, "{pulls} pulls in flight");
    }
}

#[test]
fn a_paused_queue_holds_at_most_one_fetch() {
    let cluster = backlog(Topology::Direct, 1, numbered(20_000));
    let mut member = reading(config(&cluster), &[queue("a", 0)]);
    let delivered = read_and_pause(&mut member, 1, 12);
    let requested = cluster.count("a", PULL) * TransferLimits::IN_MEMORY.messages;
    assert!(requested - delivered <= FETCH.messages, "{requested} requested, {delivered} taken");
}

#[test]
fn idle_queues_and_light_traffic_send_one_pull_per_response() {
    for topology in Topology::ALL {
        // The backlog opens the window first.
        let cluster = backlog(topology, 1, numbered(640));
        let config = config(&cluster).hold(Duration::from_secs(60));
        let mut member = reading(config, &[queue("a", 0)]);
        expect_offsets(&mut member, 0..640);
        let mut pulls = 640 / 32 + 1;
        for offset in 640..650 {
            member.until_so("a long poll", |_| cluster.count("a", PULL) >= pulls);
            cluster.put("a", "t", 0, Put::new("live"));
            expect_offsets(&mut member, [offset]);
            pulls += 1;
        }
        member.until_so("a long poll", |_| cluster.count("a", PULL) >= pulls);
        member.none("a fetch", |event| matches!(event, SourceEvent::Fetched(_)));
        assert_eq!(cluster.count("a", PULL), pulls, "{topology:?}");
    }
}

#[test]
fn a_slow_listener_causes_no_extra_pulls() {
    // A response that a busy machine delays is slower than the listener, and rightly opens the
    // window. That can only add pulls, so one run without any is the proof.
    for tags in [&[][..], &["wanted"]] {
        assert!((0..4).any(|_| extra_pulls_with_slow_listener(tags) == 0), "{tags:?}");
    }
}

fn extra_pulls_with_slow_listener(tags: &[&str]) -> usize {
    let count = if tags.is_empty() { 640 } else { 12_800 };
    let cluster = backlog(Topology::Direct, 1, tagged(count));
    let config = unsubscribed(&cluster).subscribe("t", *tags.first().unwrap_or(&"*"));
    let listener = listen::each(|_, _| {
        std::thread::sleep(Duration::from_millis(4));
        Ok(Outcome::Done)
    });
    // This mode parks nothing, so the limit pauses the queue.
    let builder = Consumer::in_mode(Mode::QueueLocked, RocketMqSource::new(config).unwrap());
    let consumer = builder.shards(1).in_flight_max(64).start(listener).unwrap();
    let wanted = (0..count).filter(|number| tags.is_empty() || is_wanted(*number)).count();
    until("everything is handled", || match consumer.metrics().succeeded {
        handled if handled == wanted as u64 => Ok(()),
        handled => Err(handled.to_string()),
    });
    consumer.stop(STOP).unwrap();
    // With a filter, pulls overlap until the engine's pauses have shown that the listener is
    // slow. By then the window can have read a whole fetch ahead, which is about 5,000 offsets.
    let end = i64::try_from(count).unwrap();
    let settled = if tags.is_empty() { 0 } else { 8_000 };
    let state = cluster.state();
    let pulls = state.seen.iter().filter(|(_, code, _)| *code == PULL);
    let offsets = pulls.map(|(_, _, pull)| pull["queueOffset"].parse().unwrap());
    // Ignore long polls and the checks that read the queue's last message again.
    let offsets: Vec<i64> = offsets.filter(|at| (settled..end - 1).contains(at)).collect();
    drop(state);
    println!("{offsets:?}");
    offsets.len().abs_diff(sequential_cost(&cluster, tags, offsets[0]).0)
}

#[test]
fn an_unfiltered_backlog_takes_at_most_a_tenth_more_than_its_bytes() {
    let similar = |number| 9_000 + scatter(number, 2_000);
    let mixed = |number| if scatter(number, 40) == 0 { 200_000 } else { 100 };
    let sizes: [(&str, &dyn Fn(usize) -> u64); 3] =
        [("equal", &|_| 200), ("similar", &similar), ("mixed", &mixed)];
    for (name, size) in sizes {
        let put = |number| Put::new(vec![b'x'; size(number).try_into().unwrap()]);
        let cluster = backlog(Topology::Direct, 1, (0..3_000).map(put));
        expect_offsets(&mut reading(config(&cluster), &[queue("a", 0)]), 0..3_000);
        let ratio = pulled_bytes(&cluster) as f64 / sequential_cost(&cluster, &[], 0).1 as f64;
        println!("{name}: {ratio:.3} of the bytes");
        assert!(ratio <= 1.1 && pulls_in_flight_max(&cluster) > 1, "{name}: {ratio:.2}");
    }
}

#[test]
fn a_filtered_backlog_takes_at_most_twice_its_bytes() {
    let in_bursts = |number: usize| number % 1_000 < 100;
    let filters: [(&str, &dyn Fn(usize) -> bool); 2] =
        [("scattered", &is_wanted), ("in bursts", &in_bursts)];
    for (name, selects) in filters {
        let tag = |number| if selects(number) { "wanted" } else { "other" };
        let messages = (0..40_000).map(|number| Put::new("body").with("TAGS", tag(number)));
        let cluster = backlog(Topology::Direct, 1, messages);
        let config = unsubscribed(&cluster).subscribe("t", "wanted");
        let wanted = (0..40_000).filter(|number| selects(*number));
        expect_offsets(&mut reading(config, &[queue("a", 0)]), wanted);
        let stored = sequential_cost(&cluster, &["wanted"], 0).1;
        let ratio = pulled_bytes(&cluster) as f64 / stored as f64;
        println!("{name}: {ratio:.3} of the bytes");
        assert!(ratio <= 2.0, "{name}: {ratio:.2}");
    }
}

#[test]
fn live_messages_commits_and_locks_do_not_wait_behind_a_backlog() {
    for topology in Topology::ALL {
        let cluster = backlog(topology, 2, numbered(3_000));
        on_broker(&cluster, |broker| broker.topics.get_mut("t").unwrap()[1].messages.clear());
        trap_pulls(&cluster, |pull| (pull["queueOffset"] == "320").then_some(What::Block));
        let (lagging, live) = (queue("a", 0), queue("a", 1));
        let mut member = reading(config(&cluster), &[lagging, live]);
        expect_offsets(&mut member, 0..320);
        member.until_so("the response blocks its connection", |_| {
            let state = cluster.state();
            state.seen.iter().any(|(_, code, pull)| *code == PULL && pull["queueOffset"] == "320")
        });

        cluster.put("a", "t", 1, Put::new("live"));
        assert_eq!(member.read(1)[&live], ["live"]);
        member.source.commit(commit(lagging, 320, 1));
        member.commit_result().1.unwrap();
        member.source.locks().unwrap().acquire(&[lagging], LockTag(1));
        assert!(matches!(member.lock_reply().1, LockReply::Held));

        cluster.change(|state| state.is_unblocked = true);
        expect_offsets(&mut member, 320..3_000);
    }
}
