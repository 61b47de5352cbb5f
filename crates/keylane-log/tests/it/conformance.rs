//! Runs the source conformance suite on the log.

#![expect(clippy::unwrap_used, reason = "this is part of the tests")]

use keylane_log::{Log, LogSource, LogTopicsSource};
use keylane_source::{Offset, Position, QueueId, Source, Watermark};
use keylane_testkit::conformance::{Capabilities, Capability, Fixture, Record};
use keylane_testkit::source_conformance;
use tempfile::TempDir;

use crate::support::{PATIENCE, assigned, commit};

struct LogFixture {
    log: Log,
    queues: u32,
    _folder: TempDir,
}

impl Fixture for LogFixture {
    type Source = LogSource;

    fn new(queues: u32) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let log = Log::open(folder.path()).unwrap();
        log.create_topic("t", queues).unwrap();
        Self { log, queues, _folder: folder }
    }

    fn capabilities() -> Capabilities {
        let one_member = "a group has one member, which has every queue";
        Capabilities::all()
            .without(Capability::Holes, "every offset holds a record")
            .without(Capability::Revoke, one_member)
            .without(Capability::Lose, one_member)
            .without(Capability::Locks, one_member)
            .without(Capability::FailLookUps, "commits are in memory while the log is open")
            .without(Capability::FailCommits, "only a disk that fails does that: src/tests")
            .without(Capability::Silence, "there is no network")
    }

    fn queues(&self) -> Vec<QueueId> {
        (0..self.queues).map(|index| QueueId::new("t", index)).collect()
    }

    fn produce(&mut self, queue: QueueId, record: Record) -> Offset {
        let headers: Vec<_> = record.headers.iter().map(|(n, v)| (&n[..], v.as_deref())).collect();
        let mut ours = keylane_log::Record::new().to_queue(queue.index()).with_headers(&headers);
        if let Some(key) = &record.key {
            ours = ours.with_key(key);
        }
        if let Some(payload) = &record.payload {
            ours = ours.with_payload(payload);
        }
        if let Some(timestamp_ms) = record.timestamp_ms {
            ours = ours.with_timestamp_ms(timestamp_ms);
        }
        let (at, offset) = self.log.producer("t").unwrap().send(&ours).unwrap();
        assert_eq!(at, queue);
        offset
    }

    fn source(&mut self) -> LogSource {
        self.log.source("t", "group").unwrap()
    }

    fn stored(&mut self, queue: QueueId) -> Option<Watermark> {
        let groups = self.log.groups("t").unwrap();
        let group = groups.iter().find(|group| group.group == "group")?;
        group.queues[queue.index() as usize].committed
    }

    fn trim(&mut self, queue: QueueId, begin: Position) {
        let mut other = self.log.source("t", "other").unwrap();
        assigned(&mut other);
        commit(&mut other, queue, begin.get(), "").unwrap();
        other.close(PATIENCE, &mut Vec::new()).unwrap();
        self.log.trim("t").unwrap();
    }

    fn move_offset(&mut self, queue: QueueId, to: Position) {
        self.log.move_offset("group", queue, to).unwrap();
    }
}

source_conformance!(LogFixture);

/// Reads the topic beside an idle one. The suite's rules need all its queues in one topic.
struct TopicsFixture(LogFixture);

impl Fixture for TopicsFixture {
    type Source = LogTopicsSource;

    fn new(queues: u32) -> Self {
        let fixture = LogFixture::new(queues);
        fixture.log.create_topic("idle", 1).unwrap();
        Self(fixture)
    }

    fn capabilities() -> Capabilities {
        LogFixture::capabilities()
    }

    fn queues(&self) -> Vec<QueueId> {
        self.0.queues()
    }

    fn produce(&mut self, queue: QueueId, record: Record) -> Offset {
        self.0.produce(queue, record)
    }

    fn source(&mut self) -> LogTopicsSource {
        self.0.log.topics_source(&["t", "idle"], "group").unwrap()
    }

    fn stored(&mut self, queue: QueueId) -> Option<Watermark> {
        self.0.stored(queue)
    }

    fn trim(&mut self, queue: QueueId, begin: Position) {
        self.0.trim(queue, begin);
    }

    fn move_offset(&mut self, queue: QueueId, to: Position) {
        self.0.move_offset(queue, to);
    }
}

mod several_topics {
    keylane_testkit::source_conformance!(super::TopicsFixture);
}
