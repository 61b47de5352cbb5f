//! A commit belongs to a deleted topic, or was copied from another cluster.

use keylane::{Consumer, Outcome, listen};
use keylane_kafka::{KafkaProducer, KafkaSource, KafkaSourceBuilder};
use rdkafka::admin::AdminOptions;
use rdkafka::consumer::{CommitMode, Consumer as _};
use rdkafka::{Offset, TopicPartitionList};

use super::{STOP, Stage, answered};
use crate::observed::wait_for;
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

    /// Replaces the topic by one with 1,000 messages, and commits offset 500 with this metadata.
    fn recreate_with_commit(&self, metadata: &str) {
        let broker = &self.broker;
        block_on(broker.admin.delete_topics(&[&broker.topic], &AdminOptions::new())).unwrap();
        wait_for("the commit is deleted", || {
            self.commit_of(0).elements()[0].offset() == Offset::Invalid
        });
        broker.create(&broker.topic, 1, &[]);
        broker.fill(0, 0..1_000);
        let mut commit = TopicPartitionList::new();
        let mut partition = commit.add_partition(&broker.topic, 0);
        partition.set_offset(Offset::Offset(500)).unwrap();
        partition.set_metadata(metadata);
        answered(|| self.outsider.commit(&commit, CommitMode::Sync));
    }

    fn metadata(&self) -> String {
        self.commit_of(0).elements()[0].metadata().to_owned()
    }
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn a_successor_ignores_a_commit_that_belongs_to_a_deleted_topic() {
    for has_outputs in [false, true] {
        let stage = Stage::new("stale-commit", 1, &[]);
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
#[ignore = "needs KEYLANE_KAFKA"]
fn a_commit_from_another_cluster_is_valid() {
    let stage = Stage::new("copied-commit", 1, &[]);
    stage.recreate_with_commit(";topic-id=.AAAAAAAAAAAAAAAAAAAAA");
    assert_eq!(stage.consume(stage.assigned()), 500);
    // The group's own commits have replaced the foreign id.
    stage.recreate_with_commit(&stage.metadata());
    assert_eq!(stage.consume(stage.assigned()), 1_000);
}

/// Release 0.1 wrote plain ids with its option `commit_topic_ids`.
#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn a_plain_id_is_read_and_replaced_by_a_qualified_one() {
    let stage = Stage::new("plain-id", 1, &[]);
    stage.recreate_with_commit(";topic-id=q1Sh+9/ISia_zwGINzRvyQ");
    assert_eq!(stage.consume(stage.assigned()), 1_000);
    stage.broker.fill(0, 0..7);
    assert_eq!(stage.consume(stage.assigned()), 7);
    let metadata = stage.metadata();
    let id = metadata.strip_prefix(";topic-id=").unwrap();
    assert!(id.len() == 22 && id.starts_with('.'), "{id}");
}
