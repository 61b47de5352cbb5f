//! Data that exceeds a response arrives on partitions without a backlog. Times are printed, not checked.

use std::time::{Duration, Instant};

use keylane_kafka::{Bulk, KafkaSource, KafkaSourceBuilder, Record};
use keylane_lab::brokers::{TIMEOUT, client_config};
use keylane_source::{FetchLimits, SeekTo, Source, SourceEvent};
use rdkafka::producer::{BaseProducer, BaseRecord, Producer};

use super::{Topic, live_producer, real_servers};
use crate::stages::is_deep;

/// A reader that takes all messages that the source has.
struct Reader {
    source: KafkaSource,
    /// The bytes read per partition. `None` until the partition has been fetched.
    bytes: Vec<Option<usize>>,
}

impl Reader {
    fn at_end(source: KafkaSourceBuilder, topic: &str, partitions: usize) -> Self {
        let source = source.assign((0..).take(partitions).map(|index| (topic, index)));
        let mut reader = Self { source: source.build().unwrap(), bytes: vec![None; partitions] };
        reader.until(|bytes| bytes.iter().all(Option::is_some));
        reader
    }

    fn until(&mut self, mut is_done: impl FnMut(&[Option<usize>]) -> bool) -> Duration {
        let (start, limits) = (Instant::now(), FetchLimits::new(1_000, 1 << 20));
        while !is_done(&self.bytes) {
            assert!(start.elapsed() < TIMEOUT, "stalled at {:?}", self.bytes);
            let mut events = Vec::new();
            self.source.poll(limits, Duration::from_millis(10), &mut events).unwrap();
            for event in events {
                match event {
                    SourceEvent::Assigned { queue, .. } => {
                        self.source.seek(queue, SeekTo::Earliest)
                    }
                    SourceEvent::Fetched(fetch) => {
                        let sizes = fetch.messages.iter().map(|it| it.payload().unwrap().len());
                        *self.bytes[fetch.queue.index() as usize].get_or_insert(0) +=
                            sizes.sum::<usize>();
                    }
                    _ => {}
                }
            }
        }
        start.elapsed()
    }
}

/// A broker returns such a message only if no earlier partition of the request has data.
#[test]
#[ignore = "needs KEYLANE_KAFKA_CLUSTER"]
fn a_message_larger_than_a_response_overtakes_a_backlog_on_a_real_cluster() {
    const LARGE: usize = 900_000;
    let (_cluster, servers) = real_servers();
    let (topic, producer) = (Topic::create(&servers, 4), live_producer(&servers));
    // A response has 128 KiB.
    let source =
        KafkaSource::builder(&servers, &topic.name).set("queued.max.messages.kbytes", "2048");
    let mut reader = Reader::at_end(source, &topic.name, 4);
    let mut sent = [0; 3];
    let mut keep_backlogs = |bulk: &mut Bulk<'_>, read: &[Option<usize>]| {
        for (partition, (sent, read)) in (0..).zip(sent.iter_mut().zip(read)) {
            while *sent < read.unwrap() + (4 << 20) {
                let record = Record::to(&topic.name).partition(partition);
                bulk.push(record.payload(&[7; 200])).unwrap();
                *sent += 200;
            }
        }
    };
    let filled = producer.send_all(|bulk| {
        keep_backlogs(bulk, &reader.bytes);
        Ok(())
    });
    filled.unwrap();
    let overtaken = producer.send_all(|bulk| {
        bulk.push(Record::to(&topic.name).partition(3).payload(&vec![7; LARGE]))?;
        let took = reader.until(|read| {
            keep_backlogs(bulk, read);
            read[3] == Some(LARGE)
        });
        println!("the large message was fetched after {took:.2?}");
        Ok(())
    });
    overtaken.unwrap();
    topic.delete();
}

#[test]
#[ignore = "needs KEYLANE_KAFKA_CLUSTER"]
fn a_large_transaction_on_a_real_cluster_is_fetched_once() {
    const SIZE: usize = 4_000;
    let (_cluster, servers) = real_servers();
    let cases = [(8, 18_000_000), (32, 32_000_000), (64, 32_000_000)];
    for (partitions, bytes) in cases.into_iter().take(if is_deep() { 3 } else { 1 }) {
        let topic = Topic::create(&servers, partitions);
        let source = KafkaSource::builder(&servers, &topic.name);
        let mut reader = Reader::at_end(source, &topic.name, partitions);
        let mut config = client_config(&servers);
        config.set("transactional.id", &topic.name).set("batch.size", "100000");
        let producer: BaseProducer = config.create().unwrap();
        producer.init_transactions(TIMEOUT).unwrap();
        let mut times = [1, 2, 3].map(|round| {
            producer.begin_transaction().unwrap();
            for partition in (0..).take(partitions).cycle().take(bytes / SIZE) {
                let record = BaseRecord::<(), _>::to(&topic.name).payload(&[7_u8; SIZE][..]);
                producer.send(record.partition(partition)).unwrap();
            }
            producer.flush(TIMEOUT).unwrap();
            // The source sees the open transaction first.
            let commit_at = Instant::now() + Duration::from_millis(600);
            reader.until(|_| Instant::now() >= commit_at);
            producer.commit_transaction(TIMEOUT).unwrap();
            reader.until(|read| read.iter().flatten().sum::<usize>() == round * bytes)
        });
        times.sort();
        println!("{} MB on {partitions} partitions: {times:.2?}", bytes / 1_000_000);
        assert_eq!(reader.source.traffic().discarded_bytes, 0);
        topic.delete();
    }
}
