//! Tracks which messages of a queue are finished, and how far the finished ones reach without a
//! gap.
//!
//! One [`Tracker`] per queue and epoch. The source thread owns it, registers messages in order of
//! offset and reads the watermark; the shards finish messages in any order, through the [`Page`]s
//! that travel with the chunks.
//!
//! ```text
//! registered  0 1 2 3 4 5 6 7 8 9 …           numbers ("seq"), without holes, whatever the offsets
//! pages       [1 1 1 0 1 1 0 0 0 0]           one bit each, set by whoever finishes the message
//!                    ▲ low        ▲ next      span = next - low
//! stretches   seq 0 → offset 700, seq 5 → offset 9_000_000_000      (a hole costs one)
//! ```
//!
//! Invariants:
//!
//! 1. *Every bit below `low` is set, the bit at `low` is not* (or `low == next`). Bits are only ever
//!    set, so a `low` once computed stays a lower bound: the watermark never falls.
//! 2. *The watermark is the offset registered as `low`*, or the position when all is finished. It
//!    is therefore never above an unfinished message, and it passes holes (G3, G4).
//! 3. *A bit at or above `next` is never set*: a page reaches the shards with the message it
//!    belongs to, after `next` has passed it.
//! 4. *Nothing here depends on how far apart offsets lie*, nor on how far completions run ahead: a
//!    page is 512 messages, and is let go when its last one is finished.
//!
//! Pages far behind the newest one become [sparse](sparse), and `low` passes them. The watermark is then
//! the first unfinished message of those.
//!
//! An epoch's end needs no check in here: the next one has a tracker and pages of its own, so a
//! late completion sets a bit that nobody reads.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;

use keylane_source::{Offset, Position, Watermark};

use crate::pipeline::in_memory;
use crate::pipeline::shared::page::{PAGE_MESSAGES, Page};

mod scan;
mod sparse;

use self::sparse::Sparse;

/// Older pages than these become sparse.
const DENSE_PAGES: usize = if cfg!(test) { 2 } else { 256 };

/// No span is extended beyond this: a rebalance has to fetch all of it again.
const SPAN_CEILING: u64 = 10_000_000;

/// The completion state of one queue's messages.
#[derive(Debug)]
pub(crate) struct Tracker {
    pages: VecDeque<Arc<Page>>,
    /// The seq of the first page's first bit.
    pages_start: u64,
    stretches: VecDeque<Stretch>,
    /// The router's outbox of each registered message from `low` on: two bytes that tell which shard a
    /// stalled queue waits for.
    outboxes: VecDeque<u16>,
    sparse: Sparse,
    /// The seq of the first unfinished message, sparse or not.
    first: u64,
    /// Commit metadata can describe every message below this seq.
    covered: u64,
    low: u64,
    next: u64,
    /// The next offset to read: where the watermark goes when everything is finished.
    position: Position,
}

/// Messages registered one after the other at offsets without a hole, in one pull.
#[derive(Debug)]
struct Stretch {
    seq: u64,
    offset: Offset,
    registered_at: Instant,
}

/// The message that holds a watermark back.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Unfinished {
    pub(crate) offset: Offset,
    pub(crate) outbox: u16,
    pub(crate) registered_at: Instant,
}

impl Tracker {
    /// A tracker for a queue that is read from `position` on.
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

    /// The next offset that may be registered: what lies below has been, or holds no message.
    pub(crate) fn position(&self) -> Position {
        self.position
    }

    /// Notes a message that is about to go to this outbox; returns its bit in the
    /// [`page`](Self::page). `offset` must not be below [`position`](Self::position).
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
        // Where there are more than 65,536, the shard is not told.
        #[expect(clippy::cast_possible_truncation, reason = "see above")]
        self.outboxes.push_back(outbox as u16);
        self.next = seq + 1;
        self.position = offset.next();
        #[expect(clippy::cast_possible_truncation, reason = "a page has 512 bits")]
        let bit = (bit % PAGE_MESSAGES) as u16;
        bit
    }

    /// The page of the message registered last.
    pub(crate) fn page(&self) -> &Arc<Page> {
        self.pages.back().expect("a message was registered, and none is finished before it is sent")
    }

    /// The number of messages that still fit into the page of the next one.
    pub(crate) fn left_in_page(&self) -> usize {
        PAGE_MESSAGES - in_memory(self.next - self.pages_start) % PAGE_MESSAGES
    }

    /// Moves the position behind offsets that hold no message (never back).
    pub(crate) fn skip_to(&mut self, position: Position) {
        self.position = self.position.max(position);
    }

    /// Everything below is finished. Looks at what has been finished since the last call.
    pub(crate) fn watermark(&mut self) -> Watermark {
        self.advance();
        match self.first_unfinished() {
            None => self.position.into(),
            Some(unfinished) => Position::from(unfinished.offset).into(),
        }
    }

    /// The number of registered messages between the watermark and the newest one, as of the last
    /// look.
    pub(crate) fn span(&self) -> u64 {
        self.next - self.first
    }

    /// The part of the span that lies below this offset.
    pub(crate) fn span_below(&self, offset: u64) -> u64 {
        self.locate(offset).saturating_sub(self.first)
    }

    /// Returns whether the span, less what is [covered](Self::cover), is below `max`.
    pub(crate) fn has_room(&mut self, max: u64) -> bool {
        self.span() < max || self.finds_room(max)
    }

    #[inline(never)]
    fn finds_room(&mut self, max: u64) -> bool {
        self.is_extended(max) || {
            self.advance();
            self.span() < max || self.is_extended(max)
        }
    }

    fn is_extended(&self, max: u64) -> bool {
        self.next - self.covered < max && self.span() < SPAN_CEILING
    }

    /// Notes that a restart would not redeliver the finished messages below this offset.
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

    /// The message at the watermark, as of the last look.
    pub(crate) fn first_unfinished(&self) -> Option<Unfinished> {
        if let Some((_, first)) = self.sparse.first() {
            return Some(first);
        }
        let first = self.stretches.front().filter(|_| self.low < self.next)?;
        let offset = Offset::new(first.offset.get() + (self.low - first.seq))?;
        let outbox = *self.outboxes.front()?;
        Some(Unfinished { offset, outbox, registered_at: first.registered_at })
    }

    /// The offset of a registered message from `low` on.
    fn offset_of(&self, seq: u64) -> u64 {
        let next = self.stretches.partition_point(|stretch| stretch.seq <= seq);
        let stretch = &self.stretches[next - 1];
        stretch.offset.get() + (seq - stretch.seq)
    }

    /// The number of registered messages that are not finished. Costs a look at each page.
    pub(crate) fn unfinished(&self) -> u64 {
        let finished: u64 = self.pages.iter().map(|page| page.count()).sum();
        self.next - self.pages_start - finished + self.sparse.unfinished()
    }

    /// The number of registered messages that are finished.
    pub(crate) fn finished(&self) -> u64 {
        self.next - self.unfinished()
    }

    /// Finds `low` anew and lets go of what lies below it.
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
