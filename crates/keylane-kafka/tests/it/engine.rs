//! Runs the engine and the test kit's checkers on a real broker, and checks every guarantee while
//! members, brokers and topics change under load. `KEYLANE_KAFKA=host:port` names the broker.
//!
//! | file | what happens under load |
//! | --- | --- |
//! | `backfill.rs` | nothing: where a consumer starts and ends, and its lag while it is paused |
//! | `crashes.rs` | a message aborts the members of a group |
//! | `encodings.rs` | a key's encoding changes |
//! | `expiry.rs` | nothing, for longer than the broker keeps a commit |
//! | `limits.rs` | long calls in a rebalance, a producer quota, oversized dead letters |
//! | `outputs.rs` | outputs are refused, too large or behind a stuck key |
//! | `rebalances.rs` | a member keeps its partitions through frequent or slow rebalances |
//! | `repeats.rs` | nothing: a member is stopped in a call, and others take over |
//! | `resets.rs` | records are deleted, a topic is recreated |
//! | `sending.rs` | a producer is dropped or throttled |
//! | `switch.rs` | an eager group changes to an incremental protocol |
//! | `topic_ids.rs` | a commit belongs to a deleted topic, or to another cluster |
//! | `topics.rs` | partitions are added, offsets reset, transactions aborted, a topic is compacted |
//! | `volume.rs` | 200,000 keyed messages, a million with `KEYLANE_DEEP=1`; a listener slower than the poll limit |
//!
//! A run ends when the broker reports that the group has committed every partition to its end. The
//! members then stop, and the checkers must find no violation.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use keylane::{Consumer, Outcome, listen};
use keylane_kafka::{KafkaProducer, KafkaSourceBuilder, Record};
use keylane_source::{Message, Offset, QueueId, SourceError};
use keylane_testkit::guarantee::{self, Scope};
use keylane_testkit::recorder::{Recorded, Recorder};
use keylane_testkit::wait;
use rdkafka::consumer::{BaseConsumer, Consumer as _};
use rdkafka::error::KafkaResult;
use rdkafka::{ClientConfig, TopicPartitionList};

use crate::real_broker::{Broker, LOOKS_SOON, block_on};

mod backfill;
mod crashes;
mod encodings;
mod expiry;
mod limits;
mod outputs;
mod rebalances;
mod repeats;
mod resets;
mod sending;
mod switch;
mod topic_ids;
mod topics;
mod volume;

/// The timeout of a run.
const PATIENCE: Duration = Duration::from_secs(150);
/// The timeout of a request to the broker.
const ANSWER: Duration = Duration::from_secs(60);
/// The interval at which a condition is polled.
const LOOK: Duration = Duration::from_millis(20);
const STOP: Duration = Duration::from_secs(20);

pub(crate) fn is_deep() -> bool {
    std::env::var_os("KEYLANE_DEEP").is_some_and(|deep| deep == "1")
}

/// A topic for one run, with the recorder of its events.
struct Stage {
    broker: Broker,
    recorder: Recorder,
    /// A client that looks up the group's committed offsets without joining the group.
    outsider: BaseConsumer,
}

impl Stage {
    fn new(test: &str, partitions: i32, settings: &[(&str, &str)]) -> Self {
        let broker = Broker::with_topic(test, partitions, settings);
        let outsider = ClientConfig::new()
            .set("bootstrap.servers", &broker.servers)
            .set("group.id", &broker.topic)
            // Return the committed offsets without waiting for open transactions to end.
            .set("isolation.level", "read_uncommitted")
            .set(LOOKS_SOON.0, LOOKS_SOON.1)
            .create()
            .unwrap();
        Self { broker, recorder: Recorder::new(Scope::key()), outsider }
    }

    /// Returns each partition's committed offset and end offset.
    fn progress(&self, partitions: u32) -> Vec<(Option<i64>, i64)> {
        let index = |partition: u32| i32::try_from(partition).unwrap();
        let mut asked = TopicPartitionList::new();
        for partition in 0..partitions {
            asked.add_partition(&self.broker.topic, index(partition));
        }
        // A broker that was killed returns errors for a while.
        let committed = answered(|| self.outsider.committed_offsets(asked.clone(), ANSWER));
        let of = |partition: u32| {
            let (topic, index) = (&self.broker.topic, index(partition));
            let found = committed.find_partition(topic, index).unwrap();
            let (_, end) = answered(|| self.outsider.fetch_watermarks(topic, index, ANSWER));
            (found.offset().to_raw().filter(|offset| *offset >= 0), end)
        };
        (0..partitions).map(of).collect()
    }

    /// The group's commit for a partition, with its metadata.
    fn commit_of(&self, partition: i32) -> TopicPartitionList {
        let mut asked = TopicPartitionList::new();
        asked.add_partition(&self.broker.topic, partition);
        answered(|| self.outsider.committed_offsets(asked.clone(), ANSWER))
    }

    /// Waits until the broker has a commit at the end of every partition.
    fn until_committed(&self, partitions: u32) {
        until("everything is committed", || {
            let progress = self.progress(partitions);
            let done = progress.iter().all(|(stored, end)| stored.unwrap_or(0) == *end);
            if done { Ok(()) } else { Err(format!("{progress:?}")) }
        });
    }

