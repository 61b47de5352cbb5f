//! A listener's producer, or a member with outputs, is cut off from the broker.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Once};
use std::time::Duration;

use keylane::{Consumer, FailurePolicy, Message, Outcome, Output, listen};
use keylane_kafka::{KafkaProducer, KafkaProducerBuilder, KafkaSource, KafkaSourceBuilder, Record};
use keylane_lab::brokers::{Brokers, Placement, unique_name};
use keylane_lab::links::{Fault, Relay, Target};
use xtask::brokers::Broker;

use super::{partitions, relay, retry};
use crate::stages::shared;

const KEYS: u8 = 20;
const STEPS: u8 = 3;
const STOP: Duration = Duration::from_secs(20);
/// A client otherwise waits for up to 10 s before it connects again.
const RECONNECTS_SOON: (&str, &str) = ("reconnect.backoff.max.ms", "500");

/// An input topic with each key's steps, an output topic, and a relay in front of the broker. The
/// group has the input's name. A payload is its key's letter and its step.
struct Copying {
    brokers: Box<dyn Brokers>,
    input: String,
    output: String,
    relay: Arc<Relay>,
}

impl Copying {
    fn new() -> Self {
        let (brokers, input, output) =
            (shared(Broker::Kafka), unique_name("sending"), unique_name("sent"));
        for topic in [&input, &output] {
            brokers.create_topic(topic, 1, Placement::FirstBroker).unwrap();
        }
        let copying =
            Self { relay: Arc::new(relay(&brokers.address(), &input)), brokers, input, output };
        let producer = copying.producer();
        (0..STEPS).for_each(|step| (0..KEYS).for_each(|key| copying.send(&producer, key, step)));
        copying
    }

    fn send(&self, producer: &KafkaProducer, key: u8, step: u8) {
        producer
            .send(Record::to(&self.input).key(&[key]).payload(&[b'a' + key, b'0' + step]))
            .unwrap();
    }

    fn producer(&self) -> KafkaProducer {
        KafkaProducer::builder(self.brokers.address()).build().unwrap()
    }

    fn relayed_producer(&self) -> KafkaProducerBuilder {
        KafkaProducer::builder(self.relay.address()).set(RECONNECTS_SOON.0, RECONNECTS_SOON.1)
    }

    /// Returns a source that reaches the broker directly.
    fn source(&self) -> KafkaSourceBuilder {
        KafkaSource::builder(self.brokers.address(), &self.input).subscribe([&self.input])
    }

    fn committed(&self) -> u64 {
        let commits = self.brokers.commits(&self.input, &partitions(&self.input, 1)).unwrap();
        retry("read the commit", || commits().ok_or("no answer"))[0]
    }

    fn await_commit(&self, offset: u8) {
        wait_for("the commit", || self.committed() == u64::from(offset));
    }

    /// Starts a member that copies its messages with `producer`, and reaches the broker directly.
    fn start(&self, producer: KafkaProducer) -> Consumer {
        let topic = self.output.clone();
        let listener = listen::handler(move |input: &Message| producer.send(copy(&topic, input)));
        Consumer::builder(self.source().build().unwrap()).start(listener).unwrap()
    }

    /// Returns the steps of each key that were stored before the next message of `producer`.
    fn stored(&self, producer: &KafkaProducer) -> BTreeMap<u8, Vec<u8>> {
        retry("store the end", || producer.send(Record::to(&self.output)));
        let mut steps = BTreeMap::<u8, Vec<u8>>::new();
        for payload in self.brokers.read(&self.output).unwrap() {
            let &[key, step] = payload.as_bytes() else { panic!("{payload}") };
            steps.entry(key - b'a').or_default().push(step - b'0');
        }
        steps
    }
}

