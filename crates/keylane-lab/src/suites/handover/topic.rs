//! The topics that the cases consume, with the same messages on either broker.

use std::time::Duration;

use bytes::Bytes;
use keylane_harness::workload::{Keys, Prng};
use xtask::outcome::Ended;

use crate::brokers::{Brokers, Placement, Record, Topics};
use crate::driver::concurrency::while_repeating;
use crate::judge::Expect;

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

pub(super) struct Topic<'a> {
    queues: u32,
    topics: Topics<'a>,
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

impl<'a> Topic<'a> {
    pub(super) fn create(brokers: &'a dyn Brokers, backlog: Backlog) -> Ended<Self> {
        let Backlog { queues, spread, messages } = backlog;
        let topic =
            Self { queues, topics: Topics::create(brokers, &[(queues, Placement::FirstBroker)])? };
        topic.append(spread.keys(queues).take(messages))?;
        Ok(topic)
    }

    pub(super) fn topics(&self) -> &Topics<'a> {
        &self.topics
    }

    /// Calls `run`, and meanwhile sends at a fixed rate.
    pub(super) fn while_live<T>(&self, live: Live, run: impl FnOnce() -> Ended<T>) -> Ended<T> {
        let mut keys = live.spread.keys(self.queues);
        let count = (live.per_second / BATCHES_PER_SECOND) as usize;
        let interval = Duration::from_secs(1) / BATCHES_PER_SECOND;
        while_repeating(interval, || self.append(keys.by_ref().take(count)), run)
    }

    fn append(&self, keys: impl Iterator<Item = u64>) -> Ended {
        self.topics.append(keys.map(|key| {
            let from_last = u32::try_from(key % u64::from(self.queues)).expect("below a u32");
            let payload = Some(Bytes::from_static(b"x"));
            (
                self.queues - 1 - from_last,
                Record { key: Some(key.to_string()), payload, timestamp_ms: None },
                Expect::Required,
            )
        }))
    }
}