    /// Stops every member gracefully, and asserts that no guarantee was violated.
    fn verdict(self, members: Vec<Consumer>, delivered: u64) {
        for member in members {
            let report = member.stop(STOP).unwrap();
            assert!(report.all_committed() && report.unfinished == 0, "{report}");
        }
        let verdict = self.recorder.verdict();
        verdict.assert_clean();
        assert_eq!(verdict.delivered, delivered, "{verdict}");
    }
}

/// Starts a group member whose listener takes `work` per message.
fn start(source: KafkaSourceBuilder, recorder: &Recorder, work: Duration) -> Consumer {
    let recorded = Recorded::new(source.build().unwrap(), recorder);
    let recorder = recorder.clone();
    let listener = listen::each(move |message: &Message, context| {
        let call = recorder.begin(message, context.shard(), context.attempt());
        std::thread::sleep(work);
        call.settle(guarantee::Outcome::Done);
        Ok(Outcome::Done)
    });
    let builder = Consumer::builder(recorded).shards(8);
    builder.commit_interval(Duration::from_millis(200)).start(listener).unwrap()
}

type PendingSend = Pin<Box<dyn Future<Output = Result<(), SourceError>> + Send>>;

/// Writes keyed messages, partitioned by key, and reports them to the recorder. The topic has no
/// other producer, so offsets are known in advance.
struct Filler {
    producer: KafkaProducer,
    /// The sends whose results have not been checked, oldest first.
    sends: VecDeque<PendingSend>,
    topic: String,
    recorder: Recorder,
    ends: Vec<u64>,
    keys: u64,
    interval: Duration,
    sent: u64,
}

impl Filler {
    fn new(stage: &Stage, partitions: u32, keys: u64) -> Self {
        Self {
            producer: stage.broker.patient_producer(),
            sends: VecDeque::new(),
            topic: stage.broker.topic.clone(),
            recorder: stage.recorder.clone(),
            ends: vec![0; partitions as usize],
            keys,
            interval: Duration::from_millis(1),
            sent: 0,
        }
    }

    /// Sends the next message. Keys are shuffled, so their order is unrelated to the partitions.
    fn send(&mut self) {
        let key = self.sent * 7_919 % self.keys;
        let partition = key % self.ends.len() as u64;
        let end = &mut self.ends[usize::try_from(partition).unwrap()];
        let partition = u32::try_from(partition).unwrap();
        self.recorder.produced(QueueId::new(&self.topic, partition), Offset::new(*end).unwrap());
        *end += 1;
        let (key, payload) = (format!("key-{key}"), format!("{:0100}", self.sent));
        let record = Record::to(&self.topic).partition(partition);
        let record = record.key(key.as_bytes()).payload(payload.as_bytes());
        self.sends.push_back(Box::pin(self.producer.send_async(record)));
        // librdkafka's queue holds 100,000 messages.
        self.wait_for_sends(90_000);
        self.sent += 1;
    }

    /// Sends one message per `interval` until `done` returns true.
    fn send_until(&mut self, done: impl Fn() -> bool) {
        let (start, first) = (Instant::now(), self.sent);
        while !done() {
            let due = start.elapsed().as_millis() / self.interval.as_millis();
            while u128::from(self.sent - first) < due && !done() {
                self.send();
            }
            std::thread::sleep(Duration::from_millis(2));
        }
        self.flush();
    }

    fn flush(&mut self) {
        self.wait_for_sends(0);
    }

    fn wait_for_sends(&mut self, except_last: usize) {
        for send in self.sends.drain(..self.sends.len().saturating_sub(except_last)) {
            // After a broker restart, a stored message may be unconfirmed. The verdicts count them all.
            if let Err(error) = block_on(send) {
                assert!(error.to_string().ends_with("did not confirm it"), "{error}");
                println!("{error}");
            }
        }
    }
}

/// Sends messages until `run` returns or panics.
fn under_load<T>(filler: &mut Filler, run: impl FnOnce() -> T) -> T {
    struct Ends<'a>(&'a AtomicBool);
    impl Drop for Ends<'_> {
        fn drop(&mut self) {
            self.0.store(true, Ordering::Release);
        }
    }
    let over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let ends = Ends(&over);
        let filling = scope.spawn(|| filler.send_until(|| over.load(Ordering::Acquire)));
        let done = run();
        drop(ends);
        filling.join().unwrap();
        done
    })
}

/// Repeats a request until it succeeds.
#[track_caller]
fn answered<T>(ask: impl Fn() -> KafkaResult<T>) -> T {
    let mut answer = None;
    until("there is an answer", || {
        answer = Some(ask().map_err(|error| error.to_string())?);
        Ok(())
    });
    answer.unwrap()
}

/// Polls a condition until it holds. On timeout, panics with its last error.
#[track_caller]
pub(crate) fn until(what: &str, look: impl FnMut() -> Result<(), String>) {
    if let Err(seen) = wait::retry(PATIENCE, LOOK, look) {
        panic!("never happened: {what}; {seen}");
    }
}

/// Waits until this many partitions are assigned to the member.
fn until_assigned(member: &Consumer, queues: usize) {
    until("queues are assigned", || {
        let assigned = member.metrics().queues.len();
        if assigned == queues { Ok(()) } else { Err(format!("{assigned} of {queues}")) }
    });
}
