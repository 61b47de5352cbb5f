//! A broker in memory, with a state topic that can fail, and a consumed topic that has only
//! offsets.

use std::ops::Range;
use std::sync::Arc;

use keylane::source::{EndOffset, Fetch, SourceError, TopicClient};
use keylane::{Message, Offset, Position, QueueId, Watermark};
use parking_lot::{Mutex, MutexGuard};

pub(crate) const STATE: &str = "hooks-state";
/// The end offset of each partition of `hooks`.
pub(crate) const END: u64 = 400;

#[derive(Clone, Default)]
pub(crate) struct Broker(Arc<Mutex<Stored>>);

pub(crate) struct Stored {
    pub(crate) records: Vec<Message>,
    /// The first offset. Retention has deleted the records below it.
    pub(crate) begin: usize,
    /// The number of records that clients have read.
    pub(crate) served: usize,
    pub(crate) is_down: bool,
    /// The number of partitions of the state topic; 0 means that it does not exist.
    pub(crate) partitions: u32,
    pub(crate) cleanup_policy: &'static str,
    pub(crate) consumed_partitions: u32,
    /// The partitions in which the group has no offset.
    pub(crate) uncommitted: Vec<QueueId>,
}

impl Default for Stored {
    fn default() -> Self {
        Self {
            records: Vec::new(),
            begin: 0,
            served: 0,
            is_down: false,
            partitions: 1,
            cleanup_policy: "compact",
            consumed_partitions: 2,
            uncommitted: Vec::new(),
        }
    }
}

fn position(offset: usize) -> Position {
    Position::new(offset as u64).unwrap()
}

impl Broker {
    pub(crate) fn lock(&self) -> MutexGuard<'_, Stored> {
        self.0.lock()
    }

    pub(crate) fn append(&self, payload: impl Into<Vec<u8>>) {
        self.store(&[], payload.into());
    }

    fn store(&self, key: &[u8], payload: Vec<u8>) {
        let records = &mut self.lock().records;
        let offset = Offset::new(records.len() as u64).unwrap();
        records.push(
            Message::new(QueueId::new(STATE, 0), offset)
                .with_key(key.to_vec())
                .with_payload(payload),
        );
    }

    /// Empties all records but the last of each key.
    pub(crate) fn compact(&self) {
        let mut keys = std::collections::HashSet::new();
        for record in self.lock().records.iter_mut().rev() {
            if !keys.insert(record.key_bytes().cloned()) {
                *record = record.clone().with_payload("{}");
            }
        }
    }

    fn reach(&self) -> Result<MutexGuard<'_, Stored>, SourceError> {
        let stored = self.lock();
        if stored.is_down { Err(SourceError::retryable("connection refused")) } else { Ok(stored) }
    }
}

impl TopicClient for Broker {
    fn queues(&mut self, topic: &str) -> Result<Vec<(QueueId, Range<Position>)>, SourceError> {
        let stored = self.reach()?;
        let (count, range) = match topic {
            STATE => (stored.partitions, position(stored.begin)..position(stored.records.len())),
            _ => (stored.consumed_partitions, Position::ZERO..Position::new(END).unwrap()),
        };
        if count == 0 {
            return Err(SourceError::fatal("unknown topic"));
        }
        Ok((0..count).map(|index| (QueueId::new(topic, index), range.clone())).collect())
    }

    fn read(&mut self, queue: QueueId, from: Position) -> Result<Fetch, SourceError> {
        let mut stored = self.reach()?;
        let from = usize::try_from(from.get()).unwrap().max(stored.begin);
        let messages: Vec<_> = stored.records.iter().skip(from).take(500).cloned().collect();
        stored.served += messages.len();
        let end = EndOffset::At(position(stored.records.len()));
        let next = position(from + messages.len());
        Ok(Fetch::new(queue, messages, next, end))
    }

    fn publish(&mut self, _: &str, messages: &[Message]) -> Result<(), SourceError> {
        drop(self.reach()?);
        messages.iter().for_each(|it| self.store(it.key().unwrap(), it.payload().unwrap().into()));
        Ok(())
    }

    fn committed(
        &mut self,
        _: &str,
        all: &[QueueId],
    ) -> Result<Vec<Option<Watermark>>, SourceError> {
        let stored = self.lock();
        let offset = |queue| match stored.uncommitted.contains(queue) {
            true => None,
            false => Watermark::new(190),
        };
        Ok(all.iter().map(offset).collect())
    }

    fn topic_setting(&mut self, _: &str, _: &str) -> Result<Option<String>, SourceError> {
        Ok(Some(self.reach()?.cleanup_policy.to_owned()))
    }
}
