//! Tracks which messages of a queue are finished, and computes the *watermark*: the offset below
//! which every message is finished, and which is therefore safe to commit.
//!
//! Each queue has one [`Tracker`] per *epoch*, a period of consuming the queue that a rebalance,
//! seek or offset reset ends. The source thread owns the tracker, and registers messages in offset
//! order. Each message gets a sequence number (*seq*) and a completion bit in a [`Page`], a shared
//! bitmap that is sent to the shards with the messages. Shards set the bits in any order.
//!
//! ```text
//! registered  0 1 2 3 4 5 6 7 8 9 …           seqs are consecutive, even if offsets are not
//! pages       [1 1 1 0 1 1 0 0 0 0]           one bit per message, set when it is finished
//!                    ▲ low        ▲ next      span = next - first
//! stretches   seq 0 → offset 700, seq 5 → offset 9_000_000_000      (one entry per gap)
//! ```
//!
//! Invariants:
//!
//! 1. *Every bit below `low` is set, and the bit at `low` was clear at the last scan* (or
//!    `low == next`). Bits are never cleared, so the watermark never decreases.
//! 2. *The watermark is the offset of the first unfinished message*, or the read position if all
//!    are finished. It never passes an unfinished message, but does pass gaps in the offsets, such
//!    as those left by compaction (guarantees G3 and G4).
//! 3. *No bit at or above `next` is set*, because a message is registered before it is sent.
//! 4. *Memory does not depend on the size of offset gaps*, or on how far completions run ahead. A
//!    page covers 512 messages, and is freed once all of them are finished.
//!
//! Pages far behind the newest one move to a [sparse](sparse) representation, and `low` skips them.
//! `first` is the seq of the first unfinished message in any page, and determines the watermark. It
//! equals `low`, as in the diagram, unless a sparse page has an unfinished message.
//!
//! The tracker needs no fencing. The next epoch has its own tracker and pages, so a late completion
//! sets a bit that is never read.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;

use keylane_source::{Offset, Position, Watermark};

use crate::pipeline::in_memory;
use crate::pipeline::shared::page::{PAGE_MESSAGES, Page};

mod scan;
mod sparse;

use self::sparse::Sparse;

/// The number of recent pages kept in dense form. Older pages become sparse.
const DENSE_PAGES: usize = if cfg!(test) { 2 } else { 256 };

/// The hard limit on the span, which applies even if commit metadata covers the finished messages.
/// A limit is needed because the whole span is fetched again after a rebalance.
const SPAN_CEILING: u64 = 10_000_000;

/// The completion state of one queue's messages.
#[derive(Debug)]
pub(crate) struct Tracker {
    pages: VecDeque<Arc<Page>>,
    /// The seq of the first page's first bit.
    pages_start: u64,
    stretches: VecDeque<Stretch>,
    /// The router outbox of each registered message from `low` on. It identifies the shard that a
    /// stalled queue is waiting for.
    outboxes: VecDeque<u16>,
    sparse: Sparse,
    /// The sequence number of the first unfinished message, including those in sparse pages.
    first: u64,
    /// The sequence number below which commit metadata can record every finished message.
    covered: u64,
    /// The sequence number of the first unfinished message in the dense pages.
    low: u64,
    /// The sequence number of the next message to be registered.
    next: u64,
    /// The next offset to read. It is the watermark when every message is finished.
    position: Position,
}

/// A group of messages with consecutive offsets that were registered at the same time. It maps
/// sequence numbers to offsets.
#[derive(Debug)]
struct Stretch {
    seq: u64,
    offset: Offset,
    registered_at: Instant,
}

/// The first unfinished message, which holds the watermark back.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Unfinished {
    pub(crate) offset: Offset,
    pub(crate) outbox: u16,
    pub(crate) registered_at: Instant,
}

impl Tracker {
    /// Creates a tracker for a queue that is read from `position` on.
    pub(crate) fn new(position: Position) -> Self {
        Self {
            pages: VecDeque::new(),
            pages_start: 0,
            stretches: VecDeque::new(),
            outboxes: VecDeque::new(),
            sparse: Sparse::default(),
            first: 0,
            covered: 0,
            low: 0,
            next: 0,
            position,
        }
    }

    /// Returns the lowest offset that may still be registered. Lower offsets were registered or
    /// skipped.
    pub(crate) fn position(&self) -> Position {
        self.position
    }

    /// Registers a message that is about to be sent to `outbox`, and returns the index of its bit
    /// in the current [`page`](Self::page). `offset` must not be below
    /// [`position`](Self::position).
    #[inline(always)]
    pub(crate) fn register(&mut self, offset: Offset, outbox: usize, now: Instant) -> u16 {
        assert!(Position::from(offset) >= self.position, "{offset} was registered before");
        let seq = self.next;
        let continues = self.stretches.back().is_some_and(|last| {
            last.registered_at == now && offset.get() - last.offset.get() == seq - last.seq
        });
        if !continues {
            self.stretches.push_back(Stretch { seq, offset, registered_at: now });
        }
        let bit = in_memory(seq - self.pages_start);
        if bit == self.pages.len() * PAGE_MESSAGES {
            self.add_page();
        }
        // With more than 65,536 outboxes the index is truncated, and no longer identifies the
        // shard.
        #[expect(clippy::cast_possible_truncation, reason = "see above")]
        self.outboxes.push_back(outbox as u16);
        self.next = seq + 1;
        self.position = offset.next();
        #[expect(clippy::cast_possible_truncation, reason = "a page has 512 bits")]
        let bit = (bit % PAGE_MESSAGES) as u16;
        bit
    }

