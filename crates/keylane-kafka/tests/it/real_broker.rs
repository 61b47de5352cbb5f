//! Tests that need a real broker: transactions, compaction, retention, new partitions and group
//! rules. `KEYLANE_KAFKA=host:port` names it.

use std::future::Future;
use std::pin::pin;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::Thread;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use keylane_kafka::{KafkaProducer, KafkaSource, KafkaSourceBuilder, Record};
use keylane_source::{Committed, EndOffset, QueueId, ResetCause, SeekTo, Source};
use rdkafka::admin::{AdminClient, AdminOptions, NewPartitions, NewTopic, TopicReplication};
use rdkafka::client::DefaultClientContext;
use rdkafka::consumer::{BaseConsumer, CommitMode, Consumer};
use rdkafka::producer::{BaseProducer, BaseRecord, Producer};
use rdkafka::{ClientConfig, Offset, TopicPartitionList};

use crate::engine::until;
use crate::fetch::COOPERATIVE;
use crate::member::{Member, both_until, commit, position};

const LONG: Duration = Duration::from_secs(60);
/// A counter that keeps the names of topics created at the same time distinct.
static TOPICS: AtomicU32 = AtomicU32::new(0);
const RANGE: (&str, &str) = ("partition.assignment.strategy", "range");
/// Makes a client reconnect to a killed broker twice a second, instead of every ten seconds.
pub(crate) const LOOKS_SOON: (&str, &str) = ("reconnect.backoff.max.ms", "500");

/// Returns a function that kills and restarts the broker, and waits until it responds.
/// `KEYLANE_KAFKA_RESTART` has the command for that (for `sh -c`).
/// A restart affects every test on the broker, so such tests run one at a time.
pub(crate) fn restart() -> impl Fn() + Send + 'static {
    let restart = keylane_harness::required("KEYLANE_KAFKA_RESTART");
    move || {
        let ended = Command::new("sh").args(["-c", &restart]).output().unwrap();
        let said = String::from_utf8_lossy(&ended.stderr);
        assert!(ended.status.success(), "the restart failed: {said}");
    }
}

/// A broker, and a topic for one test.
pub(crate) struct Broker {
    pub(crate) servers: String,
    pub(crate) topic: String,
    pub(crate) admin: AdminClient<DefaultClientContext>,
}

impl Broker {
    /// Creates a topic on the broker in `KEYLANE_KAFKA`.
    pub(crate) fn with_topic(test: &str, partitions: i32, settings: &[(&str, &str)]) -> Self {
        let servers = keylane_harness::required("KEYLANE_KAFKA");
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_micros();
        let nth = TOPICS.fetch_add(1, Ordering::Relaxed);
        let topic = format!("{test}-{now}-{}-{nth}", std::process::id());
        let admin = ClientConfig::new().set("bootstrap.servers", &servers).create().unwrap();
        let broker = Self { servers, topic, admin };
        broker.create(&broker.topic, partitions, settings);
        broker
    }

    pub(crate) fn create(&self, topic: &str, partitions: i32, settings: &[(&str, &str)]) {
        // Tests write old timestamps, which the broker's next retention check would delete.
        let new = NewTopic::new(topic, partitions, TopicReplication::Fixed(1));
        let new = new.set("retention.ms", "-1");
        let new = settings.iter().fold(new, |new, (name, value)| new.set(name, value));
        let made = block_on(self.admin.create_topics(&[new], &AdminOptions::new())).unwrap();
        made.into_iter().for_each(|one| drop(one.unwrap()));
        self.await_leaders(topic, partitions);
    }

    /// The broker announces a partition before it accepts writes. A producer whose first batch is
    /// rejected, and whose second one is stored, does not send the first one again.
    fn await_leaders(&self, topic: &str, partitions: i32) {
        let client: BaseConsumer =
            ClientConfig::new().set("bootstrap.servers", &self.servers).create().unwrap();
        for partition in 0..partitions {
            until("the partition has a leader", || {
                let offsets = client.fetch_watermarks(topic, partition, Duration::from_secs(2));
                offsets.map(drop).map_err(|error| error.to_string())
            });
        }
    }

    /// A source of the test's topic, in a group of the same name.
    pub(crate) fn source(&self) -> KafkaSourceBuilder {
        KafkaSource::builder(&self.servers, &self.topic)
            .subscribe([&self.topic])
            .set("session.timeout.ms", "3000")
            .set("heartbeat.interval.ms", "200")
            .set("fetch.wait.max.ms", "50")
            .set(LOOKS_SOON.0, LOOKS_SOON.1)
    }

