//! A producer is cut off from the broker, or throttled.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Once};
use std::time::Duration;

use keylane::{Consumer, FailurePolicy, Message, Outcome, Output, listen};
use keylane_harness::faults::{Fault, Protocol, Proxy, Target};
use keylane_kafka::{KafkaProducer, KafkaProducerBuilder, KafkaSource, KafkaSourceBuilder, Record};

use super::limits::set_quota;
use super::{STOP, Stage, is_deep, until};
use crate::member::Member;
use crate::observed::wait_for;
use crate::real_broker::{Broker, LOOKS_SOON};

const KEYS: u8 = 20;
const STEPS: u8 = 3;

/// As much of Kafka's protocol as a proxy needs to drop requests.
struct Requests;

impl Protocol for Requests {
    fn request(&self, frame: &[u8]) -> Option<(i32, String)> {
        Some((i32::from_be_bytes(*frame.get(4..)?.first_chunk()?), String::new()))
    }

    fn response(&self, frame: &[u8]) -> Option<i32> {
        frame.first_chunk().copied().map(i32::from_be_bytes)
    }

    fn reject(&self, _: &[u8]) -> io::Result<Vec<u8>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn encode_address(&self, address: SocketAddr) -> Vec<u8> {
        [address.ip().to_string().as_bytes(), &i32::from(address.port()).to_be_bytes()].concat()
    }

    fn responds_in_order(&self) -> bool {
        true
    }
}

/// An input topic with each key's steps, an output topic, and a proxy in front of the broker.
struct Copying {
    stage: Stage,
    outputs: Broker,
    proxy: Arc<Proxy>,
}

impl Copying {
    fn new() -> Self {
        let stage = Stage::new("sending", 1, &[]);
        let outputs = Broker::with_topic("sent", 1, &[]);
        let address = outputs.servers.parse().expect("KEYLANE_KAFKA is one broker's ip:port");
        let sent = stage.broker.producer().send_all(|bulk| {
            for step in 0..STEPS {
                for key in 0..KEYS {
                    bulk.push(Record::to(&stage.broker.topic).key(&[key]).payload(&[step]))?;
                }
            }
            Ok(())
        });
        sent.unwrap();
        Self { stage, outputs, proxy: Arc::new(Proxy::start(&[address], Requests).unwrap()) }
    }

    fn proxied_producer(&self) -> KafkaProducerBuilder {
        let servers = self.proxy.addresses()[0].to_string();
        KafkaProducer::builder(servers).set(LOOKS_SOON.0, LOOKS_SOON.1)
    }

    /// Starts a member that copies its messages with `producer`, and reaches the broker directly.
    fn start(&self, producer: KafkaProducer) -> Consumer {
        let topic = self.outputs.topic.clone();
        let listener = listen::handler(move |input: &Message| producer.send(copy(&topic, input)));
        Consumer::builder(self.stage.broker.source().build().unwrap()).start(listener).unwrap()
    }

    /// Returns the steps of each key that were stored before the next message of `producer`.
    fn stored(&self, producer: &KafkaProducer) -> BTreeMap<u8, Vec<u8>> {
        let end = Record::to(&self.outputs.topic);
        until("the end is stored", || producer.send(end).map_err(|error| error.to_string()));
        let mut reader = Member::new(self.outputs.source());
        reader.until("the end is read", |reader| {
            reader.messages.values().flatten().any(|message| message.key().is_none())
        });
        let mut steps = BTreeMap::<u8, Vec<u8>>::new();
        for message in reader.messages.values().flatten() {
            if let Some((key, step)) = message.key().zip(message.payload()) {
                steps.entry(key[0]).or_default().push(step[0]);
            }
        }
        steps
    }
}

fn copy<'a>(topic: &'a str, input: &'a Message) -> Record<'a> {
    Record::to(topic).key(input.key().unwrap()).payload(input.payload().unwrap())
}

