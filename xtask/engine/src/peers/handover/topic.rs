//! The topics that the cases consume, with the same messages on either broker.

use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use keylane::BoxError;
use keylane_harness::workload::{Keys, Prng};
use parking_lot::Mutex;

use crate::brokers::Broker;
use crate::outcome::{Ended, Failure};
use crate::peers::timed::now_us;
use crate::peers::unique_name;

/// The most frequent key. If some keys fail, this key is among them. It is in the last queue, which
/// changes its owner at a join.
pub(super) const HOT_KEY: u64 = 0;
const KEYS: u64 = 2_000;
const BATCHES_PER_SECOND: u32 = 10;

/// The distribution of the keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Spread {
    Even,
    /// 10,000 even keys.
    Wide,
    /// 10,000 keys with a Zipf distribution. The first key has a tenth of the messages.
    Zipf,
    /// One key has 5 % of the messages.
    Hot,
    LastQueue,
    /// All queues but the last.
    OtherQueues,
    KeyPerQueue,
}

/// The messages that a topic holds before a case starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Backlog {
    pub(super) queues: u32,
    pub(super) spread: Spread,
    pub(super) messages: usize,
}

/// The messages that are sent while a case runs.
#[derive(Debug, Clone, Copy)]
pub(super) struct Live {
    pub(super) spread: Spread,
    pub(super) per_second: u32,
}

/// Appends one message per key in each queue's list, and waits for the broker's acknowledgement.
type Writer = Box<dyn Fn(&[Vec<String>]) -> Result<(), BoxError> + Send + Sync>;

pub(super) struct Topic {
    name: String,
    queues: u32,
    writer: Writer,
    /// When the broker acknowledged each message, by queue and offset.
    sent_us: Mutex<Vec<Vec<u64>>>,
}

impl Spread {
    fn keys(self, queues: u32) -> impl Iterator<Item = u64> {
        let keys = match self {
            Self::Zipf => Keys::zipf(10_000, 1.0),
            Self::Wide => Keys::uniform(10_000),
            Self::Hot => Keys::hot(KEYS, 0.05),
            _ => Keys::uniform(KEYS),
        };
        let (mut random, queues) = (Prng::new(1), u64::from(queues));
        (0..).filter_map(move |index: u64| {
            let key = keys.pick(random.next_u64());
            match self {
                Self::Even | Self::Wide | Self::Zipf | Self::Hot => Some(key),
                Self::LastQueue => Some(key * queues),
                Self::OtherQueues => (!key.is_multiple_of(queues)).then_some(key),
                Self::KeyPerQueue => Some(index % queues),
            }
        })
    }
}

impl Topic {
    pub(super) fn create(broker: Broker, address: &str, backlog: Backlog) -> Ended<Self> {
        let Backlog { queues, spread, messages } = backlog;
        let name = unique_name("t");
        let writer = match broker {
            #[cfg(feature = "kafka")]
            Broker::Kafka => on_kafka(address, name.clone(), queues),
            #[cfg(feature = "rocketmq")]
            Broker::Rocketmq => on_rocketmq(address, &name, queues),
            #[cfg(not(all(feature = "kafka", feature = "rocketmq")))]
            missing => return Err(crate::again::with(missing.name())),
        };
        let writer = writer.map_err(|it| Failure::other(format!("create topic {name}"), it))?;
        let sent_us = Mutex::new(vec![Vec::new(); queues as usize]);
        let topic = Self { name, queues, writer, sent_us };
        topic.append(spread.keys(queues).take(messages))?;
        Ok(topic)
    }

    pub(super) fn name(&self) -> &str {
        &self.name
    }

    pub(super) fn queues(&self) -> u32 {
        self.queues
    }

    /// The number of messages in a queue.
    pub(super) fn end(&self, queue: u32) -> u64 {
        self.sent_us.lock()[queue as usize].len() as u64
    }

    pub(super) fn sent_us(&self, queue: u32, offset: u64) -> Option<u64> {
        self.sent_us.lock().get(queue as usize)?.get(usize::try_from(offset).ok()?).copied()
    }

    /// Sends at a fixed rate until the sender of `stop` is dropped.
    pub(super) fn feed(&self, live: Live, stop: &Receiver<()>) -> Ended {
        let (mut keys, mut due) = (live.spread.keys(self.queues), Instant::now());
        loop {
            self.append(keys.by_ref().take((live.per_second / BATCHES_PER_SECOND) as usize))?;
            due += Duration::from_secs(1) / BATCHES_PER_SECOND;
            let wait = due.saturating_duration_since(Instant::now());
            if stop.recv_timeout(wait) != Err(RecvTimeoutError::Timeout) {
                return Ok(());
            }
        }
    }

    fn append(&self, keys: impl Iterator<Item = u64>) -> Ended {
        let mut by_queue = vec![Vec::new(); self.queues as usize];
        for key in keys {
            let from_last = usize::try_from(key % u64::from(self.queues)).expect("below a u32");
            by_queue[self.queues as usize - 1 - from_last].push(key.to_string());
        }
        let failed = |error| Failure::other(format!("write topic {}", self.name), error);
        (self.writer)(&by_queue).map_err(failed)?;
        for (sent_us, keys) in self.sent_us.lock().iter_mut().zip(&by_queue) {
            sent_us.resize(sent_us.len() + keys.len(), now_us());
        }
        Ok(())
    }
}

#[cfg(feature = "kafka")]
fn on_kafka(servers: &str, topic: String, queues: u32) -> Result<Writer, BoxError> {
    use keylane_kafka::{KafkaProducer, Record};

    let producer = KafkaProducer::builder(servers).build()?;
    producer.create_topic(&topic, queues)?;
    Ok(Box::new(move |by_queue| {
        let sent = producer.send_all(|bulk| {
            for (partition, keys) in (0..).zip(by_queue) {
                for key in keys {
                    let record = Record::to(&topic).partition(partition);
                    bulk.push(record.key(key.as_bytes()).payload(b"x"))?;
                }
            }
            Ok(())
        });
        Ok(sent?)
    }))
}

#[cfg(feature = "rocketmq")]
fn on_rocketmq(address: &str, topic: &str, queues: u32) -> Result<Writer, BoxError> {
    use keylane_rocketmq::{Client, Outgoing};

    let client = Client::new([address])?;
    let route = client.create_topic(topic, queues)?;
    Ok(Box::new(move |by_queue| {
        for (queue, keys) in route.writable().iter().zip(by_queue) {
            for keys in keys.chunks(500) {
                let batch: Vec<_> = keys.iter().map(|key| Outgoing::new("x").key(key)).collect();
                client.send_batch(*queue, &batch)?;
            }
        }
        Ok(())
    }))
}