    pub(crate) fn queue(&self, index: u32) -> QueueId {
        QueueId::new(&self.topic, index)
    }

    pub(crate) fn producer(&self) -> KafkaProducer {
        let (property, value) = LOOKS_SOON;
        KafkaProducer::builder(&self.servers).set(property, value).build().unwrap()
    }

    /// A producer whose messages outlast a restart of the broker.
    pub(crate) fn patient_producer(&self) -> KafkaProducer {
        let builder = KafkaProducer::builder(&self.servers).set(LOOKS_SOON.0, LOOKS_SOON.1);
        builder.set("message.timeout.ms", "150000").build().unwrap()
    }

    /// Removes every message below this offset.
    pub(crate) fn delete_before(&self, partition: u32, offset: i64) {
        let mut before = TopicPartitionList::new();
        let index = i32::try_from(partition).unwrap();
        before.add_partition_offset(&self.topic, index, Offset::Offset(offset)).unwrap();
        block_on(self.admin.delete_records(&before, &AdminOptions::new())).unwrap();
    }

    /// Writes a message in a transaction that is aborted: two offsets without a message.
    pub(crate) fn abort_one(&self, partition: u32) {
        let producer = self.transactional();
        producer.begin_transaction().unwrap();
        let index = i32::try_from(partition).unwrap();
        let record = BaseRecord::<(), _>::to(&self.topic).partition(index).payload("aborted");
        producer.send(record).unwrap();
        producer.flush(LONG).unwrap();
        producer.abort_transaction(LONG).unwrap();
    }

    pub(crate) fn transactional(&self) -> BaseProducer {
        let producer: BaseProducer = ClientConfig::new()
            .set("bootstrap.servers", &self.servers)
            .set("transactional.id", &self.topic)
            .create()
            .unwrap();
        producer.init_transactions(LONG).unwrap();
        producer
    }

    pub(crate) fn fill(&self, partition: u32, payloads: std::ops::Range<u64>) {
        let producer = self.producer();
        let sent = producer.send_all(|bulk| {
            for n in payloads {
                let payload = n.to_string();
                let record =
                    Record::to(&self.topic).partition(partition).payload(payload.as_bytes());
                bulk.push(record)?;
            }
            Ok(())
        });
        sent.unwrap();
    }
}

