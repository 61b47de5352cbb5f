//! Reads a queue: finds the block that contains an offset, and verifies it.

use std::collections::VecDeque;

use keylane_source::{Message, Offset, QueueId};

use crate::Error;
use crate::block::{Block, Malformed, NO_TIMESTAMP};
use crate::record::Stored;
use crate::shared::Core;
use crate::store::StoredBlock;
use crate::topic::{Queue, Topic};

/// The result of reading a queue at an offset.
#[derive(Debug)]
pub(crate) enum Read {
    /// The block that contains the offset, advanced to the record at that offset.
    Block(Block),
    /// Retention has removed the offset.
    Trimmed,
    /// The offset is in a hole that ends at this offset. Its records were skipped as damaged, or
    /// never existed.
    Hole(u64),
}

/// Reads a queue sequentially, block by block.
pub(crate) struct Reader<'a> {
    core: &'a Core,
    topic: u32,
    bounds: &'a Queue,
    end: u64,
    found: VecDeque<StoredBlock>,
}

impl<'a> Reader<'a> {
    /// Creates a reader that stops at the queue's current end offset.
    pub(crate) fn new(core: &'a Core, topic: &'a Topic, queue: u32) -> Self {
        let bounds = &topic.queues[queue as usize];
        Self { core, topic: topic.number, bounds, end: bounds.end(), found: VecDeque::new() }
    }

    /// Reads the block that contains `position`, which must be below the queue's end offset.
    ///
    /// # Errors
    ///
    /// Returns a damage error if the block is missing or corrupt.
    pub(crate) fn block(&mut self, position: u64) -> Result<Read, Error> {
        // After an error, drop the read-ahead blocks, so that the next call looks its position up
        // again.
        let found = self.find(position).inspect_err(|_| self.found.clear());
        // Retention publishes the new start offset before it deletes anything. Checking that offset
        // after the read therefore distinguishes trimmed records from damaged ones.
        if position < self.bounds.begin() {
            return Ok(Read::Trimmed);
        }
        match found {
            Err(error) if error.is_damaged() => match self.hole(position) {
                Some(end) => Ok(Read::Hole(end)),
                None => Err(error),
            },
            found => found.map(Read::Block),
        }
    }

    fn find(&mut self, position: u64) -> Result<Block, Error> {
        let queue = self.bounds.id;
        let doing = || format!("read {queue} at offset {position}");
        let wrong = |what: String| Error::damaged(format!("{}: {what}", doing()));
        if self.found.front().is_none_or(|next| next.end <= position) {
            let found = self.core.store.blocks(self.topic, queue.index(), position, self.end);
            self.found = found.map_err(|error| error.context(doing()))?.into();
        }
        let Some(found) = self.found.pop_front() else {
            return Err(wrong(format!(
                "there is no record from here to the queue's end at {}",
                self.end
            )));
        };
        let mut block = Block::decode(found.bytes).map_err(|error| wrong(error.to_string()))?;
        let header = block.header;
        if (header.topic, header.queue, header.end()) != (self.topic, queue.index(), found.end) {
            return Err(wrong(format!(
                "in the place of the block up to {} lies one of topic {} queue {} up to {}",
                found.end,
                header.topic,
                header.queue,
                header.end()
            )));
        }
        if header.base > position {
            return Err(wrong(format!("the next record that is there has offset {}", header.base)));
        }
        while block.next_offset() < position {
            record(&mut block, queue)?;
        }
        Ok(block)
    }

    /// Returns the end of the hole that contains `position`, if there is one.
    fn hole(&self, position: u64) -> Option<u64> {
        let hole = self.core.store.hole(self.topic, self.bounds.id.index(), position)?;
        hole.contains(&position).then_some(hole.end)
    }

    /// Returns the end of the damaged range that starts at `position`. The range ends at the next
    /// readable block or hole. If there is none, the range ends at the queue's end offset.
    pub(crate) fn damage_end(&mut self, position: u64) -> u64 {
        let mut from = position;
        while from < self.end {
            let found = self.find(from);
            // Drop the read-ahead blocks, because the caller continues from the returned offset.
            self.found.clear();
            match found {
                Ok(block) => return self.before_hole(position, block.header.base.max(position)),
                Err(_) => {
                    let queue = self.bounds.id.index();
                    let found = self.core.store.blocks(self.topic, queue, from, self.end);
                    let next = found.ok().and_then(|found| found.into_iter().next());
                    // If records are missing before an intact block, the damage ends at that
                    // block's base offset.
                    let base = next.and_then(|next| Block::decode(next.bytes).ok());
                    let base = base.map(|block| block.header.base).filter(|base| *base > from);
                    let block_end = || self.core.store.block_end(self.topic, queue, from);
                    from = base.or_else(block_end).unwrap_or(self.end);
                }
            }
        }
        self.before_hole(position, self.end)
    }

    /// Limits the damaged range `position..to` to the start of the next hole, since a hole is not
    /// damage.
    fn before_hole(&self, position: u64, to: u64) -> u64 {
        let hole = self.core.store.hole(self.topic, self.bounds.id.index(), position);
        hole.map_or(to, |hole| to.min(hole.start))
    }
}

/// Reads the block that contains `position`, which must be between the queue's start and end
/// offsets.
///
/// # Errors
///
/// Fails like [`Reader::block`].
pub(crate) fn block(core: &Core, topic: &Topic, queue: u32, position: u64) -> Result<Read, Error> {
    Reader::new(core, topic, queue).block(position)
}

/// Decodes a block's next record. A record without a timestamp gets the block's append time. Errors
/// name the queue and offset.
pub(crate) fn record(block: &mut Block, queue: QueueId) -> Result<Option<(u64, Stored)>, Error> {
    let at = block.next_offset();
    let wrong = |error: Malformed| Error::damaged(format!("read {queue} at offset {at}: {error}"));
    let Some((offset, mut record)) = block.next_record().map_err(wrong)? else { return Ok(None) };
    // Blocks migrated from format 1 have no append time.
    if block.header.appended_ms != NO_TIMESTAMP {
        record.timestamp_ms.get_or_insert(block.header.appended_ms);
    }
    Ok(Some((offset, record)))
}

pub(crate) fn message(queue: QueueId, offset: u64, stored: Stored) -> Message {
    // Decoding the block has checked that its offsets are in range.
    let offset = Offset::new(offset).unwrap_or(Offset::MAX);
    let mut message = Message::new(queue, offset).with_headers(stored.headers);
    if let Some(key) = stored.key {
        message = message.with_key(key);
    }
    if let Some(payload) = stored.payload {
        message = message.with_payload(payload);
    }
    if let Some(timestamp_ms) = stored.timestamp_ms {
        message = message.with_timestamp_ms(timestamp_ms);
    }
    message.detach_if_headers_are_large()
}
