//! The two topics that a case consumes: one with a backlog, and one with live messages.
//!
//! The queues of both are numbered together, the backlog's first. A key's remainder by their count
//! is its queue's number, so a member need not report topics and brokers.

use std::panic::resume_unwind;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use keylane_harness::workload::Prng;
use keylane_source::QueueId;
use parking_lot::Mutex;

use super::brokers::Brokers;
use crate::outcome::Ended;
use crate::peers::timed::now_us;
use crate::peers::unique_name;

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

/// Which RocketMQ brokers have a topic's queues. Kafka always spreads its partitions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Placement {
    FirstBroker,
    AllBrokers,
}

pub(super) struct Traffic<'a> {
    brokers: &'a dyn Brokers,
    shape: Shape,
    queues: Vec<QueueId>,
    /// Whether each queue is on the troubled broker.
    is_troubled: Vec<bool>,
    /// Whether the troubled broker's queues get no messages. Locked during each live write.
    is_paused: Mutex<bool>,
    /// When the broker acknowledged each message, by queue and offset.
    sent_us: Mutex<Vec<Vec<u64>>>,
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
        let mut created = Vec::new();
        for (name, queues) in [("backlog", shape.queues), ("live", shape.live_queues)] {
            created.extend(brokers.create_topic(&unique_name(name), queues, shape.placement)?);
        }
        let (queues, is_troubled): (Vec<_>, _) = created.into_iter().unzip();
        let sent_us = Mutex::new(vec![Vec::new(); queues.len()]);
        let traffic =
            Self { brokers, shape, queues, is_troubled, is_paused: false.into(), sent_us };
        // Kafka does not check the sequence of a producer's first batches. While a new partition's
        // leader starts, a second batch could overtake the first.
        if shape.is_burst {
            traffic.append(0..shape.queues, 1, LIVE_BYTES)?;
        } else {
            traffic.append(0..shape.queues, 1, shape.bytes)?;
            traffic.append_backlog(shape.messages / shape.queues as usize - 1)?;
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

    /// Both topics' names, separated by a comma.
    pub(super) fn topics(&self) -> String {
        format!("{},{}", self.queues[0].topic(), self.queues[self.shape.queues as usize].topic())
    }

    pub(super) fn is_troubled(&self, queue: u32) -> bool {
        self.is_troubled[queue as usize]
    }

    /// Stops or resumes the live messages of the troubled broker's queues. A write that failed
    /// would leave it unknown which offsets exist.
    pub(super) fn set_paused(&self, is_paused: bool) {
        *self.is_paused.lock() = is_paused;
    }

    pub(super) fn sent_us(&self) -> Vec<Vec<u64>> {
        self.sent_us.lock().clone()
    }

    fn feed(&self, stop: &Receiver<()>) -> Ended {
        while stop.recv_timeout(LIVE_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            let is_paused = self.is_paused.lock();
            let live = self.shape.queues..self.shape.all_queues();
            let open = live.filter(|queue| !(*is_paused && self.is_troubled(*queue)));
            self.append(open, 1, LIVE_BYTES)?;
        }
        Ok(())
    }

    fn append(&self, queues: impl Iterator<Item = u32>, count: usize, bytes: usize) -> Ended {
        let queues: Vec<_> = queues.map(|queue| queue as usize).collect();
        let mut batches = Vec::new();
        for &queue in &queues {
            let end = self.sent_us.lock()[queue].len() as u64;
            let mut random = Prng::new(end);
            let mut key = || random.below(KEYS_PER_QUEUE) * self.queues.len() as u64 + queue as u64;
            let keys = (0..count).map(|_| key().to_string());
            batches.push((self.queues[queue], keys.collect()));
        }
        self.brokers.send(&batches, &vec![b'x'; bytes])?;
        let mut sent_us = self.sent_us.lock();
        for queue in queues {
            sent_us[queue].extend(std::iter::repeat_n(now_us(), count));
        }
        Ok(())
    }
}

/// Calls `run` while each live topic gets its messages.
pub(super) fn with_live_messages<'a, T>(
    traffic: impl Iterator<Item = &'a Traffic<'a>>,
    run: impl FnOnce() -> Ended<T>,
) -> Ended<T> {
    thread::scope(|scope| {
        let mut feeders = Vec::new();
        for traffic in traffic {
            let (running, stop) = mpsc::channel();
            feeders.push((running, scope.spawn(move || traffic.feed(&stop))));
        }
        let result = run();
        for (running, feeder) in feeders {
            drop(running);
            feeder.join().unwrap_or_else(|panic| resume_unwind(panic))?;
        }
        result
    })
}