/// Blocks on a future of the admin client, whose own thread completes it.
pub(crate) fn block_on<F: Future>(future: F) -> F::Output {
    struct Unpark(Thread);
    impl Wake for Unpark {
        fn wake(self: Arc<Self>) {
            self.0.unpark();
        }
    }
    let waker = Waker::from(Arc::new(Unpark(std::thread::current())));
    let (mut context, mut future) = (Context::from_waker(&waker), pin!(future));
    loop {
        match future.as_mut().poll(&mut context) {
            Poll::Ready(output) => return output,
            Poll::Pending => std::thread::park(),
        }
    }
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn a_login_is_ignored_only_if_plain_text_is_explicit() {
    let broker = Broker::with_topic("plain-text", 1, &[]);
    let producer = KafkaProducer::builder(&broker.servers).set("sasl.username", "me");
    let source = broker.source().set("sasl.username", "me");
    for error in [producer.clone().build().unwrap_err(), source.clone().build().unwrap_err()] {
        assert!(error.to_string().contains("without security.protocol"), "{error}");
    }
    let producer = producer.set("security.protocol", "plaintext").build().unwrap();
    producer.send(Record::to(&broker.topic)).unwrap();
    let mut member = Member::new(source.set("security.protocol", "plaintext"));
    member.until("it is read", |member| member.count() == 1);
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn a_topic_is_created_once_with_its_partitions() {
    let broker = Broker::with_topic("created", 1, &[]);
    let (producer, name) = (broker.producer(), format!("{}-new", broker.topic));
    assert!(producer.create_topic(&name, 3).unwrap());
    assert!(!producer.create_topic(&name, 5).unwrap(), "it is there already");
    let source = KafkaSource::builder(&broker.servers, &name).subscribe([&name]);
    Member::joined(source, 3).close().unwrap();
    let refused = producer.create_topic("no such name", 3).unwrap_err();
    assert!(refused.is_fatal(), "{refused}");
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn aborted_messages_are_left_out_and_markers_never_pin_the_commit() {
    let broker = Broker::with_topic("transactions", 1, &[]);
    let producer = broker.transactional();
    for (first, commits) in [(0, true), (5, false), (10, true), (15, false)] {
        producer.begin_transaction().unwrap();
        for n in first..first + 5 {
            let payload = n.to_string();
            producer.send(BaseRecord::<(), _>::to(&broker.topic).payload(&payload)).unwrap();
        }
        producer.flush(LONG).unwrap();
        if commits {
            producer.commit_transaction(LONG).unwrap();
        } else {
            producer.abort_transaction(LONG).unwrap();
        }
    }
    // Four transactions of five messages and a marker use offsets 0..24. The last six offsets
    // deliver no messages.
    let queue = broker.queue(0);
    let mut member = Member::joined(broker.source(), 1);
    member.until("the end is reached", |m| m.positions.get(&queue) == Some(&position(24)));
    assert_eq!(member.offsets(queue), [0, 1, 2, 3, 4, 12, 13, 14, 15, 16]);
    assert_eq!(member.ends[&queue], EndOffset::At(position(24)));
    member.commit(commit(queue, 24, "")).unwrap();
    member.close().unwrap();

    let mut next = Member::joined(broker.source(), 1);
    next.until("the end is told", |m| m.positions.contains_key(&queue));
    assert_eq!((next.count(), next.positions[&queue]), (0, position(24)));
    next.close().unwrap();

    // With `read_uncommitted`, every offset except the markers is a message.
    let builder = broker.source().set("isolation.level", "read_uncommitted");
    let mut other = Member::new(builder);
    other.starts = false;
    other.until("it is assigned", |m| m.owned.len() == 1);
    other.source.seek(queue, SeekTo::Earliest);
    other.until("the end is reached", |m| m.positions.get(&queue) == Some(&position(24)));
    assert_eq!(other.count(), 20);
    other.close().unwrap();
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn holes_of_compaction_are_passed() {
    let compacted = [
        ("cleanup.policy", "compact"),
        ("segment.ms", "100"),
        ("min.cleanable.dirty.ratio", "0.01"),
        ("delete.retention.ms", "0"),
        ("min.compaction.lag.ms", "0"),
    ];
    let broker = Broker::with_topic("compaction", 1, &compacted);
    let producer = broker.producer();
    let send = |key: &str, payload: &str| {
        producer
            .send(Record::to(&broker.topic).key(key.as_bytes()).payload(payload.as_bytes()))
            .unwrap();
    };
    for n in 0..20 {
        send(&format!("k{}", n % 2), &n.to_string());
    }
    let queue = broker.queue(0);
    // Segments roll only on an append, and are compacted later.
    let start = Instant::now();
    let mut end = 20;
    loop {
        send("roll", "");
        end += 1;
        let mut member = Member::new(broker.source());
        member.until("the end is reached", |m| m.positions.get(&queue) == Some(&position(end)));
        let offsets = member.offsets(queue);
        member.close().unwrap();
        if offsets.iter().filter(|offset| **offset < 20).count() == 2 {
            assert_eq!(offsets[..2], [18, 19]);
            return;
        }
        assert!(start.elapsed() < Duration::from_secs(120), "never compacted: {offsets:?}");
        std::thread::sleep(Duration::from_millis(300));
    }
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn a_queue_starts_at_a_timestamp() {
    let broker = Broker::with_topic("timestamps", 1, &[]);
    let producer = broker.producer();
    let base: i64 = 1_700_000_000_000;
    let sent = producer.send_all(|bulk| {
        for n in 0..10 {
            bulk.push(Record::to(&broker.topic).timestamp_ms(base + n * 1_000))?;
        }
        Ok(())
    });
    sent.unwrap();
    let queue = broker.queue(0);
    let mut member = Member::new(broker.source());
    member.starts = false;
    member.until("it is assigned", |m| m.owned.len() == 1);
    member.source.seek(queue, SeekTo::TimestampMs(base + 6_500));
    member.until("it is read", |m| m.count() == 3);
    assert_eq!(member.offsets(queue), [7, 8, 9]);
    member.positions.clear();
    member.source.seek(queue, SeekTo::TimestampMs(base + 3_600_000));
    member.until("the end is told", |m| m.positions.contains_key(&queue));
    assert_eq!((member.count(), member.positions[&queue]), (3, position(10)));
    member.close().unwrap();
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn offsets_that_an_operator_has_reset_are_where_the_next_start_begins() {
    let broker = Broker::with_topic("reset", 1, &[]);
    broker.fill(0, 0..10);
    let queue = broker.queue(0);
    let mut member = Member::joined(broker.source(), 1);
    member.until("it is read", |m| m.count() == 10);
    member.commit(commit(queue, 10, "")).unwrap();
    member.close().unwrap();
    // Store an offset from outside the empty group, as the admin tool does.
    let operator: BaseConsumer = ClientConfig::new()
        .set("bootstrap.servers", &broker.servers)
        .set("group.id", &broker.topic)
        .create()
        .unwrap();
    let mut offsets = TopicPartitionList::new();
    offsets.add_partition_offset(&broker.topic, 0, Offset::Offset(4)).unwrap();
    operator.commit(&offsets, CommitMode::Sync).unwrap();
    let mut next = Member::joined(broker.source(), 1);
    next.until("it is read again", |m| m.count() == 6);
    assert_eq!(next.offsets(queue), [4, 5, 6, 7, 8, 9]);
    next.close().unwrap();
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn messages_deleted_by_retention_are_a_reset() {
    for settings in [RANGE, COOPERATIVE] {
        let broker = Broker::with_topic("retention", 2, &[]);
        broker.fill(0, 0..10);
        broker.delete_before(0, 6);
        let queue = broker.queue(0);
        let mut member = Member::new(broker.source().set(settings.0, settings.1));
        member.starts = false;
        member.until("it is assigned", |m| m.owned.len() == 2);
        member.source.seek(queue, SeekTo::Position(position(2)));
        member.until("the reset is told", |m| !m.resets.is_empty());
        let ResetCause::OutOfRange { asked, begin, end, .. } = &member.resets[0].1 else {
            panic!("{:?}", member.resets);
        };
        assert_eq!((*asked, *begin, *end), (position(2), position(6), position(10)));
        member.source.seek(queue, SeekTo::Earliest);
        member.until("the rest is read", |m| m.count() == 4);
        assert_eq!(member.offsets(queue), [6, 7, 8, 9]);
        member.close().unwrap();
    }
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn partitions_that_are_added_are_assigned_and_disturb_nothing() {
    let broker = Broker::with_topic("added", 1, &[]);
    broker.fill(0, 0..10);
    let builder = broker
        .source()
        .set(COOPERATIVE.0, COOPERATIVE.1)
        .set("topic.metadata.refresh.interval.ms", "300");
    let mut member = Member::joined(builder, 1);
    member.until("it is read", |m| m.count() == 10);
    let more = NewPartitions::new(&broker.topic, 3);
    block_on(broker.admin.create_partitions(&[more], &AdminOptions::new())).unwrap();
    member.until("they are assigned", |m| m.owned.len() == 3);
    assert!(matches!(member.owned[&broker.queue(2)], Committed::None));
    for index in 0..3 {
        broker.fill(index, 0..5);
    }
    member.until("all is read", |m| m.count() == 25);
    assert_eq!(member.offsets(broker.queue(0)), (0..15).collect::<Vec<_>>());
    assert!(member.revoking.is_empty() && member.lost.is_empty());
    member.close().unwrap();
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn records_that_are_deleted_during_a_catch_up_are_reported_once() {
    let broker = Broker::with_topic("trimmed", 3, &[]);
    let producer = KafkaProducer::builder(&broker.servers).set("compression.type", "lz4");
    let producer = producer.build().unwrap();
    let sent = producer.send_all(|bulk| {
        for partition in (0..3).flat_map(|partition| [partition; 2_000]) {
            bulk.push(Record::to(&broker.topic).partition(partition).payload(&[7; 10_000]))?;
        }
        Ok(())
    });
    sent.unwrap();
    let source = broker.source().set("queued.max.messages.kbytes", "2048");
    let mut member = Member::new(source.set("max.partition.fetch.bytes", "8000"));
    member.limits.messages = 1;
    let last = broker.queue(2);
    member.until("the last is read", |m| !m.offsets(last).is_empty());
    member.source.pause(last);
    broker.delete_before(2, 1_500);
    member.source.resume(last);
    member.limits.messages = 1_000;
    member.until("the gap is reported", |m| !m.resets.is_empty());
    let read = member.offsets(last);
    assert_eq!(read, Vec::from_iter(0..read.len() as u64));
    let [(_, ResetCause::OutOfRange { asked, begin, .. })] = &member.resets[..] else {
        panic!("{:?}", member.resets)
    };
    assert_eq!((asked.get(), begin.get()), (read.len() as u64, 1_500));
    member.source.seek(last, SeekTo::Earliest);
    member.until("the rest is read", |m| m.count() == 4_500 + read.len());
    member.close().unwrap();
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn a_member_with_a_rack_finds_added_partitions() {
    let broker = Broker::with_topic("added-rack", 1, &[]);
    let mut member = Member::joined(broker.source().set("client.rack", "a"), 1);
    let more = NewPartitions::new(&broker.topic, 3);
    block_on(broker.admin.create_partitions(&[more], &AdminOptions::new())).unwrap();
    member.until("they are assigned", |m| m.owned.len() == 3);
    member.close().unwrap();
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn a_pattern_takes_every_topic_that_matches_also_one_that_is_made_later() {
    for settings in [RANGE, COOPERATIVE, ("group.protocol", "consumer")] {
        let broker = Broker::with_topic("pattern", 2, &[]);
        // Match the topic itself, and the topic with the suffix `-more`.
        let pattern = format!("^{}(-more)?$", broker.topic);
        let mut member = Member::joined(
            KafkaSource::builder(&broker.servers, &broker.topic)
                .subscribe_pattern(pattern)
                .set(settings.0, settings.1)
                .set("topic.metadata.refresh.interval.ms", "300"),
            2,
        );
        for (name, partitions) in [("more", 1), ("moreover", 1)] {
            broker.create(&format!("{}-{name}", broker.topic), partitions, &[]);
        }
        let later = QueueId::new(&format!("{}-more", broker.topic), 0);
        member.until("the later topic is assigned", |m| m.owned.contains_key(&later));
        member.until("and those before", |m| m.owned.len() == 3);
        let producer = broker.producer();
        for name in ["", "-more", "-moreover"] {
            let topic = format!("{}{name}", broker.topic);
            producer.send(Record::to(&topic).partition(0).payload(b"x")).unwrap();
        }
        member.until("both are read", |m| m.count() == 2);
        assert_eq!(member.offsets(later), [0]);
        assert_eq!(member.offsets(broker.queue(0)), [0]);
        member.close().unwrap();
    }
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn what_finished_is_committed_in_the_revoke_of_every_protocol() {
    let new = ("group.protocol", "consumer");
    for settings in [RANGE, COOPERATIVE, new] {
        let broker = Broker::with_topic("revoke", 2, &[]);
        for index in 0..2 {
            broker.fill(index, 0..10);
        }
        let source = || {
            if settings == new {
                // With KIP-848, the broker sets the timeouts.
                return KafkaSource::builder(&broker.servers, &broker.topic)
                    .subscribe([&broker.topic])
                    .set(new.0, new.1);
            }
            broker.source().set(settings.0, settings.1)
        };
        let mut a = Member::joined(source(), 2);
        a.until("all is read", |m| m.count() == 20);
        a.releases = false;
        let mut b = Member::new(source());
        both_until(&mut a, &mut b, "the revoke begins", |a, _| !a.revoking.is_empty());
        for queue in a.revoking.clone() {
            a.commit(commit(queue, 10, "")).unwrap();
            a.release(queue);
        }
        a.releases = true;
        both_until(&mut a, &mut b, "split", |a, b| a.owned.len() == 1 && b.owned.len() == 1);
        for committed in b.owned.values() {
            let Committed::At { watermark, .. } = committed else { panic!("{committed:?}") };
            assert_eq!(watermark.get(), 10);
        }
        assert!(a.lost.is_empty());
        for index in 0..2 {
            broker.fill(index, 10..12);
        }
        both_until(&mut a, &mut b, "both go on", |a, b| a.count() + b.count() == 24);
        a.close().unwrap();
        b.close().unwrap();
    }
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn a_static_member_that_restarts_disturbs_nobody() {
    let broker = Broker::with_topic("static", 2, &[]);
    let source = |id: &str| {
        broker
            .source()
            .set(RANGE.0, RANGE.1)
            .set("group.instance.id", id)
            .set("session.timeout.ms", "10000")
    };
    let mut a = Member::joined(source("a"), 2);
    let mut b = Member::new(source("b"));
    both_until(&mut a, &mut b, "split", |a, b| a.owned.len() == 1 && b.owned.len() == 1);
    let theirs: Vec<_> = b.owned.keys().copied().collect();
    b.close().unwrap();
    let revoked = a.revoking.len();
    let mut b = Member::new(source("b"));
    both_until(&mut a, &mut b, "it is back", |_, b| b.owned.len() == 1);
    assert_eq!(b.owned.keys().copied().collect::<Vec<_>>(), theirs);
    assert_eq!(a.revoking.len(), revoked, "the other was disturbed");
    a.close().unwrap();
    b.close().unwrap();
}
