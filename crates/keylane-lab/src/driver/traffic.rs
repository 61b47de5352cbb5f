//! A scenario's messages: their keys, a backlog, and a live rate. Each payload is the report of a
//! call for its message, so that a dead letter names its origin.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use keylane_harness::workload::{self, Prng};
use parking_lot::Mutex;
use xtask::outcome::Ended;

use super::concurrency::while_repeating;
use crate::brokers::{Brokers, Placement, Record, Topics};
use crate::judge::{Expect, Sent};
use crate::protocol::{Call, Program};

const PAYLOAD_BYTES: usize = 200;
/// The most messages that are sent at once.
const WRITE_MAX: usize = 50_000;
/// How much older the timestamps of skipped messages are.
const SKIPPED_AGE_MS: i64 = 60_000;

/// A scenario's topics and messages.
#[derive(Debug, Clone, Copy)]
pub struct Traffic {
    /// The number of queues of each topic.
    pub queues: u32,
    /// Where the queues are.
    pub placement: Placement,
    /// The distribution of the keys.
    pub keys: Keys,
    /// The number of distinct keys, unless `keys` has fewer.
    pub key_count: u64,
    /// The messages that are sent before the first step. The queues get their first three in turn.
    pub backlog: usize,
    /// The live messages per second.
    pub live: f64,
    /// The shortest time between two writes of live messages.
    pub interval: Duration,
    /// Whether the groups also subscribe to a topic without messages.
    pub has_idle_topic: bool,
    /// The messages' timestamp, if it is not the present. That of skipped messages is older.
    pub timestamp_ms: Option<i64>,
}

/// The distribution of the keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Keys {
    /// Random keys.
    Even,
    /// One key has 30 % of the messages.
    Hot,
    /// Each queue has one key.
    Few,
    /// No message has a key.
    Keyless,
    /// Even keys of the form `{"id":7}`.
    Json,
    /// Even keys, and every tenth message is a tombstone.
    Tombstones,
    /// Two topics have the same even keys.
    TwoTopics,
    /// The keys, and so the queues, take turns.
    InTurn,
    /// The same, but a new key replaces each after 40 messages, so that some end during each fault.
    Ending,
    /// The queues of two topics take turns. The second topic is compacted, and every other of its
    /// keys is unique, so that its message survives.
    Compacted,
}

impl Keys {
    pub(crate) const HOT_SHARE: f64 = 0.3;
}

impl Traffic {
    /// Returns traffic without a backlog, whose keys take turns.
    pub const fn live(queues: u32, key_count: u64, live: f64) -> Self {
        Self {
            queues,
            placement: Placement::FirstBroker,
            keys: Keys::InTurn,
            key_count,
            backlog: 0,
            live,
            interval: Duration::from_millis(50),
            has_idle_topic: false,
            timestamp_ms: None,
        }
    }
}

/// A scenario's topics, and the source of their messages.
pub(crate) struct Stream<'a> {
    traffic: Traffic,
    topics: Topics<'a>,
    idle: Option<Topics<'a>>,
    keys: workload::Keys,
    is_live: AtomicBool,
    required: AtomicUsize,
    /// Each queue's end after the latest skipped messages.
    skipped: Mutex<Vec<u64>>,
    /// The number of messages so far, and the generator of their keys. Locked during each write.
    state: Mutex<(u64, Prng)>,
}

impl<'a> Stream<'a> {
    /// Creates the topics, and sends the backlog.
    pub(crate) fn create(brokers: &'a dyn Brokers, traffic: Traffic) -> Ended<Self> {
        let mut shapes = vec![(traffic.queues, traffic.placement)];
        match traffic.keys {
            Keys::TwoTopics => shapes.push(shapes[0]),
            Keys::Compacted => shapes.push((traffic.queues, Placement::Compacted)),
            _ => {}
        }
        let idle =
            traffic.has_idle_topic.then(|| Topics::create(brokers, &[(2, traffic.placement)]));
        let stream = Self {
            traffic,
            topics: Topics::create(brokers, &shapes)?,
            idle: idle.transpose()?,
            keys: match traffic.keys {
                Keys::Hot => workload::Keys::hot(traffic.key_count, Keys::HOT_SHARE),
                Keys::Few | Keys::Keyless => workload::Keys::uniform(traffic.queues.into()),
                _ => workload::Keys::uniform(traffic.key_count),
            },
            is_live: false.into(),
            required: 0.into(),
            skipped: Mutex::default(),
            state: Mutex::new((0, Prng::new(1))),
        };
        stream.send(traffic.backlog, Expect::Required).map(|()| stream)
    }

