//! Where a group begins a topic that it has never read.

use keylane_source::{Committed, QueueId, SeekTo, Source, SourceEvent};

use crate::broker::{Cluster, Fault, Put, What};
use crate::member::{Member, config, queue};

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

/// Settles the start of a queue; where it begins, or why that is not known yet.
fn settle(member: &mut Member, id: QueueId, start: SeekTo) -> Result<u64, String> {
    member.source.settle_start(id, start);
    member.until("look-up", |event| match event {
        SourceEvent::LookedUp { queue, committed } if *queue == id => Some(match committed {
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
    // What came meanwhile is not skipped, whichever member reads the queue.
    fill(&cluster, 2);
    assert_eq!(settle(&mut second, queues[2], SeekTo::Latest), Ok(10));
}

#[test]
fn a_queue_that_is_added_later_begins_at_its_first_message() {
    let (cluster, queues) = cluster();
    let mut member = Member::join(config(&cluster));
    member.assigned(4);
    assert_eq!(settle(&mut member, queues[0], SeekTo::Latest), Ok(10));
    assert!(member.close().1.is_ok());
    // While no member runs.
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
    assert!(error.contains("GET_MAX_OFFSET of t@a/3 at "), "{error}");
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

#[test]
fn the_retry_topic_is_never_skipped() {
    let (cluster, _) = cluster();
    let mut member = Member::join(config(&cluster).retries(true));
    member.assigned(5);
    let retry = QueueId::on_broker("%RETRY%g", "a", 0);
    cluster.put("a", "%RETRY%g", 0, Put::new("again"));
    assert_eq!(settle(&mut member, retry, SeekTo::Latest), Ok(0));
}
