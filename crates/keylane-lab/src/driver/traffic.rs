//! A scenario's messages: their keys, a backlog, and a live rate.

use std::time::Duration;

use bytes::Bytes;
use keylane_harness::workload::{self, Prng};
use parking_lot::Mutex;
use xtask::outcome::Ended;

use super::concurrency::while_repeating;
use crate::brokers::{Brokers, Placement, Record, Topics};

/// The number of queues of each topic.
pub(crate) const QUEUES: u32 = 4;
const PAYLOAD: Bytes = Bytes::from_static(&[b'x'; 200]);
/// The shortest time between two writes of live messages.
const INTERVAL_MIN: Duration = Duration::from_millis(50);
/// The most messages of a backlog that are sent at once.
const WRITE_MAX: usize = 50_000;

#[derive(Debug, Clone, Copy)]
pub(crate) struct Traffic {
    pub(crate) keys: Keys,
    /// The number of distinct keys, unless `keys` has fewer.
    pub(crate) key_count: u64,
    /// The messages that are sent before the group starts. The queues get their first three in turn.
    pub(crate) backlog: usize,
    /// The messages per second that are sent during the steps.
    pub(crate) live: f64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Keys {
    Even,
    /// One key has [`Keys::HOT_SHARE`] of the messages.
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
}

impl Keys {
    pub(crate) const HOT_SHARE: f64 = 0.3;
}

/// A scenario's topics, and the source of their messages.
pub(crate) struct Stream<'a> {
    traffic: Traffic,
    topics: Topics<'a>,
    keys: workload::Keys,
    /// The number of messages so far, and the generator of their keys. Locked during each write.
    state: Mutex<(u64, Prng)>,
}

impl<'a> Stream<'a> {
    pub(super) fn create(brokers: &'a dyn Brokers, traffic: Traffic) -> Ended<Self> {
        let sizes: &[_] = if traffic.keys == Keys::TwoTopics { &[QUEUES; 2] } else { &[QUEUES] };
        let topics = Topics::create(brokers, sizes, Placement::FirstBroker)?;
        let keys = match traffic.keys {
            Keys::Hot => workload::Keys::hot(traffic.key_count, Keys::HOT_SHARE),
            Keys::Few | Keys::Keyless => workload::Keys::uniform(QUEUES.into()),
            _ => workload::Keys::uniform(traffic.key_count),
        };
        let stream = Self { traffic, topics, keys, state: Mutex::new((0, Prng::new(1))) };
        stream.send_backlog().map(|()| stream)
    }

    pub(super) fn topics(&self) -> &Topics<'a> {
        &self.topics
    }

    pub(super) fn send_backlog(&self) -> Ended {
        let backlog = self.traffic.backlog;
        (0..backlog)
            .step_by(WRITE_MAX)
            .try_for_each(|sent| self.send(WRITE_MAX.min(backlog - sent)))
    }

    /// Calls `run` while the live messages are sent.
    pub(super) fn while_live(&self, run: impl FnOnce() -> Ended) -> Ended {
        if self.traffic.live == 0.0 {
            return run();
        }
        let period = Duration::from_secs_f64(1.0 / self.traffic.live);
        let count = INTERVAL_MIN.as_micros().div_ceil(period.as_micros());
        let count = u32::try_from(count).unwrap_or(u32::MAX);
        while_repeating(period * count, || self.send(count as usize), run)
    }

    fn send(&self, count: usize) -> Ended {
        let (sent, random) = &mut *self.state.lock();
        let numbers = *sent..*sent + count as u64;
        *sent = numbers.end;
        self.topics.append(numbers.map(|number| self.message(number, random)))
    }

    fn message(&self, number: u64, random: &mut Prng) -> (u32, Record) {
        let queues = u64::from(QUEUES);
        let mut key = self.keys.pick(random.next_u64());
        if number < 3 * queues {
            key = key - key % queues + number % queues;
        }
        let keys = self.traffic.keys;
        let topic = u64::from(keys == Keys::TwoTopics && number >= 3 * queues) * random.below(2);
        let queue = u32::try_from(topic * queues + key % queues).expect("there are few queues");
        let key = match keys {
            Keys::Keyless => None,
            Keys::Json => Some(format!(r#"{{"id":{key}}}"#)),
            _ => Some(key.to_string()),
        };
        let is_tombstone = keys == Keys::Tombstones && number % 10 == 9;
        (queue, Record { key, payload: (!is_tombstone).then_some(PAYLOAD) })
    }
}