    pub(super) fn topics(&self) -> &Topics<'a> {
        &self.topics
    }

    /// Returns a program that reads the topics.
    pub(super) fn subscribe(&self, program: Program) -> Program {
        let mut program = self.topics.subscribe(program);
        program
            .topics
            .extend(self.idle.iter().flat_map(|it| it.subscribe(Program::default()).topics));
        program
    }

    /// Returns the number of required messages so far.
    pub(super) fn required(&self) -> usize {
        self.required.load(Ordering::Relaxed)
    }

    pub(super) fn skipped(&self) -> Vec<u64> {
        self.skipped.lock().clone()
    }

    /// Waits for the current write, and returns all messages.
    pub(super) fn sent(&self) -> Vec<Vec<Sent>> {
        let _idle = self.state.lock();
        self.topics.sent()
    }

    /// Waits for the current write.
    pub(super) fn flush(&self) {
        drop(self.state.lock());
    }

    pub(super) fn set_live(&self, is_live: bool) {
        self.is_live.store(is_live, Ordering::Relaxed);
    }

    /// Calls `run`, and meanwhile sends the live messages whenever they are switched on.
    pub(super) fn while_live(&self, run: impl FnOnce() -> Ended) -> Ended {
        if self.traffic.live == 0.0 {
            return run();
        }
        let period = Duration::from_secs_f64(1.0 / self.traffic.live);
        let count = self.traffic.interval.as_micros().div_ceil(period.as_micros());
        let count = u32::try_from(count).unwrap_or(u32::MAX);
        let send = || {
            let state = &mut *self.state.lock();
            let is_live = self.is_live.load(Ordering::Relaxed);
            if is_live { self.write(state, count as usize, Expect::Required) } else { Ok(()) }
        };
        while_repeating(period * count, send, run)
    }

    pub(super) fn send(&self, count: usize, expect: Expect) -> Ended {
        for sent in (0..count).step_by(WRITE_MAX) {
            self.write(&mut self.state.lock(), WRITE_MAX.min(count - sent), expect)?;
        }
        if expect == Expect::Skipped {
            *self.skipped.lock() = self.topics.ends();
        }
        Ok(())
    }

    fn write(&self, (sent, random): &mut (u64, Prng), count: usize, expect: Expect) -> Ended {
        let numbers = *sent..*sent + count as u64;
        *sent = numbers.end;
        let mut ends = self.topics.ends();
        let age_ms = if expect == Expect::Skipped { SKIPPED_AGE_MS } else { 0 };
        let timestamp_ms = self.traffic.timestamp_ms.map(|timestamp_ms| timestamp_ms - age_ms);
        self.topics.append(numbers.map(|number| {
            let (queue, key, is_optional) = self.place(number, random);
            let call = Call { queue, offset: ends[queue as usize], key, ..Call::default() };
            ends[queue as usize] += 1;
            let is_tombstone = self.traffic.keys == Keys::Tombstones && number % 10 == 9;
            let payload = format!("{:PAYLOAD_BYTES$}", call.to_string());
            let key = match self.traffic.keys {
                Keys::Keyless => None,
                Keys::Json => Some(format!(r#"{{"id":{key}}}"#)),
                _ => Some(key.to_string()),
            };
            let record =
                Record { key, payload: (!is_tombstone).then(|| payload.into()), timestamp_ms };
            let expect = if is_optional { Expect::Optional } else { expect };
            self.required.fetch_add((expect == Expect::Required).into(), Ordering::Relaxed);
            (queue, record, expect)
        }))
    }

    /// Returns a message's queue and key, and whether compaction can remove it.
    fn place(&self, number: u64, random: &mut Prng) -> (u32, u64, bool) {
        let Traffic { keys, key_count, .. } = self.traffic;
        let queues = u64::from(self.traffic.queues);
        let (mut topic, mut is_optional) = (0, false);
        let key = match keys {
            Keys::InTurn => number % key_count,
            Keys::Ending => number % key_count + number / (40 * key_count) * key_count,
            Keys::Compacted => {
                let offset = number / (2 * queues);
                topic = number / queues % 2;
                is_optional = topic == 1 && offset % 2 == 1;
                let in_queue = match (topic, is_optional) {
                    (0, _) => offset % 5,
                    (_, true) => offset % 4,
                    (_, false) => offset,
                };
                in_queue * queues + number % queues
            }
            _ => {
                let key = self.keys.pick(random.next_u64());
                topic =
                    u64::from(keys == Keys::TwoTopics && number >= 3 * queues) * random.below(2);
                if number < 3 * queues { key - key % queues + number % queues } else { key }
            }
        };
        (
            u32::try_from(topic * queues + key % queues).expect("there are few queues"),
            key,
            is_optional,
        )
    }
}