    /// Returns the page of the most recently registered message.
    pub(crate) fn page(&self) -> &Arc<Page> {
        self.pages.back().expect("a message was registered, and none is finished before it is sent")
    }

    /// Returns how many messages can be registered before the next page boundary.
    pub(crate) fn left_in_page(&self) -> usize {
        PAGE_MESSAGES - in_memory(self.next - self.pages_start) % PAGE_MESSAGES
    }

    /// Advances the position over offsets that have no message to register. Never moves it back.
    pub(crate) fn skip_to(&mut self, position: Position) {
        self.position = self.position.max(position);
    }

    /// Scans the completion bits, and returns the offset below which every message is finished.
    pub(crate) fn watermark(&mut self) -> Watermark {
        self.advance();
        match self.first_unfinished() {
            None => self.position.into(),
            Some(unfinished) => Position::from(unfinished.offset).into(),
        }
    }

    /// Returns the *span* as of the last scan: the number of registered messages from the watermark
    /// on, finished or not.
    pub(crate) fn span(&self) -> u64 {
        self.next - self.first
    }

    /// Returns the number of messages in the span whose offset is below `offset`.
    pub(crate) fn span_below(&self, offset: u64) -> u64 {
        self.locate(offset).saturating_sub(self.first)
    }

    /// Returns whether the span, not counting [covered](Self::cover) messages, is below `max`.
    pub(crate) fn has_room(&mut self, max: u64) -> bool {
        self.span() < max || self.scan_for_room(max)
    }

    #[inline(never)]
    fn scan_for_room(&mut self, max: u64) -> bool {
        self.is_extended(max) || {
            self.advance();
            self.span() < max || self.is_extended(max)
        }
    }

    fn is_extended(&self, max: u64) -> bool {
        self.next - self.covered < max && self.span() < SPAN_CEILING
    }

    /// Records that commit metadata can list the finished messages below `offset`. A restart would
    /// not redeliver them, so they no longer count against the span limit.
    pub(crate) fn cover(&mut self, offset: u64) {
        self.covered = self.locate(offset);
    }

    #[cold]
    fn add_page(&mut self) {
        if self.pages.len() >= DENSE_PAGES {
            self.advance();
        }
        if self.pages.len() >= DENSE_PAGES {
            self.retire_page();
        }
        self.pages.push_back(Arc::default());
    }

    /// Returns the message at the watermark as of the last scan, or `None` if all are finished.
    pub(crate) fn first_unfinished(&self) -> Option<Unfinished> {
        if let Some((_, first)) = self.sparse.first() {
            return Some(first);
        }
        if self.low >= self.next {
            return None;
        }
        let first = self.stretches.front()?;
        let offset = Offset::new(first.offset.get() + (self.low - first.seq))?;
        let outbox = *self.outboxes.front()?;
        Some(Unfinished { offset, outbox, registered_at: first.registered_at })
    }

    /// Returns the offset of the message with this sequence number, which must be at least `low`.
    fn offset_of(&self, seq: u64) -> u64 {
        let next = self.stretches.partition_point(|stretch| stretch.seq <= seq);
        let stretch = &self.stretches[next - 1];
        stretch.offset.get() + (seq - stretch.seq)
    }

    /// Returns when the newest message was registered, or `None` if there has been none.
    pub(crate) fn last_registered_at(&self) -> Option<Instant> {
        Some(self.stretches.back()?.registered_at)
    }

    /// Counts the registered messages that are unfinished. This scans every page.
    pub(crate) fn unfinished(&self) -> u64 {
        let finished: u64 = self.pages.iter().map(|page| page.count()).sum();
        self.next - self.pages_start - finished + self.sparse.unfinished()
    }

    /// Counts the registered messages that are finished.
    pub(crate) fn finished(&self) -> u64 {
        self.next - self.unfinished()
    }

    /// Advances `low` over finished messages, and frees the pages and stretches below it.
    fn advance(&mut self) {
        let low = self.low;
        while let Some(page) = self.pages.front() {
            let end = self.pages_start + page.leading() as u64;
            self.low = self.low.max(end);
            if end < self.pages_start + PAGE_MESSAGES as u64 {
                break;
            }
            self.pages.pop_front();
            self.pages_start += PAGE_MESSAGES as u64;
        }
        debug_assert!(self.low <= self.next, "a bit was set for a message never registered");
        self.outboxes.drain(..in_memory(self.low - low));
        while self.stretches.get(1).is_some_and(|second| second.seq <= self.low) {
            self.stretches.pop_front();
        }
        self.sparse.advance();
        self.first = self.sparse.first().map_or(self.low, |(seq, _)| seq);
    }
}

#[cfg(test)]
mod tests;
