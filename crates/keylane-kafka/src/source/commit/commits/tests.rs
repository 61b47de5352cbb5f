//! The commits of a source on the mock cluster.

use keylane_source::{CommitTag, FetchLimits, Output, Source, Watermark};
use rdkafka::mocking::MockCluster;

use super::*;
use crate::KafkaSource;
use crate::config::Options;
use crate::event_hubs::COMMIT_PAUSE;

#[test]
fn back_to_back_commits_keep_to_the_rate_of_event_hubs() {
    let cluster = MockCluster::new(1).unwrap();
    cluster.create_topic("t", 1, 1).unwrap();
    let builder = KafkaSource::builder(cluster.bootstrap_servers(), "g").assign([("t", 0)]);
    let options = Options { commit_pause: COMMIT_PAUSE, ..builder.options().unwrap() };
    let producer = crate::KafkaProducer::builder("localhost:1");
    let outputs = crate::config::OutputSettings { producer, exactly_once: None };
    let mut source = KafkaSource::open(&builder.client_config(), options, None, outputs).unwrap();
    let (start, limits) = (Instant::now(), FetchLimits::new(1, 1));
    let (mut stored_at, mut events) = (Vec::new(), Vec::new());
    while stored_at.len() < 6 {
        assert!(start.elapsed() < Duration::from_secs(60), "{stored_at:?}");
        _ = source.poll(limits, Duration::from_secs(1), &mut events);
        for event in events.drain(..) {
            match &event {
                SourceEvent::Assigned { .. } => {}
                SourceEvent::CommitResult { result: Ok(()), .. } => stored_at.push(start.elapsed()),
                _ => continue,
            }
            let (queue, offset) = (event.queue(), stored_at.len() as u64);
            let watermark = Watermark::new(offset).unwrap();
            source.commit(Commit::new(queue, watermark, String::new(), CommitTag(offset)));
        }
    }
    // Five pauses lie between the first request and the last.
    assert!(stored_at[5] >= Duration::from_millis(1_250), "{stored_at:?}");
}

#[test]
fn a_commit_that_becomes_overdue_during_a_reassignment_is_reported_after_it() {
    let cluster = MockCluster::new(1).unwrap();
    cluster.create_topic("t", 1, 1).unwrap();
    let builder = KafkaSource::builder(cluster.bootstrap_servers(), "g").assign([("t", 0)]);
    let (mut source, queue) = (builder.build().unwrap(), QueueId::new("t", 0));
    let (start, limits) = (Instant::now(), FetchLimits::new(1, 1));
    while source.queues.get(queue).is_none() {
        assert!(start.elapsed() < Duration::from_secs(60), "it is not assigned");
        _ = source.poll(limits, Duration::from_secs(1), &mut Vec::new());
    }
    let commit = Commit::new(queue, Watermark::ZERO, String::new(), CommitTag(1));
    let unanswered = Request::Commits(vec![source.pending(commit)]);
    source.requests.register(unanswered);

    let mut now = Instant::now();
    let mut reports_in = |phase| {
        source.queues.get_mut(queue).unwrap().phase = phase;
        now += Duration::from_secs(1);
        source.check_progress(now);
        source
            .outbox
            .drain()
            .any(|it| matches!(it, SourceEvent::QueueStatus { problem: Some(_), .. }))
    };
    assert!(!(0..20).any(|_| reports_in(Phase::LookingUp)), "the engine does not have it yet");
    assert!(reports_in(Phase::Open));
}

#[test]
fn a_subscriber_without_a_generation_starts_no_transaction() {
    let cluster = MockCluster::new(1).unwrap();
    let builder = KafkaSource::builder(cluster.bootstrap_servers(), "g").subscribe(["t"]);
    let mut source = builder.exactly_once().build().unwrap();
    let queue = QueueId::new("t", 0);
    source.queues.insert(queue);
    source.queues.get_mut(queue).unwrap().phase = Phase::Open;
    let commit = Commit::new(queue, Watermark::ZERO, String::new(), CommitTag(1));
    source.transactions().unwrap().commit(commit, vec![Output::to("t")]);
    source.send_requests(Instant::now());
    let events: Vec<_> = source.outbox.drain().collect();
    let [SourceEvent::CommitResult { result: Err(error), .. }] = &events[..] else {
        panic!("{events:?}")
    };
    assert!(error.to_string().ends_with("this member has left the group"), "{error}");
}