fn wait_for(what: &str, holds: impl Fn() -> bool) {
    retry(what, || holds().then_some(()).ok_or("timed out"));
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
    copying.relay.inject(Target::Cluster, Fault::Drop);
    let producer = copying.relayed_producer().set("message.timeout.ms", "1000").build().unwrap();
    let consumer = copying.start(producer.clone());
    wait_for("a send fails", || consumer.metrics().failed > 0);
    assert_eq!(consumer.metrics().succeeded, 0);
    assert_eq!(copying.committed(), 0);
    copying.relay.heal();
    copying.await_commit(STEPS * KEYS);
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
    let producer = copying.relayed_producer().build().unwrap();
    copying.stored(&producer);
    copying.relay.inject(Target::Cluster, Fault::Disconnect);
    let consumer = copying.start(producer.clone());
    wait_for("the producer has retried", || {
        consumer.metrics().delivered > 0 && copying.relay.injected() > 3
    });
    copying.relay.heal();
    copying.await_commit(STEPS * KEYS);
    consumer.stop(STOP).unwrap();
    assert_eq!(consumer.metrics().failed, 0);
    assert_eq!(copying.stored(&copying.producer()).len(), usize::from(KEYS));
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn a_listener_that_was_cut_off_sends_nothing_after_its_successor() {
    let copying = Copying::new();
    let topic = &copying.input;
    let relay = Arc::clone(&copying.relay);
    let source = KafkaSource::builder(relay.address(), topic).subscribe([topic]);
    let source = source.set("session.timeout.ms", "3000").build().unwrap();
    let producer = copying.relayed_producer().build().unwrap();
    let running = Arc::new(AtomicU32::new(0));
    let listener = listen::handler({
        let producer = producer.clone();
        let running = Arc::clone(&running);
        let outputs = copying.output.clone();
        let cut = Once::new();
        move |input: &Message| {
            running.fetch_add(1, Ordering::SeqCst);
            cut.call_once(|| relay.inject(Target::Cluster, Fault::Drop));
            let sent = producer.send(copy(&outputs, input));
            running.fetch_sub(1, Ordering::SeqCst);
            sent
        }
    });
    let cut_off = Consumer::builder(source).start(listener).unwrap();
    wait_for("the member is cut off", || running.load(Ordering::SeqCst) > 0);
    let successor = copying.start(copying.producer());
    copying.await_commit(STEPS * KEYS);
    wait_for("its sends have failed", || running.load(Ordering::SeqCst) == 0);
    copying.relay.heal();
    assert_eq!(copying.stored(&producer), each_step_once());
    for member in [cut_off, successor] {
        member.stop(STOP).unwrap();
    }
}

/// The member's outputs for step 1 wait in its producer, with a timeout that would outlast the cut.
#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn a_member_that_was_cut_off_stores_no_output_after_its_successor() {
    let copying = Copying::new();
    let topic = &copying.input;
    let source = KafkaSource::builder(copying.relay.address(), topic);
    let source = source.subscribe([topic]).set("session.timeout.ms", "3000");
    let source =
        source.set("message.timeout.ms", "150000").set(RECONNECTS_SOON.0, RECONNECTS_SOON.1);
    let start = |source: KafkaSourceBuilder, allowed: &Arc<AtomicU32>| {
        let allowed = Arc::clone(allowed);
        let outputs = copying.output.clone();
        let listener = listen::handler(move |input: &Message| {
            match u32::from(input.payload().unwrap()[1] - b'0') <= allowed.load(Ordering::SeqCst) {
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
    copying.await_commit(KEYS);
    copying.relay.inject(Target::Cluster, Fault::Disconnect);
    allowed.store(1, Ordering::SeqCst);
    let successor = start(copying.source(), &Arc::new(AtomicU32::new(u32::MAX)));
    copying.await_commit(STEPS * KEYS);
    successor.stop(STOP).unwrap();
    copying.relay.heal();
    // Its next output would follow any that its producer still has.
    let producer = copying.producer();
    copying.send(&producer, KEYS, 0);
    copying.await_commit(STEPS * KEYS + 1);
    cut_off.stop(STOP).unwrap();
    let mut stored = copying.stored(&producer);
    assert_eq!(stored.remove(&KEYS).unwrap().last(), Some(&0));
    assert_eq!(stored.len(), usize::from(KEYS));
    assert!(stored.values().all(|steps| steps.ends_with(&[1, 2])), "{stored:?}");
}
