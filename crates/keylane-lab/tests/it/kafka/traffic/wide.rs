//! Compares the source with a plain consumer on one busy partition of a wide topic on a distant
//! broker.
//!
//! The checks count fetch requests, each of which costs a round trip. Times are only printed.

use std::sync::mpsc::{Receiver, RecvTimeoutError, TryRecvError, channel};
use std::thread::scope;
use std::time::{Duration, Instant};

use keylane::{Consumer, Message, Outcome, listen};
use keylane_kafka::{KafkaProducer, KafkaSource, Record};
use keylane_lab::brokers::{TIMEOUT, client_config, unique_name};
use keylane_lab::links::{Link, Relay};
use rdkafka::Message as _;
use rdkafka::consumer::{BaseConsumer, Consumer as _};
use xtask::brokers::Broker;

use super::{Case, PLAIN, Plain, Topic, live_producer, real_servers};
use crate::stages::skips_long_form;

const PARTITIONS: u32 = 256;
const BUSY: u32 = 100;
const MS: Duration = Duration::from_millis(1);

#[derive(Debug, Clone, Copy)]
enum Client {
    Keylane,
    PlainLoop,
}

/// A client's progress on the busy partition.
struct Watch {
    arrivals: Receiver<()>,
    relay: Relay,
}

impl Watch {
    /// Waits for `count` more messages, and returns the number of fetch requests and the time
    /// taken.
    fn await_messages(&self, count: u32) -> (usize, Duration) {
        self.relay.take_requests();
        let start = Instant::now();
        (0..count).for_each(|_| self.arrivals.recv_timeout(TIMEOUT).unwrap());
        (self.relay.take_requests().remove("Fetch").unwrap_or_default(), start.elapsed())
    }
}

struct WideTopic {
    servers: String,
    topic: Topic,
    producer: KafkaProducer,
}

impl WideTopic {
    fn create(servers: String) -> Self {
        let topic = Topic::create(&servers, PARTITIONS as usize);
        // Waits for the leaders.
        Plain::new(&Case { partitions: PARTITIONS as usize - 1, ..PLAIN }, &servers, &topic.name);
        Self { producer: live_producer(&servers), servers, topic }
    }

    fn record<'a>(&'a self, partition: u32, payload: &'a [u8]) -> Record<'a> {
        Record::to(&self.topic.name).partition(partition).key(b"key").payload(payload)
    }

    /// Runs a client in a new group for as long as `measure` takes.
    fn read<T>(
        &self,
        client: Client,
        round_trip: Duration,
        measure: impl FnOnce(&Watch) -> T,
    ) -> T {
        let brokers = Vec::from_iter(self.servers.split(','));
        let (topic, group) = (self.topic.name.as_str(), unique_name("wide"));
        let (sender, arrivals) = channel();
        let relay = Relay::start(Broker::Kafka, &brokers, &Link::unlimited(round_trip)).unwrap();
        let watch = Watch { arrivals, relay };
        let handle = move |partition| _ = (partition == BUSY).then(|| sender.send(()));
        match client {
            Client::Keylane => {
                let source = KafkaSource::builder(watch.relay.address(), group).subscribe([topic]);
                let listener = listen::each(move |message: &Message, _| {
                    handle(message.queue().index());
                    Ok(Outcome::Done)
                });
                let _consumer = Consumer::builder(source.build().unwrap()).start(listener).unwrap();
                measure(&watch)
            }
            Client::PlainLoop => scope(|scope| {
                let mut config = client_config(&watch.relay.address());
                config.set("group.id", group).set("auto.offset.reset", "earliest");
                config.set("fetch.wait.max.ms", "100").set("fetch.queue.backoff.ms", "10");
                let consumer: BaseConsumer = config.create().unwrap();
                consumer.subscribe(&[topic]).unwrap();
                let (_running, ended) = channel::<()>();
                scope.spawn(move || {
                    while ended.try_recv() == Err(TryRecvError::Empty) {
                        if let Some(Ok(message)) = consumer.poll(50 * MS) {
                            handle(message.partition().cast_unsigned());
                        }
                    }
                });
                measure(&watch)
            }),
        }
    }
}

#[test]
#[ignore = "needs KEYLANE_KAFKA_CLUSTER"]
fn a_lagging_partition_on_a_real_cluster_needs_the_round_trips_of_a_plain_loop() {
    const MESSAGES: u32 = 20_000;
    let (_cluster, servers) = real_servers();
    if skips_long_form() {
        return;
    }
    let wide = WideTopic::create(servers);
    // A larger batch would arrive whole, whatever the fetch size.
    let producer = KafkaProducer::builder(&wide.servers).set("batch.size", "16384");
    let producer = producer.build().unwrap();
    let sent = producer.send_all(|bulk| {
        for _ in 0..=MESSAGES {
            bulk.push(wide.record(BUSY, &[7; 4_000]))?;
        }
        Ok(())
    });
    sent.unwrap();
    let fetches = [2 * MS, 30 * MS].map(|round_trip| {
        [Client::PlainLoop, Client::Keylane].map(|client| {
            let (fetches, took) = wide.read(client, round_trip, |watch| {
                watch.await_messages(1);
                watch.await_messages(MESSAGES)
            });
            let rate = f64::from(MESSAGES) / took.as_secs_f64();
            println!("{client:?} at {round_trip:?}: {rate:.0} msg/s, {fetches} fetches");
            fetches
        })
    });
    wide.topic.delete();
    // The margin is for the requests to idle nodes, whose number depends on the time.
    assert!(fetches.iter().all(|[plain, ours]| *ours <= 3 * plain), "{fetches:?}");
}

/// A broker returns a message above the partition's fetch size only if no earlier partition has data.
#[test]
#[ignore = "needs KEYLANE_KAFKA_CLUSTER"]
fn a_large_live_message_on_a_real_cluster_needs_the_round_trips_of_a_plain_loop() {
    let (_cluster, servers) = real_servers();
    if skips_long_form() {
        return;
    }
    let (wide, large) = (&WideTopic::create(servers), vec![7; 300_000]);
    let (producer, mut sent) = (live_producer(&wide.servers), 0);
    let send_large = || producer.send(wide.record(BUSY, &large)).unwrap();
    let [plain, ours] = scope(|scope| {
        let (_running, ended) = channel::<()>();
        scope.spawn(move || {
            let others = (0..PARTITIONS).cycle().step_by(37).filter(|it| *it != BUSY);
            let is_running = |_: &u32| ended.recv_timeout(5 * MS) == Err(RecvTimeoutError::Timeout);
            for partition in others.take_while(is_running) {
                wide.producer.send(wide.record(partition, b"small")).unwrap();
            }
        });
        [Client::PlainLoop, Client::Keylane].map(|client| {
            let waits = wide.read(client, 30 * MS, |watch| {
                send_large();
                watch.await_messages(sent + 1);
                [(); 20].map(|()| {
                    send_large();
                    watch.await_messages(1)
                })
            });
            sent += 21;
            let fetches: usize = waits.iter().map(|(fetches, _)| fetches).sum();
            let mut delays = waits.map(|(_, delay)| delay);
            delays.sort();
            let (median, longest) = (delays[10], delays[19]);
            println!("{client:?}: median {median:.0?}, at most {longest:.0?}, {fetches} fetches");
            fetches
        })
    });
    wide.topic.delete();
    assert!(ours <= 3 * plain.max(20), "{ours} fetches, and {plain} for the plain loop");
}
