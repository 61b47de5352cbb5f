//! A commit belongs to a deleted topic, or was copied from another cluster.

use std::collections::BTreeSet;
use std::time::Duration;

use keylane::{Consumer, Message, Outcome, listen};
use keylane_kafka::{KafkaProducer, KafkaSource, KafkaSourceBuilder};
use rdkafka::admin::AdminOptions;
use rdkafka::consumer::{CommitMode, Consumer as _};
use rdkafka::{Offset, TopicPartitionList};

use super::{STOP, Stage, answered, is_deep};
use crate::observed::{Shared, wait_for};
use crate::real_broker::block_on;

impl Stage {
    fn assigned(&self) -> KafkaSourceBuilder {
        let topic = &self.broker.topic;
        KafkaSource::builder(&self.broker.servers, topic).assign([(topic, 0)])
    }

    /// Consumes the topic to its end, and returns the number of messages.
    fn consume(&self, source: KafkaSourceBuilder) -> u64 {
        let builder = Consumer::builder(source.build().unwrap()).shards(1);
        let consumer = builder.start(listen::each(|_, _| Ok(Outcome::Done))).unwrap();
        self.until_committed(1);
        consumer.stop(STOP).unwrap();
        consumer.metrics().succeeded
    }

    fn delete_topic(&self) {
        let broker = &self.broker;
        block_on(broker.admin.delete_topics(&[&broker.topic], &AdminOptions::new())).unwrap();
    }

    /// Replaces the topic by one with 1,000 messages, and commits offset 500 with this metadata.
    fn recreate_with_commit(&self, metadata: &str) {
        self.delete_topic();
        wait_for("the commit is deleted", || {
            self.commit_of(0).elements()[0].offset() == Offset::Invalid
        });
        self.broker.create(&self.broker.topic, 1, &[]);
        self.broker.fill(0, 0..1_000);
        let mut commit = TopicPartitionList::new();
        let mut partition = commit.add_partition(&self.broker.topic, 0);
        partition.set_offset(Offset::Offset(500)).unwrap();
        partition.set_metadata(metadata);
        answered(|| self.outsider.commit(&commit, CommitMode::Sync));
    }

    fn metadata(&self) -> String {
        self.commit_of(0).elements()[0].metadata().to_owned()
    }
}

#[test]
fn a_successor_ignores_a_commit_that_belongs_to_a_deleted_topic() {
    for has_outputs in [false, true] {
        let Some(stage) = Stage::new("stale-commit", 1, &[]) else { return };
        let mut source = stage.assigned();
        if has_outputs {
            let producer = KafkaProducer::builder(&stage.broker.servers);
            source = source.outputs(producer, &stage.broker.topic);
        }
        stage.broker.fill(0, 0..500);
        assert_eq!(stage.consume(source.clone()), 500);
        stage.recreate_with_commit(&stage.metadata());
        assert_eq!(stage.consume(source.clone()), 1_000);
        stage.broker.fill(0, 0..7);
        assert_eq!(stage.consume(source), 7, "a commit of the new topic is valid");
    }
}

/// `mirror.rs` copies a commit between two mock clusters.
#[test]
fn a_commit_from_another_cluster_is_valid() {
    let Some(stage) = Stage::new("copied-commit", 1, &[]) else { return };
    stage.recreate_with_commit(";topic-id=00000000.0000000000000");
    assert_eq!(stage.consume(stage.assigned()), 500);
    // The group's own commits have replaced the foreign id.
    stage.recreate_with_commit(&stage.metadata());
    assert_eq!(stage.consume(stage.assigned()), 1_000);
}

/// A member of 0.1 with `commit_topic_ids` replays a partition whose id has another form.
#[test]
fn a_group_with_plain_ids_keeps_that_form() {
    let Some(stage) = Stage::new("plain-id", 1, &[]) else { return };
    stage.recreate_with_commit(";topic-id=q1Sh+9/ISia_zwGINzRvyQ");
    assert_eq!(stage.consume(stage.assigned()), 1_000);
    stage.broker.fill(0, 0..7);
    assert_eq!(stage.consume(stage.assigned()), 7);
    let metadata = stage.metadata();
    let id = metadata.strip_prefix(";topic-id=").unwrap();
    assert!(id.len() == 22 && !id.contains('.'), "{id}");
}

/// Whether a late commit lands on the new topic is a race, which the tests above decide.
#[test]
fn a_member_that_stops_just_after_a_recreation_skips_nothing() {
    if !is_deep() {
        return;
    }
    for _ in 0..6 {
        let Some(stage) = Stage::new("recreated-stop", 1, &[]) else { return };
        let seen = Shared::<u64>::default();
        let builder = || Consumer::builder(stage.assigned().build().unwrap()).shards(1);
        let listener = |work| {
            let seen = seen.clone();
            listen::each(move |message: &Message, _| {
                std::thread::sleep(work);
                seen.lock().push(str::from_utf8(message.payload().unwrap())?.parse()?);
                Ok(Outcome::Done)
            })
        };
        stage.broker.fill(0, 10_000..13_000);
        let first = builder().start(listener(Duration::from_millis(2))).unwrap();
        wait_for("it is in the backlog", || seen.lock().len() > 300);
        stage.delete_topic();
        stage.broker.create(&stage.broker.topic, 1, &[]);
        stage.broker.fill(0, 0..3_000);
        first.stop(STOP).unwrap();
        builder().stop_at_end(true).start(listener(Duration::ZERO)).unwrap().wait().unwrap();
        let new: BTreeSet<_> = seen.lock().iter().copied().filter(|n| *n < 3_000).collect();
        assert_eq!(new.len(), 3_000);
    }
}
