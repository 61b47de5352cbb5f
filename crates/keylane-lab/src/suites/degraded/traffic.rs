//! The two topics that a case consumes: one with a backlog, and one with live messages.
//!
//! The queues of both are numbered together, the backlog's first. A key's remainder by their count
//! is its queue's number, so a member need not report topics and brokers.

use std::time::Duration;

use bytes::Bytes;
use keylane_harness::workload::Prng;
use parking_lot::Mutex;
use xtask::outcome::Ended;

use crate::brokers::{Brokers, Placement, Record, Topics};
use crate::driver::concurrency::while_repeating;
use crate::judge::Expect;

const KEYS_PER_QUEUE: u64 = 250;
/// How often each live queue gets a message.
const LIVE_INTERVAL: Duration = Duration::from_secs(1);
const LIVE_BYTES: usize = 100;
/// The payload that a queue's backlog gets with each write.
const BATCH_BYTES: usize = 256 << 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Shape {
    pub(super) placement: Placement,
    /// The number of queues with a backlog.
    pub(super) queues: u32,
    pub(super) messages: usize,
    /// The payload of each message of the backlog.
    pub(super) bytes: usize,
    pub(super) live_queues: u32,
    /// Whether the backlog is sent only when the condition begins.
    pub(super) is_burst: bool,
}

pub(super) struct Traffic<'a> {
    shape: Shape,
    topics: Topics<'a>,
    /// Whether the troubled broker's queues get no messages. Locked during each live write.
    is_paused: Mutex<bool>,
}

impl Shape {
    pub(super) fn all_queues(self) -> u32 {
        self.queues + self.live_queues
    }

    pub(super) fn is_live(self, queue: u32) -> bool {
        queue >= self.queues
    }

    pub(super) fn payload(self, queue: u32) -> usize {
        if self.is_live(queue) { LIVE_BYTES } else { self.bytes }
    }
}

impl<'a> Traffic<'a> {
    pub(super) fn create(brokers: &'a dyn Brokers, shape: Shape) -> Ended<Self> {
        let topics = Topics::create(
            brokers,
            &[shape.queues, shape.live_queues].map(|it| (it, shape.placement)),
        )?;
        let traffic = Self { shape, topics, is_paused: false.into() };
        if shape.is_burst {
            traffic.append(0..shape.queues, 1, LIVE_BYTES)?;
        } else {
            traffic.append_backlog(shape.messages / shape.queues as usize)?;
        }
        Ok(traffic)
    }

    /// Sends the backlog if it is a burst.
    pub(super) fn send_burst(&self) -> Ended {
        let Shape { is_burst, messages, queues, .. } = self.shape;
        if is_burst { self.append_backlog(messages / queues as usize) } else { Ok(()) }
    }

    /// Appends this many messages to each of the backlog's queues.
    fn append_backlog(&self, mut remaining: usize) -> Ended {
        while remaining > 0 {
            let count = remaining.min((BATCH_BYTES / self.shape.bytes).max(1));
            self.append(0..self.shape.queues, count, self.shape.bytes)?;
            remaining -= count;
        }
        Ok(())
    }

    pub(super) fn topics(&self) -> &Topics<'a> {
        &self.topics
    }

    /// Stops or resumes the live messages of the troubled broker's queues. A write would
    /// otherwise hold up the messages of the other queues.
    pub(super) fn set_paused(&self, is_paused: bool) {
        *self.is_paused.lock() = is_paused;
    }

    fn send_live(&self) -> Ended {
        let is_paused = self.is_paused.lock();
        let live = self.shape.queues..self.shape.all_queues();
        let open = live.filter(|queue| !(*is_paused && self.topics.is_troubled(*queue)));
        self.append(open, 1, LIVE_BYTES)
    }

    fn append(&self, queues: impl Iterator<Item = u32>, count: usize, bytes: usize) -> Ended {
        let ends = self.topics.ends();
        let payload = &Bytes::from(vec![b'x'; bytes]);
        let all = u64::from(self.shape.all_queues());
        self.topics.append(queues.flat_map(|queue| {
            let mut random = Prng::new(ends[queue as usize]);
            (0..count).map(move |_| {
                let key = random.below(KEYS_PER_QUEUE) * all + u64::from(queue);
                let (key, payload) = (Some(key.to_string()), Some(payload.clone()));
                (queue, Record { key, payload, timestamp_ms: None }, Expect::Required)
            })
        }))
    }
}

/// Calls `run` while each live topic gets its messages.
pub(super) fn with_live_messages<T>(
    traffic: &[&Traffic<'_>],
    run: impl FnOnce() -> Ended<T>,
) -> Ended<T> {
    let send = || traffic.iter().try_for_each(|traffic| traffic.send_live());
    while_repeating(LIVE_INTERVAL, send, run)
}
