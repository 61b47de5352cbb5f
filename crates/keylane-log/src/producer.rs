//! The producer, which appends one record or a batch of records in a single write.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use keylane_source::{Offset, QueueId};

use crate::block::{BlockBuilder, SealedBody};
use crate::error::Kind;
use crate::partition::queue_of;
use crate::record::RECORD_BYTES_MAX;
use crate::shared::Shared;
use crate::topic::{Placed, Topic, Unacknowledged};
use crate::{Error, Record};

/// The maximum size of a batch: 256 MiB. A batch is held in memory and written to the store as one
/// frame.
const BATCH_BYTES_MAX: usize = 256 << 20;

/// Appends to one topic. Cheap to clone, and usable from any thread.
///
/// A record goes to the queue that it names, if any. Otherwise its key selects the queue, by an
/// XXH3 hash that is the same in every process and release. Records without a key are distributed
/// round-robin. An empty key counts as a key.
#[derive(Debug, Clone)]
pub struct Producer {
    shared: Arc<Shared>,
    topic: Arc<Topic>,
    /// The round-robin counter for records without a key.
    round_robin: Arc<AtomicU32>,
}

/// Records that are appended atomically. Each is encoded when it is pushed.
///
/// A batch can be reused after [`Producer::append`]. It holds its encoded bytes in memory, at most
/// 256 MiB.
#[derive(Debug)]
pub struct Batch {
    topic: Arc<Topic>,
    builders: Vec<BlockBuilder>,
    /// `sealed` holds the full block bodies, in the order in which they were sealed. The next field
    /// lists the queues that have a partly filled body.
    sealed: Vec<(u32, SealedBody)>,
    open: Vec<u32>,
    records: usize,
    bytes: usize,
    round_robin: u32,
}

/// The consecutive offsets that an append wrote to one queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Appended {
    /// The queue.
    pub queue: QueueId,
    /// The offset of the first record.
    pub first: Offset,
    /// The number of records, at least 1.
    pub count: u64,
}

impl Producer {
    pub(crate) fn new(shared: Arc<Shared>, topic: Arc<Topic>) -> Self {
        Self { shared, topic, round_robin: Arc::default() }
    }

    /// The name of the topic that this producer appends to.
    pub fn topic(&self) -> &str {
        &self.topic.name
    }

    /// How many queues the topic has.
    pub fn queues(&self) -> u32 {
        self.topic.queue_count()
    }

    /// The queue that a key goes to.
    pub fn queue_of(&self, key: impl AsRef<[u8]>) -> QueueId {
        self.topic.queues[queue_of(key.as_ref(), self.queues()) as usize].id
    }

    /// Appends one record, which is acknowledged when this returns.
    ///
    /// It blocks as [`append`](Self::append) does, by default until the record is synced. To send
    /// many records from one thread, use a [`batch`](Self::batch), which takes a single sync.
    ///
    /// # Errors
    ///
    /// Fails like [`Batch::push`] and [`append`](Self::append).
    pub fn send(&self, record: &Record<'_>) -> Result<(QueueId, Offset), Error> {
        let placed = self.acknowledge(self.write(record)?)?;
        // One record was appended, so `placed` has exactly one element.
        let one = self.appended(placed[0]);
        Ok((one.queue, one.first))
    }

    /// Writes one record. The caller must pass the result to [`acknowledge`](Self::acknowledge).
    pub(crate) fn write(&self, record: &Record<'_>) -> Result<Unacknowledged, Error> {
        let round_robin = self.round_robin.fetch_add(1, Ordering::Relaxed);
        let (index, _) = choose(&self.topic, record, round_robin, 0)?;
        let mut builder = BlockBuilder::default();
        builder.push(record);
        self.topic.write(&self.shared.core, vec![(index, builder.seal())])
    }

    /// Waits until an append is as durable as the policy requires, and publishes it.
    pub(crate) fn acknowledge(&self, append: Unacknowledged) -> Result<Vec<Placed>, Error> {
        self.topic.acknowledge(&self.shared.core, append)
    }

    /// An empty batch for this topic.
    pub fn batch(&self) -> Batch {
        let builders = std::iter::repeat_with(BlockBuilder::default);
        Batch {
            builders: builders.take(self.topic.queues.len()).collect(),
            topic: Arc::clone(&self.topic),
            sealed: Vec::new(),
            open: Vec::new(),
            records: 0,
            bytes: 0,
            round_robin: self.round_robin.fetch_add(1, Ordering::Relaxed),
        }
    }

