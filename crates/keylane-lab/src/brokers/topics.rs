//! The topics that a group consumes, and what was sent to them. The queues of all topics are
//! numbered together.

use keylane_source::QueueId;
use parking_lot::Mutex;
use xtask::outcome::Ended;

use super::{Batch, Brokers, Placement, Record, unique_name};
use crate::judge::{Expect, Sent};
use crate::protocol::{Program, Queue, now_us};

pub(crate) struct Topics<'a> {
    brokers: &'a dyn Brokers,
    names: Vec<String>,
    /// Each queue, and whether it is on the troubled broker.
    queues: Vec<(QueueId, bool)>,
    /// The acknowledged messages, by queue and offset.
    sent: Mutex<Vec<Vec<Sent>>>,
}

impl<'a> Topics<'a> {
    /// Creates a topic for each of these numbers of queues.
    pub(crate) fn create(brokers: &'a dyn Brokers, shapes: &[(u32, Placement)]) -> Ended<Self> {
        let names: Vec<_> = shapes.iter().map(|_| unique_name("lab")).collect();
        let mut queues = Vec::new();
        for (name, (size, placement)) in names.iter().zip(shapes) {
            queues.extend(brokers.create_topic(name, *size, *placement)?);
        }
        let sent = Mutex::new(vec![Vec::new(); queues.len()]);
        Ok(Self { brokers, names, queues, sent })
    }

    /// Returns a program that reads these topics.
    pub(crate) fn subscribe(&self, program: Program) -> Program {
        let name = |id: QueueId| Queue {
            topic: id.topic().to_owned(),
            broker: id.broker().map(str::to_owned),
            index: id.index(),
        };
        let queues = self.queues().into_iter().map(name).collect();
        Program { topics: self.names.clone(), queues, ..program }
    }

    pub(crate) fn queues(&self) -> Vec<QueueId> {
        self.queues.iter().map(|(id, _)| *id).collect()
    }

    pub(crate) fn is_troubled(&self, queue: u32) -> bool {
        self.queues[queue as usize].1
    }

    /// Returns the number of messages in each queue.
    pub(crate) fn ends(&self) -> Vec<u64> {
        self.sent.lock().iter().map(|queue| queue.len() as u64).collect()
    }

    pub(crate) fn sent(&self) -> Vec<Vec<Sent>> {
        self.sent.lock().clone()
    }

    /// Returns when each message was sent, by queue and offset.
    pub(crate) fn sent_us(&self) -> Vec<Vec<u64>> {
        self.sent.lock().iter().map(|queue| queue.iter().map(|it| it.at_us).collect()).collect()
    }

    /// Appends each record to the queue with its number. Only one thread may write to a queue.
    pub(crate) fn append(&self, records: impl IntoIterator<Item = (u32, Record, Expect)>) -> Ended {
        let batch = |(queue, offset)| Batch { queue, offset, records: Vec::new() };
        let mut batches: Vec<_> = self.queues().into_iter().zip(self.ends()).map(batch).collect();
        let mut expected = Vec::new();
        for (queue, record, expect) in records {
            batches[queue as usize].records.push(record);
            expected.push((queue, expect));
        }
        self.brokers.send(&batches)?;
        let (at_us, mut sent) = (now_us(), self.sent.lock());
        expected
            .into_iter()
            .for_each(|(queue, expect)| sent[queue as usize].push(Sent { at_us, expect }));
        Ok(())
    }
}

impl Drop for Topics<'_> {
    fn drop(&mut self) {
        self.brokers.discard_topics(&self.names.iter().map(String::as_str).collect::<Vec<_>>());
    }
}
