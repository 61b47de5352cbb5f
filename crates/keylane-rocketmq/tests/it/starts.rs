//! Tests the start positions of a topic that the group has never read.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use keylane::{Consumer, Outcome, StartFrom, listen};
use keylane_rocketmq::RocketMqSource;
use keylane_source::{Committed, QueueId, ResetCause, SeekTo, Source, SourceEvent};
use keylane_testkit::wait;

use crate::broker::{Cluster, Fault, Put, What};
use crate::member::{Member, at, config, on_broker, queue};

/// The code of `LOCK_BATCH_MQ`.
const LOCK: i32 = 41;

/// Four queues, with ten messages each.
fn cluster() -> (Cluster, Vec<QueueId>) {
    let cluster = Cluster::start(&["a"]);
    cluster.topic("a", "t", 4);
    for index in 0..4 {
        fill(&cluster, index);
    }
    (cluster, (0..4).map(|index| queue("a", index)).collect())
}

fn fill(cluster: &Cluster, index: usize) {
    for _ in 0..10 {
        cluster.put("a", "t", index, Put::new("x"));
    }
}

fn stored(cluster: &Cluster) -> Vec<Option<i64>> {
    (0..4).map(|index| cluster.committed("a", "g", "t", index)).collect()
}

/// Settles the start of a queue. Returns its offset, or the reason why that is not known yet.
fn settle(member: &mut Member, id: QueueId, start: SeekTo) -> Result<u64, String> {
    member.source.settle_start(id, start);
    member.until("look-up", |event| match event {
        SourceEvent::LookedUp { queue, committed, .. } if *queue == id => Some(match committed {
            Committed::At { watermark, .. } => Ok(watermark.get()),
            Committed::Failed(error) => Err(error.to_string()),
            other => panic!("{other:?}"),
        }),
        _ => None,
    })
}

#[test]
fn the_first_queues_member_settles_the_start_for_all() {
    let (cluster, queues) = cluster();
    let mut first = Member::join(config(&cluster).client_id("m1"));
    first.assigned(4);
    let mut second = Member::join(config(&cluster).client_id("m2"));
    second.assigned(2);
    let error = settle(&mut second, queues[2], SeekTo::Latest).unwrap_err();
    let expected =
        "resolve the start position of group g for t: waiting for the owner of t@a/0 to resolve it";
    assert_eq!(error, expected);
    assert_eq!(stored(&cluster), [None; 4]);
    assert_eq!(settle(&mut first, queues[0], SeekTo::Latest), Ok(10));
    assert_eq!(stored(&cluster), [Some(10); 4]);
    // Messages that arrive after the start was settled are not skipped, whoever reads the queue.
    fill(&cluster, 2);
    assert_eq!(settle(&mut second, queues[2], SeekTo::Latest), Ok(10));
}

/// The engine requests a queue's start once it has the lock and the lookup, so the queues' requests
/// come in any order.
#[test]
fn a_member_does_not_report_that_it_waits_for_itself() {
    let (cluster, queues) = cluster();
    let mut member = Member::join(config(&cluster));
    member.assigned(4);
    member.source.settle_start(queues[2], SeekTo::Latest);
    // This starts an attempt without the first queue.
    member.poll();
    assert_eq!(settle(&mut member, queues[0], SeekTo::Latest), Ok(10));
    let committed = member.until("the other queue's look-up", |event| match event {
        SourceEvent::LookedUp { queue, committed, .. } if *queue == queues[2] => {
            Some(committed.clone())
        }
        _ => None,
    });
    let is_at_end = matches!(committed, Committed::At { watermark, .. } if watermark.get() == 10);
    assert!(is_at_end, "{committed:?}");
}

/// This happens when a killed member still holds the first queue's lock.
#[test]
fn a_first_queue_that_does_not_start_is_reported_after_all() {
    let (cluster, queues) = cluster();
    let mut member = Member::join(config(&cluster));
    member.assigned(4);
    let error = settle(&mut member, queues[2], SeekTo::Latest).unwrap_err();
    assert!(error.ends_with("waiting for the owner of t@a/0 to resolve it"), "{error}");
    assert_eq!(stored(&cluster), [None; 4]);
}

#[test]
fn a_queue_that_is_added_later_begins_at_its_first_message() {
    let (cluster, queues) = cluster();
    let mut member = Member::join(config(&cluster));
    member.assigned(4);
    assert_eq!(settle(&mut member, queues[0], SeekTo::Latest), Ok(10));
    assert!(member.close().1.is_ok());
    // Add a queue while no member runs.
    cluster.change(|state| {
        let topic = state.brokers.get_mut("a").unwrap().topics.get_mut("t").unwrap();
        topic.push(crate::broker::Log::default());
    });
    fill(&cluster, 4);
    let mut member = Member::join(config(&cluster));
    member.assigned(5);
    assert_eq!(settle(&mut member, queue("a", 4), SeekTo::Latest), Ok(0));
}

