//! Start decisions, and delayed start commits on the mock cluster.

use keylane_source::{Commit, CommitTag, FetchLimits, Source};
use rdkafka::mocking::MockCluster;
use rdkafka::producer::DefaultProducerContext;
use rdkafka::types::{RDKafkaApiKey, RDKafkaRespErr};

use super::*;
use crate::KafkaSource;

fn queue(index: u32) -> QueueId {
    QueueId::new("t", index)
}

fn start(waiting: &[u32]) -> Start {
    let waiting = waiting.iter().map(|index| (queue(*index), 1)).collect();
    Start {
        topic: "t",
        wanted: SeekTo::Latest,
        requires_offsets: false,
        waiting,
        step: Step::Partitions,
        checked_at: None,
    }
}

#[test]
fn a_topic_that_was_never_read_begins_in_all_partitions_at_once() {
    let none = [(queue(0), -1), (queue(1), -1), (queue(2), -1)];
    let all = vec![queue(0), queue(1), queue(2)];
    assert_eq!(decide(&start(&[0]), &none, true), Decision::Begin(all, SeekTo::Latest));
    assert_eq!(decide(&start(&[1, 2]), &none, false), Decision::Wait);
}

#[test]
fn a_partition_that_was_added_later_begins_at_its_first_message() {
    let some = [(queue(0), 7), (queue(1), 0), (queue(2), -1), (queue(3), -1)];
    for decides in [false, true] {
        let added = Decision::Begin(vec![queue(3)], SeekTo::Earliest);
        assert_eq!(decide(&start(&[3]), &some, decides), added);
    }
}

type Cluster = MockCluster<'static, DefaultProducerContext>;

/// The tag of a simulated slow commit request.
const SLOW: Tag = Tag::MAX;

/// A source of one of the two empty partitions of `t`, and its unread events.
struct Member {
    source: KafkaSource,
    events: Vec<SourceEvent>,
}

impl Member {
    fn of(cluster: &Cluster, partition: u32) -> Self {
        let builder = KafkaSource::builder(cluster.bootstrap_servers(), "g");
        let source = builder.assign([("t", partition)]).build().unwrap();
        let mut member = Self { source, events: Vec::new() };
        member.next(|event| matches!(event, SourceEvent::Assigned { .. }));
        member
    }

    fn until(&mut self, is_done: impl Fn(&Self) -> bool) {
        let deadline = Instant::now() + Duration::from_secs(60);
        while !is_done(self) {
            assert!(Instant::now() < deadline, "{:?}", self.events);
            let (limits, mut events) = (FetchLimits::new(1, 1), Vec::new());
            _ = self.source.poll(limits, Duration::from_millis(10), &mut events);
            self.events.append(&mut events);
        }
    }

    fn next(&mut self, is_wanted: fn(&SourceEvent) -> bool) -> SourceEvent {
        self.until(|member| member.events.iter().any(is_wanted));
        self.events.remove(self.events.iter().position(is_wanted).unwrap())
    }

    /// Returns the result of the next lookup or start.
    fn looked_up(&mut self) -> Result<u64, String> {
        match self.next(|event| matches!(event, SourceEvent::LookedUp { .. })) {
            SourceEvent::LookedUp { committed: Committed::At { watermark, .. }, .. } => {
                Ok(watermark.get())
            }
            other => Err(format!("{other:?}")),
        }
    }

    fn committed(&mut self, partition: u32) -> Result<u64, String> {
        self.source.look_up_committed(queue(partition));
        self.looked_up()
    }

    fn commit(&mut self, partition: u32, offset: u64) {
        let (queue, watermark) = (queue(partition), Watermark::new(offset).unwrap());
        self.source.commit(Commit::new(queue, watermark, String::new(), CommitTag(0)));
        self.next(|event| matches!(event, SourceEvent::CommitResult { result: Ok(()), .. }));
    }

    /// Ends the slow request, late enough for the queued start to be stale.
    fn end_slow_request(&mut self) {
        self.source.committer.on_response(SLOW, Instant::now());
        self.source.send_commits(Instant::now() + TRUST_FOR);
    }
}

/// Returns the owner of partition 0. Its commit that starts both partitions at 0 waits behind a
/// slow request.
fn queued_start() -> (Cluster, Member) {
    let cluster = MockCluster::new(1).unwrap();
    cluster.create_topic("t", 2, 1).unwrap();
    let mut member = Member::of(&cluster, 0);
    member.source.committer.on_request(SLOW);
    member.source.settle_start(queue(0), SeekTo::Earliest);
    member.until(|member| !member.source.offsets.starts.unsent.is_empty());
    (cluster, member)
}

#[test]
fn a_delayed_start_does_not_move_another_members_offset_back() {
    let (cluster, mut member) = queued_start();
    let mut other = Member::of(&cluster, 1);
    other.commit(1, 7);
    member.end_slow_request();
    assert_eq!(member.looked_up(), Ok(0));
    assert_eq!(member.committed(0), Ok(0));
    assert_eq!(other.committed(1), Ok(7));
}

#[test]
fn a_delayed_start_adopts_the_offset_that_was_committed_meanwhile() {
    let (cluster, mut member) = queued_start();
    Member::of(&cluster, 0).commit(0, 4);
    member.end_slow_request();
    assert_eq!(member.looked_up(), Ok(4));
    assert_eq!(member.committed(0), Ok(4));
}

#[test]
fn a_failed_recheck_fails_the_start_and_lets_commits_continue() {
    let (cluster, mut member) = queued_start();
    let denied = RDKafkaRespErr::RD_KAFKA_RESP_ERR_GROUP_AUTHORIZATION_FAILED;
    cluster.request_errors(RDKafkaApiKey::OffsetFetch, &[denied]);
    member.end_slow_request();
    let error = member.looked_up().unwrap_err();
    assert!(error.contains("resolve the start position of group g for t/0"), "{error}");
    member.commit(0, 2);
    assert_eq!(member.committed(0), Ok(2));
}
