//! A commit lists finished messages behind a stuck key, and the partition has lost some of them.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use keylane::{Consumer, Event, Message, Outcome, listen};
use keylane_kafka::{KafkaProducer, KafkaSource, KafkaSourceBuilder, Record};
use keylane_source::{Committed, ResetCause, SeekTo, Source};
use rdkafka::producer::{BaseRecord, Producer};
use rdkafka::types::{RDKafkaApiKey, RDKafkaRespErr};

use crate::cluster::Cluster;
use crate::member::{Member, commit, position, queue};
use crate::observed::{Shared, wait_for};
use crate::real_broker::Broker;

mod intact;
mod restart;

/// The offset of the message that always fails.
const STUCK: u64 = 100;
const TIMEOUT: Duration = Duration::from_secs(60);

/// Appends messages whose key and payload are a number.
fn produce(producer: &KafkaProducer, topic: &str, numbers: Range<u64>) {
    let sent = producer.send_all(|bulk| {
        for number in numbers.map(|number| number.to_string()) {
            bulk.push(Record::to(topic).key(number.as_bytes()).payload(number.as_bytes()))?;
        }
        Ok(())
    });
    sent.unwrap();
}

/// A consumer that records the numbers it finishes, and where its partition was truncated.
struct Reader {
    consumer: Consumer,
    finished: Shared<u64>,
    truncations: Shared<u64>,
}

impl Reader {
    fn start(source: KafkaSourceBuilder) -> Self {
        Self::observed(source, |_| ())
    }

    fn observed(
        source: KafkaSourceBuilder,
        observe: impl Fn(&Event) + Send + Sync + 'static,
    ) -> Self {
        let finished = Shared::default();
        let truncations = Shared::default();
        let numbers = Arc::clone(&finished);
        let listener = listen::each(move |message: &Message, _| {
            let number = str::from_utf8(message.payload().unwrap()).unwrap().parse().unwrap();
            if number == STUCK {
                return Ok(Outcome::Retry);
            }
            numbers.lock().push(number);
            Ok(Outcome::Done)
        });
        let positions = Arc::clone(&truncations);
        let observer = move |event: &Event| {
            if let Event::Reset { cause: ResetCause::Truncated { to, .. }, .. } = event {
                positions.lock().push(to.get());
            }
            observe(event);
        };
        let builder = Consumer::builder(source.build().unwrap()).shards(1).observer(observer);
        Self { consumer: builder.start(listener).unwrap(), finished, truncations }
    }

    #[track_caller]
    fn await_number(&self, number: u64) {
        wait_for("the last message is finished", || self.finished.lock().contains(&number));
    }

    /// Returns the finished numbers as ranges, in which a repeated number starts a new one, and the
    /// truncations.
    fn stop(self) -> (Vec<(u64, u64)>, Vec<u64>) {
        self.consumer.stop(TIMEOUT).unwrap();
        let mut numbers = self.finished.lock().clone();
        numbers.sort_unstable();
        let runs = numbers.chunk_by(|number, next| number + 1 == *next);
        let ranges = runs.map(|run| (run[0], run[run.len() - 1] + 1)).collect();
        (ranges, self.truncations.lock().clone())
    }
}

/// Leaves a commit at the stuck message that lists everything up to 1,100.
fn finish_all_but_one(source: KafkaSourceBuilder) {
    let reader = Reader::start(source);
    reader.await_number(1_099);
    assert_eq!(reader.stop(), (vec![(0, STUCK), (STUCK + 1, 1_100)], vec![]));
}

#[test]
fn a_list_that_reaches_past_the_end_is_discarded_and_reported() {
    let complete = Cluster::new(1);
    produce(&complete.producer(), "t", 0..1_100);
    finish_all_but_one(complete.assigned(1));
    let member = Member::joined(complete.assigned(1), 1);
    let Committed::At { metadata, .. } = &member.owned[&queue(0)] else { panic!("no commit") };
    // The mock cannot truncate a log, so a shorter one gets the same commit.
    for end in [600, 1_099] {
        let truncated = Cluster::new(1);
        produce(&truncated.producer(), "t", 0..end);
        let mut writer = Member::joined(truncated.assigned(1), 1);
        writer.commit(commit(queue(0), STUCK, metadata)).unwrap();
        // A new leader responds so until it knows its end. No message may be skipped meanwhile.
        let unknown = RDKafkaRespErr::RD_KAFKA_RESP_ERR_OFFSET_NOT_AVAILABLE;
        drop(writer);
        truncated.fail(RDKafkaApiKey::ListOffsets, &[unknown]);
        let reader = Reader::start(truncated.assigned(1));
        wait_for("it has read", || reader.consumer.metrics().pulled > 0);
        produce(&truncated.producer(), "t", 2_000..2_700);
        reader.await_number(2_699);
        assert_eq!(reader.stop(), (vec![(STUCK + 1, end), (2_000, 2_700)], vec![STUCK]));
    }
}