fn each_step_once() -> BTreeMap<u8, Vec<u8>> {
    (0..KEYS).map(|key| (key, Vec::from_iter(0..STEPS))).collect()
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn a_listener_that_sends_commits_nothing_during_an_outage() {
    let copying = Copying::new();
    copying.proxy.inject(Target::Cluster, Fault::Drop);
    let producer = copying.proxied_producer().set("message.timeout.ms", "1000").build().unwrap();
    let consumer = copying.start(producer.clone());
    wait_for("a send fails", || consumer.metrics().failed > 0);
    assert_eq!(consumer.metrics().succeeded, 0);
    assert_eq!(copying.stage.progress(1)[0].0.unwrap_or(0), 0);
    copying.proxy.heal();
    copying.stage.until_committed(1);
    consumer.stop(STOP).unwrap();
    let mut stored = copying.stored(&producer);
    // A send that timed out may have been stored.
    for steps in stored.values_mut() {
        steps.dedup();
    }
    assert_eq!(stored, each_step_once());
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn a_brief_outage_fails_no_send() {
    let copying = Copying::new();
    let producer = copying.proxied_producer().build().unwrap();
    copying.stored(&producer);
    copying.proxy.inject(Target::Cluster, Fault::Disconnect);
    let consumer = copying.start(producer.clone());
    wait_for("the producer has retried", || {
        consumer.metrics().delivered > 0 && copying.proxy.injected() > 3
    });
    copying.proxy.heal();
    copying.stage.until_committed(1);
    consumer.stop(STOP).unwrap();
    assert_eq!(consumer.metrics().failed, 0);
    assert_eq!(copying.stored(&copying.outputs.producer()).len(), usize::from(KEYS));
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn a_member_that_was_cut_off_stores_nothing_after_its_successor() {
    let copying = Copying::new();
    let topic = &copying.stage.broker.topic;
    let proxy = Arc::clone(&copying.proxy);
    let source = KafkaSource::builder(proxy.addresses()[0].to_string(), topic).subscribe([topic]);
    let source = source.set("session.timeout.ms", "3000").build().unwrap();
    let producer = copying.proxied_producer().build().unwrap();
    let running = Arc::new(AtomicU32::new(0));
    let listener = listen::handler({
        let producer = producer.clone();
        let running = Arc::clone(&running);
        let outputs = copying.outputs.topic.clone();
        let cut = Once::new();
        move |input: &Message| {
            running.fetch_add(1, Ordering::SeqCst);
            cut.call_once(|| proxy.inject(Target::Cluster, Fault::Drop));
            let sent = producer.send(copy(&outputs, input));
            running.fetch_sub(1, Ordering::SeqCst);
            sent
        }
    });
    let cut_off = Consumer::builder(source).start(listener).unwrap();
    wait_for("the member is cut off", || running.load(Ordering::SeqCst) > 0);
    let successor = copying.start(copying.outputs.producer());
    copying.stage.until_committed(1);
    wait_for("its sends have failed", || running.load(Ordering::SeqCst) == 0);
    copying.proxy.heal();
    assert_eq!(copying.stored(&producer), each_step_once());
    for member in [cut_off, successor] {
        member.stop(STOP).unwrap();
    }
}

/// The member's outputs for step 1 wait in its producer, with a timeout that would outlast the cut.
#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn a_member_that_was_cut_off_stores_no_output_after_its_successor_at_least_once() {
    let copying = Copying::new();
    let topic = &copying.stage.broker.topic;
    let source = KafkaSource::builder(copying.proxy.addresses()[0].to_string(), topic);
    let source = source.subscribe([topic]).set("session.timeout.ms", "3000");
    let source = source.set("message.timeout.ms", "150000").set(LOOKS_SOON.0, LOOKS_SOON.1);
    let start = |source: KafkaSourceBuilder, allowed: &Arc<AtomicU32>| {
        let allowed = Arc::clone(allowed);
        let outputs = copying.outputs.topic.clone();
        let listener = listen::handler(move |input: &Message| {
            match u32::from(input.payload().unwrap()[0]) <= allowed.load(Ordering::SeqCst) {
                true => Outcome::DoneWith(vec![Output::copy_of(&outputs, input)]),
                false => Outcome::Retry,
            }
        });
        let delay = Duration::from_millis(20);
        let policy = FailurePolicy::default().backoff(delay, delay);
        Consumer::builder(source.build().unwrap()).failure(policy).start(listener).unwrap()
    };
    let allowed = Arc::new(AtomicU32::new(0));
    let cut_off = start(source, &allowed);
    wait_for("step 0 is committed", || copying.stage.progress(1)[0].0 == Some(KEYS.into()));
    copying.proxy.inject(Target::Cluster, Fault::Disconnect);
    allowed.store(1, Ordering::SeqCst);
    let successor = start(copying.stage.broker.source(), &Arc::new(AtomicU32::new(u32::MAX)));
    copying.stage.until_committed(1);
    successor.stop(STOP).unwrap();
    copying.proxy.heal();
    // Its next output would follow any that its producer still has.
    let producer = copying.outputs.producer();
    producer.send(Record::to(topic).key(&[KEYS]).payload(&[0])).unwrap();
    copying.stage.until_committed(1);
    cut_off.stop(STOP).unwrap();
    let mut stored = copying.stored(&producer);
    assert_eq!(stored.remove(&KEYS).unwrap().last(), Some(&0));
    assert_eq!(stored.len(), usize::from(KEYS));
    assert!(stored.values().all(|steps| steps.ends_with(&[1, 2])), "{stored:?}");
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn a_program_that_sends_and_exits_loses_nothing() {
    let stage = Stage::new("exit", 1, &[]);
    let record = Record::to(&stage.broker.topic).payload(b"x");
    // Dropping a producer waits for 100 ms, which would hide a send that does not wait.
    let producer = || KafkaProducer::builder(&stage.broker.servers).set("linger.ms", "500").build();
    producer().unwrap().send(record).unwrap();
    assert_eq!(stage.progress(1), [(None, 1)]);
    let sent =
        producer().unwrap().send_all(|bulk| Ok((0..200).try_for_each(|_| bulk.push(record))?));
    sent.unwrap();
    assert_eq!(stage.progress(1), [(None, 201)]);
}

/// A quota lets ten seconds' worth pass at once. The rest takes longer than a message's timeout.
#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn a_bulk_that_outlasts_the_message_timeout_is_stored() {
    if !is_deep() {
        return keylane_harness::skipped!("KEYLANE_DEEP is not 1");
    }
    std::thread::scope(|scope| {
        for (partitions, kilobytes_per_second) in [(1, 200), (32, 200), (32, 2_000)] {
            scope.spawn(move || fill_under_quota(partitions, kilobytes_per_second));
        }
    });
}

fn fill_under_quota(partitions: u16, kilobytes_per_second: i64) {
    let stage = Stage::new("throttled", partitions.into(), &[]);
    let Broker { servers, topic, .. } = &stage.broker;
    let rate = (kilobytes_per_second * 1_000).to_string();
    set_quota(servers, topic, "producer_byte_rate", &rate);
    let messages = 50 * kilobytes_per_second;
    let producer = KafkaProducer::builder(servers).set("client.id", topic).build().unwrap();
    let sent = producer.send_all(|bulk| {
        for number in 0..messages {
            bulk.push(Record::to(topic).key(&number.to_be_bytes()).payload(&[7; 1_000]))?;
        }
        Ok(())
    });
    sent.unwrap();
    let ends = stage.progress(partitions.into()).into_iter().map(|(_, end)| end);
    assert_eq!(ends.sum::<i64>(), messages);
}
