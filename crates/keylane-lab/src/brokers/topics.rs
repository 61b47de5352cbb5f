//! The topics that a group consumes, and when each of their messages was sent. The queues of all
//! topics are numbered together.

use keylane_lab_member::now_us;
use keylane_source::QueueId;
use parking_lot::Mutex;
use xtask::outcome::Ended;

use super::{Brokers, Placement, Record, unique_name};

pub(crate) struct Topics<'a> {
    brokers: &'a dyn Brokers,
    names: Vec<String>,
    /// Each queue, and whether it is on the troubled broker.
    queues: Vec<(QueueId, bool)>,
    /// When the broker acknowledged each message, by queue and offset.
    sent_us: Mutex<Vec<Vec<u64>>>,
}

impl<'a> Topics<'a> {
    /// Creates a topic for each of these numbers of queues.
    pub(crate) fn create(
        brokers: &'a dyn Brokers,
        sizes: &[u32],
        placement: Placement,
    ) -> Ended<Self> {
        let names: Vec<_> = sizes.iter().map(|_| unique_name("lab")).collect();
        let mut queues = Vec::new();
        for (name, size) in names.iter().zip(sizes) {
            queues.extend(brokers.create_topic(name, *size, placement)?);
        }
        let sent_us = Mutex::new(vec![Vec::new(); queues.len()]);
        Ok(Self { brokers, names, queues, sent_us })
    }

    pub(crate) fn names(&self) -> Vec<String> {
        self.names.clone()
    }

    pub(crate) fn is_troubled(&self, queue: u32) -> bool {
        self.queues[queue as usize].1
    }

    /// Returns the number of messages in each queue.
    pub(crate) fn ends(&self) -> Vec<u64> {
        self.sent_us.lock().iter().map(|queue| queue.len() as u64).collect()
    }

    pub(crate) fn sent_us(&self) -> Vec<Vec<u64>> {
        self.sent_us.lock().clone()
    }

    /// Appends each record to the queue with its number. Only one thread may write to a queue.
    pub(crate) fn append(&self, records: impl IntoIterator<Item = (u32, Record)>) -> Ended {
        let mut batches: Vec<_> = self.queues.iter().map(|(id, _)| (*id, Vec::new())).collect();
        for (queue, record) in records {
            batches[queue as usize].1.push(record);
        }
        self.brokers.send(&batches)?;
        let now = now_us();
        for (sent_us, (_, records)) in self.sent_us.lock().iter_mut().zip(&batches) {
            sent_us.resize(sent_us.len() + records.len(), now);
        }
        Ok(())
    }
}