#[test]
fn the_stale_end_of_a_follower_discards_no_list() {
    let cluster = Cluster::new_replicated();
    produce(&cluster.producer(), "t", 0..600);
    produce(&cluster.producer(), "t", 600..1_100);
    finish_all_but_one(cluster.assigned(1));
    cluster.mock().partition_follower("t", 0, 2).unwrap();
    cluster.mock().follower_watermarks("t", 0, None, Some(600)).unwrap();
    let reader = Reader::start(cluster.assigned(1).set("client.rack", "b"));
    wait_for("it has read from the follower", || reader.consumer.metrics().pulled >= 500);
    cluster.mock().follower_watermarks("t", 0, None, None).unwrap();
    produce(&cluster.producer(), "t", 1_100..1_110);
    reader.await_number(1_109);
    assert_eq!(reader.stop(), (vec![(1_100, 1_110)], vec![]));
}

#[test]
fn a_replay_across_leader_epochs_is_no_truncation() {
    let cluster = Cluster::new_replicated();
    produce(&cluster.producer(), "t", 0..600);
    let mut member = Member::joined(cluster.assigned(1), 1);
    member.until("the first epoch is read", |member| member.count() == 600);
    // With a list, a seek waits for the new leader's end. The mock refuses commits of older epochs.
    member.commit(commit(queue(0), STUCK, "list")).unwrap();
    cluster.mock().partition_leader("t", 0, Some(2)).unwrap();
    produce(&cluster.producer(), "t", 600..1_100);
    member.until("it is read", |member| member.count() == 1_100);
    cluster.mock().partition_leader("t", 0, Some(1)).unwrap();
    produce(&cluster.producer(), "t", 1_100..1_110);
    member.source.seek(queue(0), SeekTo::Position(position(STUCK)));
    member.until("it is read again", |member| member.count() == 2_110 || !member.resets.is_empty());
    assert!(member.resets.is_empty(), "{:?}", member.resets);
}

#[test]
#[ignore = "long: cargo xtask ci --only scenarios"]
fn a_takeover_under_a_new_leader_repeats_nothing() {
    let cluster = Cluster::new_replicated();
    produce(&cluster.producer(), "t", 0..1_100);
    finish_all_but_one(cluster.assigned(1));
    cluster.mock().partition_leader("t", 0, Some(2)).unwrap();
    produce(&cluster.producer(), "t", 1_100..1_110);
    let reader = Reader::start(cluster.assigned(1));
    reader.await_number(1_109);
    assert_eq!(reader.stop(), (vec![(1_100, 1_110)], vec![]));
}

mod real_broker {
    use super::*;

    /// With `read_committed`, a lookup of the end stops at the open transaction.
    #[test]
    #[ignore = "needs KEYLANE_KAFKA"]
    fn an_open_transaction_discards_no_list() {
        let broker = Broker::with_topic("open-transaction", 1, &[]);
        let topic = &broker.topic;
        produce(&broker.producer(), topic, 0..600);
        let transaction = broker.transactional();
        transaction.begin_transaction().unwrap();
        transaction.send(BaseRecord::to(topic).key("600").payload("600")).unwrap();
        transaction.flush(TIMEOUT).unwrap();
        produce(&broker.producer(), topic, 601..1_100);
        let source = KafkaSource::builder(&broker.servers, topic).assign([(topic, 0)]);
        finish_all_but_one(source.clone().set("isolation.level", "read_uncommitted"));
        let reader = Reader::start(source.set("isolation.level", "read_committed"));
        wait_for("it has read to the transaction", || reader.consumer.metrics().pulled >= 500);
        transaction.commit_transaction(TIMEOUT).unwrap();
        produce(&broker.producer(), topic, 1_100..1_110);
        reader.await_number(1_109);
        assert_eq!(reader.stop(), (vec![(1_100, 1_110)], vec![]));
    }
}
