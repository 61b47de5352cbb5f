//! A listener's outputs are stored in order per key, despite refusals: at least once by default, and
//! exactly once on request. `KEYLANE_KAFKA_KILLS` raises the number of repetitions.

use std::collections::HashMap;
use std::time::Duration;

use keylane::{Consumer, Exhausted, FailurePolicy, Outcome, listen};
use keylane_kafka::{KafkaSource, KafkaSourceBuilder};
use keylane_source::{Message, Output, QueueId};
use rdkafka::consumer::Consumer as _;

use super::{ANSWER, Filler, STOP, Stage, until};
use crate::member::Member as Reader;
use crate::real_broker::{Broker, LOOKS_SOON};

/// Defines a test for each [`Guarantee`] from each of these functions.
macro_rules! with_each_guarantee {
    ($($test:ident),* $(,)?) => {
        mod at_least_once {
            $(#[test]
            #[ignore = "needs KEYLANE_KAFKA"]
            fn $test() {
                super::$test(crate::engine::outputs::Guarantee::AtLeastOnce);
            })*
        }
        mod exactly_once {
            $(#[test]
            #[ignore = "needs KEYLANE_KAFKA"]
            fn $test() {
                super::$test(crate::engine::outputs::Guarantee::ExactlyOnce);
            })*
        }
    };
}

mod contents;
mod control;
mod refused;
mod releases;
mod stuck_key;

const PARTITIONS: u32 = 4;
const KEYS: u64 = 200;