    /// Appends a batch atomically, and leaves it empty. When this returns, the records are
    /// acknowledged: they are synced to disk, unless another [`Fsync`](crate::Fsync) policy is
    /// set. Within each queue, records keep the order in which they were pushed.
    ///
    /// Returns the offsets written to each queue, in queue order; none for an empty batch.
    ///
    /// It blocks its thread while it writes and syncs, typically for milliseconds. Concurrent
    /// appends share a sync. On an async runtime, call it inside `tokio::task::spawn_blocking`.
    ///
    /// # Errors
    ///
    /// Fails if the batch belongs to another topic, or the topic was deleted. Fails with an I/O
    /// error while the disk is full or failing; appends resume when it recovers. If the log's files
    /// are gone, every append fails until the log is reopened ([`Error::is_stopped`]).
    ///
    /// The batch is empty after an error too. After an I/O error, the whole batch may still be
    /// stored. That happens if only the `fsync` failed, or if the process ends before another write
    /// succeeds. A retry can therefore duplicate the batch.
    pub fn append(&self, batch: &mut Batch) -> Result<Vec<Appended>, Error> {
        if !Arc::ptr_eq(&batch.topic, &self.topic) {
            return Err(Error::invalid(format!(
                "append to topic {:?}: the batch is of topic {:?}",
                self.topic.name, batch.topic.name
            )));
        }
        let bodies = batch.take();
        if bodies.is_empty() {
            return Ok(Vec::new());
        }
        let placed = self.acknowledge(self.topic.write(&self.shared.core, bodies)?)?;
        Ok(placed.into_iter().map(|one| self.appended(one)).collect())
    }

    fn appended(&self, placed: Placed) -> Appended {
        let queue = self.topic.queues[placed.queue as usize].id;
        // The append has checked that the offset is in range.
        let first = Offset::new(placed.base).unwrap_or(Offset::MAX);
        Appended { queue, first, count: placed.count }
    }
}

/// Chooses a record's queue and checks the size limits. Returns the queue's index and an upper
/// bound on the record's encoded size. `round_robin` is the round-robin counter for records without
/// a key.
fn choose(
    topic: &Topic,
    record: &Record<'_>,
    round_robin: u32,
    batch_bytes: usize,
) -> Result<(u32, usize), Error> {
    let queues = topic.queue_count();
    let index = match (record.queue, record.key) {
        (Some(index), _) => index,
        (None, Some(key)) => queue_of(key, queues),
        (None, None) => round_robin % queues,
    };
    let queue = topic.queue(index)?.id;
    let size = record.encoded_max();
    if size > RECORD_BYTES_MAX || batch_bytes + size > BATCH_BYTES_MAX {
        return Err(Error::new(
            Kind::TooLarge,
            format!(
                "append {size} bytes to {queue}: a record has at most {RECORD_BYTES_MAX}, and a \
                 batch, which has {batch_bytes} already, at most {BATCH_BYTES_MAX}"
            ),
        ));
    }
    Ok((index, size))
}

impl Batch {
    /// Encodes a record into the batch, and returns the queue that it will go to.
    ///
    /// # Errors
    ///
    /// Fails if the record names a queue that the topic does not have, the record exceeds 64 MiB
    /// (counting 10 extra bytes per header), or the batch would exceed 256 MiB. The batch is then
    /// unchanged.
    pub fn push(&mut self, record: &Record<'_>) -> Result<QueueId, Error> {
        let (index, size) = choose(&self.topic, record, self.round_robin, self.bytes)?;
        self.round_robin = self.round_robin.wrapping_add(1);
        let builder = &mut self.builders[index as usize];
        if builder.is_empty() {
            self.open.push(index);
        }
        builder.push(record);
        if builder.is_full() {
            self.sealed.push((index, builder.seal()));
            self.open.retain(|open| *open != index);
        }
        self.records += 1;
        self.bytes += size;
        Ok(self.topic.queues[index as usize].id)
    }

    /// The number of records in the batch.
    pub fn len(&self) -> usize {
        self.records
    }

    /// Whether the batch has no records.
    pub fn is_empty(&self) -> bool {
        self.records == 0
    }

    /// An upper bound on the batch's encoded size, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Empties the batch and returns its block bodies, grouped by queue and in order within each
    /// queue.
    fn take(&mut self) -> Vec<(u32, SealedBody)> {
        let mut bodies = std::mem::take(&mut self.sealed);
        for index in self.open.drain(..) {
            bodies.push((index, self.builders[index as usize].seal()));
        }
        bodies.sort_by_key(|(index, _)| *index);
        (self.records, self.bytes) = (0, 0);
        bodies
    }
}
