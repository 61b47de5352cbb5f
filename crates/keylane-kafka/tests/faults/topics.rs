//! Plain rdkafka clients that fill topics and read results, independently of the adaptor.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant, SystemTime};

use keylane_harness::faults::Ledger;
use keylane_source::{Message, QueueId};
use parking_lot::Mutex;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::error::KafkaError;
use rdkafka::producer::{BaseRecord, DeliveryResult, ProducerContext, ThreadedProducer};
use rdkafka::{ClientConfig, ClientContext, Message as _, Offset, TopicPartitionList};

pub(crate) const TIMEOUT: Duration = Duration::from_secs(90);

/// A name for a topic or group that no other run has used.
pub(crate) fn unique_name(prefix: &str) -> String {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs();
    format!("{prefix}-{now:x}-{:x}-{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed))
}

/// The topic of a group's outputs or dead letters. It has one partition.
pub(crate) fn output_topic(group: &str) -> String {
    format!("{group}-out")
}

pub(crate) fn partitions(topic: &str) -> Vec<QueueId> {
    (0..3).map(|index| QueueId::new(topic, index)).collect()
}

/// Recovers quickly, so that measured recovery times are those of the consumer under test.
pub(crate) fn client_config(servers: &str) -> ClientConfig {
    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", servers).set("reconnect.backoff.max.ms", "500");
    config.set("topic.metadata.refresh.interval.ms", "3000").set("metadata.max.age.ms", "900000");
    config.set("allow.auto.create.topics", "false").set("enable.metrics.push", "false");
    config
}

/// An idempotent producer that retries indefinitely, so offsets are known in advance.
pub(crate) struct Writer(ThreadedProducer<Acknowledged>);

/// The end offset of each partition, or the first failure.
struct Acknowledged(Mutex<Result<BTreeMap<QueueId, u64>, String>>);

impl ClientContext for Acknowledged {}

impl ProducerContext for Acknowledged {
    type DeliveryOpaque = ();

    fn delivery(&self, result: &DeliveryResult<'_>, (): ()) {
        match (&mut *self.0.lock(), result) {
            (Ok(ends), Ok(sent)) => {
                let queue = QueueId::new(sent.topic(), sent.partition().cast_unsigned());
                *ends.entry(queue).or_default() += 1;
            }
            (ends @ Ok(_), Err((error, _))) => *ends = Err(error.to_string()),
            (Err(_), _) => {}
        }
    }
}

impl Writer {
    pub(crate) fn new(servers: &str) -> Self {
        let mut config = client_config(servers);
        config.set("enable.idempotence", "true").set("message.timeout.ms", "0");
        config.set("max.in.flight", "1");
        Self(config.create_with_context(Acknowledged(Mutex::new(Ok(BTreeMap::new())))).unwrap())
    }

    pub(crate) fn send(&self, message: &Message) {
        let queue = message.queue();
        let mut record = BaseRecord::to(queue.topic()).partition(queue.index().cast_signed());
        (record.key, record.payload) = (message.key(), message.payload());
        record.timestamp = message.timestamp_ms();
        self.0.send(record).map_err(|(error, _)| error).unwrap();
    }

    /// Returns the offset after the last acknowledged message.
    pub(crate) fn acknowledged(&self, queue: QueueId) -> u64 {
        let ends = rdkafka::producer::Producer::context(&self.0).0.lock();
        ends.as_ref().expect("the test's producer failed").get(&queue).copied().unwrap_or_default()
    }
}

/// Reads a group's committed offsets without joining it.
pub(crate) struct Offsets(BaseConsumer);

impl Offsets {
    pub(crate) fn new(servers: &str, group: &str) -> Self {
        let mut config = client_config(servers);
        // Returns the last committed offsets instead of waiting for open transactions.
        config.set("group.id", group).set("isolation.level", "read_uncommitted");
        Self(config.create().unwrap())
    }

    pub(crate) fn committed(&self, queues: &[QueueId]) -> BTreeMap<QueueId, u64> {
        let found = retry("read committed offsets", || {
            let found = self.0.committed_offsets(list(queues, Offset::Invalid), TIMEOUT / 9)?;
            found.elements().iter().try_for_each(|partition| partition.error())?;
            Ok::<_, KafkaError>(found)
        });
        let offset = |queue: &QueueId| {
            let partition = found.find_partition(queue.topic(), queue.index().cast_signed())?;
            Some((*queue, u64::try_from(partition.offset().to_raw()?).ok()?))
        };
        queues.iter().filter_map(offset).collect()
    }
}

/// The keys and payloads of a partition, without padding and aborted transactions.
pub(crate) fn read_all(servers: &str, queue: QueueId) -> Vec<(String, String)> {
    let mut config = client_config(servers);
    config.set("group.id", "reader").set("enable.auto.commit", "false");
    config.set("enable.partition.eof", "true").set("fetch.wait.max.ms", "50");
    // The high watermark: reading up to it waits for the markers of open transactions.
    let unstable: BaseConsumer =
        config.clone().set("isolation.level", "read_uncommitted").create().unwrap();
    let reader: BaseConsumer = config.create().unwrap();
    let end_for = |client: &BaseConsumer| {
        let partition = queue.index().cast_signed();
        retry("read the end offset", || client.fetch_watermarks(queue.topic(), partition, TIMEOUT))
            .1
    };
    let end = end_for(&unstable);
    retry("wait for transactions", || (end_for(&reader) >= end).then_some(()).ok_or("still open"));
    reader.assign(&list(&[queue], Offset::Offset(0))).unwrap();
    let text = |bytes: Option<&[u8]>| {
        str::from_utf8(bytes.unwrap()).unwrap().split(' ').take(1).collect::<String>()
    };
    let (mut all, deadline) = (Vec::new(), Instant::now() + TIMEOUT);
    while Instant::now() < deadline {
        match reader.poll(Duration::from_millis(100)) {
            Some(Ok(message)) => all.push((text(message.key()), text(message.payload()))),
            Some(Err(KafkaError::PartitionEOF(_))) => return all,
            Some(Err(_)) | None => {}
        }
    }
    panic!("reading {queue} timed out");
}

/// Requires one output for each committed message, in order per key. Returns how many there are.
pub(crate) fn check_outputs(
    servers: &str,
    group: &str,
    ledger: &Ledger,
    committed: &BTreeMap<QueueId, u64>,
) -> Result<usize, String> {
    let (mut stored, mut last_of_key) = (HashSet::new(), HashMap::new());
    for (key, payload) in read_all(servers, QueueId::new(&output_topic(group), 0)) {
        let offset: u64 = payload.rsplit_once('@').unwrap().1.parse().unwrap();
        if !stored.insert(payload.clone()) {
            return Err(format!("duplicate output for {payload}"));
        }
        if let Some(last) = last_of_key.insert(key, offset).filter(|last| *last > offset) {
            return Err(format!("the output for {payload} follows that for offset {last}"));
        }
    }
    for (queue, committed) in committed {
        let mut required = ledger.required(*queue).into_iter().filter(|offset| offset < committed);
        if let Some(lost) = required.find(|offset| !stored.contains(&format!("{queue}@{offset}"))) {
            return Err(format!("no output for {queue}@{lost}"));
        }
    }
    Ok(stored.len())
}

/// Repeats an operation until it succeeds, for at most [`TIMEOUT`].
pub(crate) fn retry<T, E: std::fmt::Debug>(what: &str, mut run: impl FnMut() -> Result<T, E>) -> T {
    let (deadline, mut backoff) = (Instant::now() + TIMEOUT, Duration::from_millis(50));
    loop {
        match run() {
            Ok(value) => return value,
            Err(error) => assert!(Instant::now() < deadline, "{what}: {error:?}"),
        }
        std::thread::sleep(backoff);
        backoff = Duration::from_millis(500).min(backoff * 3 / 2);
    }
}

fn list(queues: &[QueueId], offset: Offset) -> TopicPartitionList {
    let mut list = TopicPartitionList::new();
    for queue in queues {
        list.add_partition_offset(queue.topic(), queue.index().cast_signed(), offset).unwrap();
    }
    list
}