#[test]
fn a_topic_that_was_read_without_its_first_queue_begins_there_at_its_first_message() {
    let (cluster, queues) = cluster();
    cluster.change(|state| {
        let broker = state.brokers.get_mut("a").unwrap();
        broker.offsets.insert(("g".to_owned(), "t".to_owned(), 3), 4);
    });
    let mut member = Member::join(config(&cluster));
    member.assigned(4);
    assert_eq!(settle(&mut member, queues[0], SeekTo::Latest), Ok(0));
    assert_eq!(stored(&cluster), [Some(0), Some(0), Some(0), Some(4)]);
}

#[test]
fn a_start_that_could_not_be_stored_everywhere_is_not_settled() {
    let (cluster, queues) = cluster();
    let mut member = Member::join(config(&cluster));
    member.assigned(4);
    cluster.fault("a", 30, 1, What::Refuse(1));
    let error = settle(&mut member, queues[0], SeekTo::Latest).unwrap_err();
    assert!(error.contains("GET_MAX_OFFSET of t@a/"), "{error}");
    assert_eq!(stored(&cluster), [None; 4]);
    assert_eq!(settle(&mut member, queues[0], SeekTo::Latest), Ok(10));
}

#[test]
fn a_partly_stored_start_is_completed_with_the_same_positions() {
    let (cluster, queues) = cluster();
    let mut member = Member::join(config(&cluster));
    member.assigned(4);
    let fault = Fault { broker: "a", code: 15, queue: Some(2), times: 1, what: What::Refuse(1) };
    cluster.state().faults.push(fault);
    settle(&mut member, queues[0], SeekTo::Latest).unwrap_err();
    fill(&cluster, 1);
    assert_eq!(settle(&mut member, queues[0], SeekTo::Latest), Ok(10));
    assert_eq!(stored(&cluster), [Some(10); 4]);
}

/// Calls `attempt` about once a second, for longer than a member waits for the first queue's owner.
fn outlast_the_wait_for_the_owner(mut attempt: impl FnMut()) {
    for _ in 0..31 {
        attempt();
        std::thread::sleep(Duration::from_secs(1));
    }
}

#[test]
#[ignore = "long: cargo xtask ci --only scenarios"]
fn a_long_fault_at_the_first_start_replays_no_queue() {
    let (cluster, queues) = cluster();
    let mut member = Member::join(config(&cluster));
    member.assigned(4);
    cluster.fault("a", 30, usize::MAX, What::Refuse(1));
    outlast_the_wait_for_the_owner(|| {
        settle(&mut member, queues[0], SeekTo::Latest).unwrap_err();
        settle(&mut member, queues[2], SeekTo::Latest).unwrap_err();
    });
    cluster.state().faults.clear();
    let early = settle(&mut member, queues[2], SeekTo::Latest);
    let first = settle(&mut member, queues[0], SeekTo::Latest);
    assert_eq!((first, stored(&cluster)), (Ok(10), vec![Some(10); 4]), "after {early:?}");
}

#[test]
#[ignore = "long: cargo xtask ci --only scenarios"]
fn a_first_queue_that_starts_late_settles_the_start_for_all() {
    let (cluster, queues) = cluster();
    let mut member = Member::join(config(&cluster));
    member.assigned(4);
    settle(&mut member, queues[2], SeekTo::Latest).unwrap_err();
    outlast_the_wait_for_the_owner(|| ());
    assert_eq!(settle(&mut member, queues[0], SeekTo::Latest), Ok(10));
    assert_eq!(stored(&cluster), [Some(10); 4]);
}

#[test]
#[ignore = "long: cargo xtask ci --only scenarios"]
fn a_queue_starts_alone_if_the_first_queues_owner_never_settles_the_start() {
    let (cluster, queues) = cluster();
    let mut member = Member::join(config(&cluster));
    member.assigned(4);
    settle(&mut member, queues[2], SeekTo::Latest).unwrap_err();
    outlast_the_wait_for_the_owner(|| drop(settle(&mut member, queues[2], SeekTo::Latest)));
    assert_eq!(settle(&mut member, queues[2], SeekTo::Latest), Ok(10));
    assert_eq!(settle(&mut member, queues[3], SeekTo::Latest), Ok(10));
    assert_eq!(stored(&cluster), [None, None, Some(10), Some(10)]);
}

#[test]
#[ignore = "long: cargo xtask ci --only scenarios"]
fn a_wait_that_has_ended_does_not_shorten_a_later_one() {
    let (cluster, queues) = cluster();
    let mut member = Member::join(config(&cluster));
    member.assigned(4);
    settle(&mut member, queues[2], SeekTo::Latest).unwrap_err();
    outlast_the_wait_for_the_owner(|| ());
    let error = settle(&mut member, queues[3], SeekTo::Latest).unwrap_err();
    assert!(error.ends_with("waiting for the owner of t@a/0 to resolve it"), "{error}");
}