fn kills(default: usize) -> usize {
    std::env::var("KEYLANE_KAFKA_KILLS").map_or(default, |kills| kills.parse().unwrap())
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Guarantee {
    AtLeastOnce,
    ExactlyOnce,
}

impl Guarantee {
    fn select(self, source: KafkaSourceBuilder) -> KafkaSourceBuilder {
        match self {
            Self::AtLeastOnce => source,
            Self::ExactlyOnce => source.exactly_once(),
        }
    }
}

/// An input topic and an output topic.
struct Flow {
    guarantee: Guarantee,
    stage: Stage,
    outputs: Broker,
}

impl Flow {
    fn new(test: &str, guarantee: Guarantee) -> Self {
        Self::with_output_settings(test, guarantee, &[])
    }

    fn with_output_settings(test: &str, guarantee: Guarantee, settings: &[(&str, &str)]) -> Self {
        let partitions = i32::try_from(PARTITIONS).unwrap();
        let stage = Stage::new(test, partitions, &[]);
        let outputs = Broker::with_topic(&format!("{test}-outputs"), partitions, settings);
        Self { guarantee, stage, outputs }
    }

    /// A source whose session outlasts the pauses of a loaded machine.
    fn patient_source(&self) -> KafkaSourceBuilder {
        self.guarantee.select(self.stage.broker.source().set("session.timeout.ms", "45000"))
    }

    /// Waits until the group has committed everything, then checks all committed outputs.
    fn verdict(&self, sent: u64) {
        self.stage.until_committed(PARTITIONS);
        let by_key = |topic: &Broker| {
            let mut keys = HashMap::<_, Vec<_>>::new();
            for (key, number) in self.read(&topic.topic) {
                keys.entry(key).or_default().push(number);
            }
            keys
        };
        // Check the input first, because a fault in it would also appear in the outputs.
        let inputs = by_key(&self.stage.broker);
        assert!(inputs.values().all(|numbers| numbers.is_sorted_by(|one, next| one < next)));
        assert_eq!(inputs.values().map(Vec::len).sum::<usize>() as u64, sent);
        let outputs = by_key(&self.outputs);
        assert_eq!(outputs.len(), inputs.len(), "keys with outputs");
        for (key, inputs) in inputs {
            let outputs = &outputs[&key];
            let mut next = 0;
            for (at, output) in outputs.iter().enumerate() {
                let index = inputs.binary_search(output).unwrap();
                let is_repeat = index < next && self.guarantee == Guarantee::AtLeastOnce;
                let around = &outputs[at.saturating_sub(4)..outputs.len().min(at + 5)];
                assert!(index == next || is_repeat, "{key}: {output} is out of order: {around:?}");
                next = index + 1;
            }
            assert_eq!(next, inputs.len(), "{key} does not end on its newest output");
        }
    }

    /// Returns the keys and numbers of a topic's messages, in order per partition.
    fn read(&self, topic: &str) -> Vec<(String, u64)> {
        let of = |message: &Message| {
            let text = |bytes: Option<&[u8]>| str::from_utf8(bytes.unwrap()).unwrap().to_owned();
            (text(message.key()), text(message.payload()).parse().unwrap())
        };
        self.messages(topic).iter().map(of).collect()
    }

    /// Returns a topic's messages, in order per partition.
    fn messages(&self, topic: &str) -> Vec<Message> {
        let all = (0..PARTITIONS).map(|partition| (topic, partition));
        // A group that has committed nothing begins at the start.
        let group = format!("{topic}-read");
        let source = KafkaSource::builder(&self.outputs.servers, &group).assign(all.clone());
        let mut reader = Reader::joined(source, PARTITIONS as usize);
        for (topic, partition) in all {
            let index = i32::try_from(partition).unwrap();
            let (_, end) = self.stage.outsider.fetch_watermarks(topic, index, ANSWER).unwrap();
            let (queue, end) = (QueueId::new(topic, partition), u64::try_from(end).unwrap());
            reader.until("the end is read", |reader| {
                reader.positions.get(&queue).map_or(0, |position| position.get()) >= end
            });
        }
        reader.close().unwrap();
        reader.messages.values().flatten().cloned().collect()
    }
}

fn copy(message: &Message, topic: &str) -> Outcome {
    let output = Output::to(topic).with_key(message.key_bytes().unwrap().clone());
    Outcome::DoneWith(vec![output.with_payload(message.payload_bytes().unwrap().clone())])
}

/// Starts a consumer that copies each message to the output topic. Some attempts fail.
fn pass_on(source: KafkaSourceBuilder, outputs: &str) -> Consumer {
    let source = source.set(LOOKS_SOON.0, LOOKS_SOON.1).build().unwrap();
    let outputs = outputs.to_owned();
    let listener = listen::each(move |message: &Message, context| {
        match (message.offset().get() + u64::from(context.attempt())) % 50 {
            0 => Err("it fails now and then".into()),
            _ => Ok(copy(message, &outputs)),
        }
    });
    let policy = FailurePolicy::default().backoff(Duration::from_millis(5), Duration::from_secs(1));
    let builder = Consumer::builder(source).shards(8).failure(policy);
    builder.commit_interval(Duration::from_millis(50)).start(listener).unwrap()
}

with_each_guarantee!(an_output_that_is_too_large_fails_its_message_alone);

fn an_output_that_is_too_large_fails_its_message_alone(guarantee: Guarantee) {
    let is_too_large = |n: &u64| n % 4 == 1;
    let flow = Flow::new("too-large", guarantee);
    let outputs = flow.outputs.topic.clone();
    let source = flow.patient_source();
    let listener = listen::each(move |message: &Message, _| {
        let payload = message.payload_bytes().unwrap().clone();
        let n: u64 = str::from_utf8(&payload).unwrap().parse().unwrap();
        let payload = if is_too_large(&n) { vec![b'0'; 2 << 20].into() } else { payload };
        let output = Output::to(&*outputs).with_key(message.key_bytes().unwrap().clone());
        Ok(Outcome::DoneWith(vec![output.with_payload(payload)]))
    });
    let policy = FailurePolicy::default().attempts_max(1).then(Exhausted::Skip);
    let builder = Consumer::builder(source.build().unwrap()).failure(policy);
    // One partition has only such messages, which would look like an outage.
    let consumer = builder.circuit_breaker(None).dead_letter_budget(None).start(listener).unwrap();
    let mut filler = Filler::new(&flow.stage, PARTITIONS, KEYS);
    let too_large = kills(8) as u64;
    let all = 0..4 * too_large;
    all.clone().for_each(|_| filler.send());
    filler.flush();
    flow.stage.until_committed(PARTITIONS);
    let mut stored: Vec<_> = flow.read(&flow.outputs.topic).into_iter().map(|(_, n)| n).collect();
    stored.sort_unstable();
    assert_eq!(stored, all.filter(|n| !is_too_large(n)).collect::<Vec<_>>());
    assert_eq!(consumer.metrics().skipped, too_large);
    consumer.stop(STOP).unwrap();
}
