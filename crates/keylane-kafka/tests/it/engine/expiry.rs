//! An idle partition on a broker that expires committed offsets quickly. `KEYLANE_KAFKA_EXPIRY`
//! indicates that the broker has `offsets.retention.minutes=1`.

use std::time::Duration;

use keylane_kafka::KafkaSource;
use rdkafka::consumer::{CommitMode, Consumer as _};
use rdkafka::{Offset, TopicPartitionList};

use super::{ANSWER, Filler, Stage, start, until};

#[test]
#[ignore = "needs KEYLANE_KAFKA_EXPIRY"]
fn the_commit_of_a_quiet_partition_does_not_expire() {
    keylane_harness::required("KEYLANE_KAFKA_EXPIRY");
    // The group has committed partition 1 as well, once, and nothing reads it: that commit expires.
    let stage = Stage::new("quiet", 2, &[]);
    let mut filler = Filler::new(&stage, 1, 10);
    (0..100).for_each(|_| filler.send());
    filler.flush();
    let topic = &stage.broker.topic;
    let source = KafkaSource::builder(&stage.broker.servers, topic).assign([(topic, 0)]);
    // Use a group without members, because commits do not expire while a group has members.
    let consumer = start(source, &stage.recorder, Duration::ZERO);
    until("it is committed", || match stage.progress(1)[0] {
        (Some(100), 100) => Ok(()),
        other => Err(format!("{other:?}")),
    });
    let mut once = TopicPartitionList::new();
    once.add_partition_offset(topic, 1, Offset::Offset(0)).unwrap();
    stage.outsider.commit(&once, CommitMode::Sync).unwrap();
    let committed = || {
        let mut asked = TopicPartitionList::new();
        (0..2).for_each(|partition| _ = asked.add_partition(topic, partition));
        let committed = stage.outsider.committed_offsets(asked, ANSWER).unwrap();
        let offsets = committed.elements().iter().map(|one| one.offset()).collect::<Vec<_>>();
        <[Offset; 2]>::try_from(offsets).unwrap()
    };
    assert_eq!(committed(), [Offset::Offset(100), Offset::Offset(0)]);
    until("the broker forgets", || match committed() {
        [_, Offset::Invalid] => Ok(()),
        other => Err(format!("{other:?}")),
    });
    assert_eq!(committed()[0], Offset::Offset(100));
    stage.verdict(vec![consumer], 100);
}