#[test]
#[ignore = "long: cargo xtask ci --only scenarios"]
fn a_broker_that_keeps_failing_does_not_stall_the_start_on_the_others() {
    // The requests for a queue's end, to commit, and for the committed offset. Without the last, the
    // group may have read the topic, and the healthy broker may be new.
    std::thread::scope(|scope| {
        for (code, start) in [(30, 10), (15, 10), (14, 0)] {
            scope.spawn(move || start_beside_a_broker_that_refuses(code, start));
        }
    });
}

/// Two brokers: "a" with four queues and "b" with one, each with ten messages.
fn two_brokers() -> Cluster {
    let cluster = Cluster::start(&["a", "b"]);
    cluster.topic("a", "t", 4);
    cluster.topic("b", "t", 1);
    for index in 0..4 {
        fill(&cluster, index);
    }
    for _ in 0..10 {
        cluster.put("b", "t", 0, Put::new("x"));
    }
    cluster
}

fn start_beside_a_broker_that_refuses(code: i32, start: u32) {
    let cluster = two_brokers();
    let mut member = Member::join(config(&cluster));
    member.assigned(5);
    cluster.fault("b", code, usize::MAX, What::Refuse(1));
    settle(&mut member, queue("a", 0), SeekTo::Latest).unwrap_err();
    outlast_the_wait_for_the_owner(|| drop(settle(&mut member, queue("a", 0), SeekTo::Latest)));
    assert_eq!(settle(&mut member, queue("a", 0), SeekTo::Latest), Ok(start.into()));
    assert_eq!(stored(&cluster), [Some(start.into()); 4]);
    cluster.state().faults.clear();
    assert_eq!(settle(&mut member, queue("b", 0), SeekTo::Latest), Ok(0));
}

#[test]
#[ignore = "long: cargo xtask ci --only scenarios"]
fn the_other_brokers_start_while_that_of_the_first_queue_fails() {
    let cluster = two_brokers();
    let mut member = Member::join(config(&cluster));
    member.assigned(5);
    cluster.fault("a", 30, usize::MAX, What::Refuse(1));
    outlast_the_wait_for_the_owner(|| drop(settle(&mut member, queue("a", 0), SeekTo::Latest)));
    assert_eq!(cluster.committed("b", "g", "t", 0), Some(10));
    // The remaining queues skip nothing of what they have received meanwhile.
    assert_eq!(settle(&mut member, queue("a", 0), SeekTo::Latest), Ok(0));
}

#[test]
#[ignore = "long: cargo xtask ci --only scenarios"]
fn an_added_broker_skips_nothing_if_its_first_queue_does_not_start() {
    let cluster = two_brokers();
    cluster.change(|state| {
        let broker = state.brokers.get_mut("b").unwrap();
        broker.offsets.insert(("g".to_owned(), "t".to_owned(), 0), 4);
    });
    let mut member = Member::join(config(&cluster));
    member.assigned(5);
    outlast_the_wait_for_the_owner(|| drop(settle(&mut member, queue("a", 2), SeekTo::Latest)));
    assert_eq!(settle(&mut member, queue("a", 2), SeekTo::Latest), Ok(0));
}

#[test]
#[ignore = "long: cargo xtask ci --only scenarios"]
fn a_partly_stored_start_keeps_its_positions_through_an_outage() {
    let (cluster, queues) = cluster();
    let mut member = Member::join(config(&cluster));
    member.assigned(4);
    let fault = Fault { broker: "a", code: 15, queue: Some(0), times: 1, what: What::Refuse(1) };
    cluster.state().faults.push(fault);
    settle(&mut member, queues[0], SeekTo::Latest).unwrap_err();
    fill(&cluster, 0);
    outlast_the_wait_for_the_owner(|| ());
    assert_eq!(settle(&mut member, queues[0], SeekTo::Latest), Ok(10));
}

#[test]
fn the_retry_topic_is_never_skipped() {
    let (cluster, _) = cluster();
    let mut member = Member::join(config(&cluster).retries(true));
    member.assigned(5);
    let retry = QueueId::on_broker("%RETRY%g", "a", 0);
    cluster.put("a", "%RETRY%g", 0, Put::new("again"));
    assert_eq!(settle(&mut member, retry, SeekTo::Latest), Ok(0));
}

/// Denies the requests that need GET on the topic, as brokers do since 5.3.
fn deny_get(cluster: &Cluster) {
    for code in [29, 30, 31] {
        cluster.fault("a", code, usize::MAX, What::Refuse(16));
    }
}

