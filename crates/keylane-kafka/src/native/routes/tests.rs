//! Checks the routes against the linked librdkafka.

use std::thread::sleep;
use std::time::{Duration, Instant};

use rdkafka::mocking::MockCluster;

use super::*;
use crate::native::{Client, Reader};
use crate::{KafkaProducer, KafkaSource, Record};

const TIMEOUT: Duration = Duration::from_secs(60);
const BATCH: usize = 100_000;

/// A client with two held partitions. A response has one message of a partition.
struct Fixture {
    client: Client,
    reader: Reader,
    routes: Routes,
    offsets: [Vec<u64>; 2],
    start: Instant,
}

fn queue(index: u32) -> QueueId {
    QueueId::new("t", index)
}

impl Fixture {
    fn new(servers: &str, messages: usize, dummies: usize) -> Self {
        let producer = KafkaProducer::builder(servers).set("enable.idempotence", "false");
        let producer = producer.set("batch.num.messages", "1").build().unwrap();
        let sent = producer.send_all(|bulk| {
            for partition in [0, 1].repeat(messages) {
                bulk.push(Record::to("t").partition(partition).payload(&[7; BATCH]))?;
            }
            Ok(())
        });
        sent.unwrap();
        let mut config = KafkaSource::builder(servers, "g").client_config();
        config.set("queued.min.messages", dummies.to_string());
        config.set("fetch.message.max.bytes", "100").set("fetch.queue.backoff.ms", "1");
        let client = Client::new(&config, Arc::default(), None).unwrap();
        let (reader, routes) = (client.reader(false).unwrap(), client.routes(dummies));
        (0..2).for_each(|index| routes.hold(queue(index)));
        client.assign(&[(queue(0), 0), (queue(1), 0)]).unwrap();
        Self { client, reader, routes, offsets: Default::default(), start: Instant::now() }
    }

    fn read(&mut self, keeps_fetching: bool) {
        assert!(self.start.elapsed() < TIMEOUT, "{:?}", self.offsets);
        let mut runs = Vec::new();
        self.routes.collect(keeps_fetching);
        self.reader.read(usize::MAX, &mut runs);
        for message in runs.iter().flat_map(|run| &run.messages) {
            self.offsets[message.queue().index() as usize].push(message.offset().get());
        }
    }

    fn fetched_messages(&self) -> u64 {
        self.client.handle.signal.fetched_bytes() / BATCH as u64
    }
}

#[test]
fn held_and_stopped_partitions_fetch_nothing() {
    let cluster = MockCluster::new(1).unwrap();
    let mut it = Fixture::new(&cluster.bootstrap_servers(), 5, 1);
    it.routes.open(queue(0));
    while it.offsets[0].is_empty() {
        sleep(Duration::from_millis(50));
        it.read(false);
    }
    sleep(Duration::from_millis(100)); // Time for a second response, which must not come.
    it.routes.hold(queue(0));
    it.read(true);
    sleep(Duration::from_millis(100));
    assert_eq!((it.fetched_messages(), it.offsets), (1, [vec![0], vec![]]));
}

#[test]
fn changing_routes_neither_loses_nor_reorders_nor_refetches() {
    let cluster = MockCluster::new(1).unwrap();
    let mut it = Fixture::new(&cluster.bootstrap_servers(), 45, 3);
    let mut random = 1_u32;
    while it.offsets.iter().any(|read| !read.contains(&44)) {
        random = random.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        let draw = random >> 16;
        match draw % 9 {
            0 => it.read(draw.is_multiple_of(2)),
            1..5 => it.routes.hold(queue(draw % 2)),
            _ => it.routes.open(queue(draw % 2)),
        }
        sleep(Duration::from_micros(200));
    }
    assert_eq!(it.offsets, [(); 2].map(|()| Vec::from_iter(0..45)));
    assert_eq!(it.fetched_messages(), 90);
    let (signal, start) = (Arc::clone(&it.client.handle.signal), it.start);
    drop(it);
    // The client keeps the signal until it is destroyed.
    while Arc::strong_count(&signal) > 1 {
        assert!(start.elapsed() < TIMEOUT, "the client has leaked");
        sleep(Duration::from_millis(5));
    }
}