#[test]
fn the_first_message_is_found_without_get() {
    let (cluster, queues) = cluster();
    deny_get(&cluster);
    on_broker(&cluster, |a| a.topics.get_mut("t").unwrap()[1].trim(7));
    let mut member = Member::reading(config(&cluster), &queues[..2]);
    let read = member.read(13);
    assert_eq!((read[&queues[0]].len(), read[&queues[1]].len()), (10, 3));
    member.none("a reset", |event| matches!(event, SourceEvent::Reset { .. }));
    assert_eq!(member.status(), "working");
}

#[test]
fn the_end_is_found_without_get() {
    let (cluster, queues) = cluster();
    deny_get(&cluster);
    on_broker(&cluster, |a| a.topics.get_mut("t").unwrap()[1].trim(7));
    let mut member = Member::join(config(&cluster));
    member.assigned(4);
    assert_eq!(settle(&mut member, queues[0], SeekTo::Latest), Ok(10));
    assert_eq!(stored(&cluster), [Some(10); 4]);
    fill(&cluster, 0);
    member.source.seek(queues[0], SeekTo::Latest);
    assert_eq!(member.fetch().position, at(20));
}

#[test]
fn a_reset_that_the_search_for_the_first_message_receives_is_followed() {
    let (cluster, queues) = cluster();
    deny_get(&cluster);
    on_broker(&cluster, |a| a.resets.insert(("g".into(), "t".into(), 0), 3));
    let mut member = Member::reading(config(&cluster), &queues[..1]);
    assert!(matches!(member.reset(), ResetCause::Moved { to, .. } if to == at(3)));
}

/// Returns the start that `Latest` resolves to for a topic that appears after the member has
/// started. Its first queue has two messages of this age.
fn start_of_late_topic(age_ms: i64) -> Result<u64, String> {
    let cluster = Cluster::start(&["a"]);
    let mut member = Member::join(config(&cluster));
    member.until_so("it is missing", |member| member.status().contains("knows topic t"));
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis();
    let put = Put { stored_ms: i64::try_from(now).unwrap() - age_ms, ..Put::new("x") };
    let first = crate::broker::Log { first: 0, messages: vec![Some(put); 2] };
    on_broker(&cluster, |a| a.topics.insert("t".into(), vec![first, Default::default()]));
    member.assigned(2);
    settle(&mut member, queue("a", 0), SeekTo::Latest)
}

#[test]
fn a_topic_that_is_created_after_the_start_begins_at_its_first_message() {
    assert_eq!(start_of_late_topic(0), Ok(0));
    assert_eq!(start_of_late_topic(20_000), Ok(0), "the broker's clock is behind");
}

#[test]
fn an_old_topic_whose_brokers_were_down_at_the_start_is_not_replayed() {
    assert_eq!(start_of_late_topic(3_600_000), Ok(2));
}

#[test]
fn start_positions_are_stored_concurrently_and_the_first_queues_last() {
    let (cluster, queues) = cluster();
    let mut member = Member::join(config(&cluster));
    member.assigned(4);
    let slow = What::Slow(Duration::from_secs(600));
    cluster.state().faults.push(Fault {
        broker: "a",
        code: 15,
        queue: Some(2),
        times: 1,
        what: slow,
    });
    member.source.settle_start(queues[0], SeekTo::Latest);
    member.until_so("the others are stored", |_| {
        stored(&cluster) == [None, Some(10), None, Some(10)]
    });
}

#[test]
fn a_backfill_of_a_missing_topic_fails() {
    let cluster = Cluster::start(&["a"]);
    let source = RocketMqSource::new(config(&cluster)).unwrap();
    let builder = Consumer::builder(source).stop_at_end(true);
    let listener = listen::each(|_, _| Ok(Outcome::Done));
    let consumer = builder.stall_after(Duration::from_millis(300)).start(listener).unwrap();
    wait::until("the end", || !consumer.health().live);
    let error = consumer.wait().unwrap_err().to_string();
    assert!(error.contains("cannot reach the end") && error.contains("knows topic t"), "{error}");
}

#[test]
fn latest_skips_nothing_that_is_sent_after_the_start() {
    let (cluster, _) = cluster();
    // The member cannot begin before it has its locks.
    cluster.fault("a", LOCK, 1, What::Slow(Duration::from_millis(500)));
    let source = RocketMqSource::new(config(&cluster)).unwrap();
    let builder = Consumer::builder(source).shards(1).start_from(StartFrom::Latest);
    let consumer = builder.start(listen::each(|_, _| Ok(Outcome::Done))).unwrap();
    for index in 0..4 {
        fill(&cluster, index);
    }
    wait::until("the ends are committed", || stored(&cluster) == [Some(20); 4]);
    assert_eq!(consumer.stop(Duration::from_secs(20)).unwrap().finished, 40);
}
