//! The queue of waiting messages in a lane or a backlog, which tracks their size. Its later
//! messages may be [spilled](spill) to disk.

use std::collections::VecDeque;
use std::ops::{AddAssign, SubAssign};

use keylane_source::Offset;

use super::held::Held;
use crate::pipeline::shared::chunk::Route;

mod segment;
mod spill;

pub(super) use spill::Reading;
pub(crate) use spill::SpillPlan;

use self::spill::Tail;

/// The memory that a waiting message uses beyond its bytes: its slot, spare slots, and two
/// allocations.
pub(crate) const OVERHEAD: usize = size_of::<Held>() * 9 / 8 + 32;

/// The additional memory for a key from `route_by` or a tenant's name.
const PART_OVERHEAD: usize = 128;
/// The additional memory for a message's headers: their allocation, its counts and its prefix.
const HEADERS_OVERHEAD: usize = 48;
/// The two lengths of a header, for a name and a value below 16 KiB.
const HEADER_OVERHEAD: usize = 4;

/// Once a queue has this many messages, it grows and shrinks in small steps. That keeps its spare
/// capacity within [`OVERHEAD`].
const LONG: usize = 64;

/// A number of messages, with their bytes and their memory overhead.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Size {
    pub(crate) messages: usize,
    pub(crate) bytes: usize,
    pub(crate) overhead: usize,
}

impl Size {
    #[inline]
    pub(super) fn of(held: &Held) -> Self {
        let mut overhead = match held.message.headers().len() {
            0 => OVERHEAD,
            headers => OVERHEAD + HEADERS_OVERHEAD + headers * HEADER_OVERHEAD,
        };
        let name = held.tag.tenant().map(|tenant| tenant.name().len());
        if matches!(held.tag.route(), Route::Custom | Route::Merged) || name.is_some() {
            let lane = held.tag.allocated_lane().map_or(0, <[u8]>::len);
            overhead += PART_OVERHEAD + name.unwrap_or(0) + lane;
        }
        Self { messages: 1, bytes: held.message.size(), overhead }
    }

    pub(super) fn memory(self) -> usize {
        self.bytes + self.overhead
    }
}

impl AddAssign for Size {
    fn add_assign(&mut self, other: Self) {
        self.messages += other.messages;
        self.bytes += other.bytes;
        self.overhead += other.overhead;
    }
}

impl SubAssign for Size {
    fn sub_assign(&mut self, other: Self) {
        self.messages -= other.messages;
        self.bytes -= other.bytes;
        self.overhead -= other.overhead;
    }
}

/// Messages in memory, in order.
#[derive(Debug, Default)]
struct Resident {
    messages: VecDeque<Held>,
    size: Size,
}

impl Resident {
    fn count(&mut self, held: &Held) {
        self.size += Size::of(held);
        let length = self.messages.len();
        if length >= LONG && length == self.messages.capacity() {
            self.messages.reserve_exact(length / 4);
        }
    }

    fn push_back(&mut self, held: Held) {
        self.count(&held);
        self.messages.push_back(held);
    }

    fn push_front(&mut self, held: Held) {
        self.count(&held);
        self.messages.push_front(held);
    }

    fn pop_front(&mut self) -> Option<Held> {
        let held = self.messages.pop_front()?;
        self.size -= Size::of(&held);
        if self.messages.capacity() > self.messages.len() * 3 / 2 + 2 * LONG {
            self.messages.shrink_to_fit();
        }
        Some(held)
    }

    fn append(&mut self, mut later: Self) {
        self.size += later.size;
        if self.messages.is_empty() {
            self.messages = later.messages;
            return;
        }
        self.messages.reserve_exact(later.messages.len());
        self.messages.append(&mut later.messages);
    }

    fn first(&self) -> Option<Offset> {
        self.messages.front().map(|held| held.message.offset())
    }

    fn age(&mut self) {
        self.messages.iter_mut().rev().take_while(|held| !held.is_detached()).for_each(Held::age);
    }
}

/// A queue of messages. The methods named after those of `VecDeque` see only the messages that
/// precede the spilled messages. The exception is `push_back`.
#[derive(Debug, Default)]
pub(super) struct Waiting {
    front: Resident,
    tail: Option<Box<Tail>>,
    /// One past the highest offset that was ever added.
    end: u64,
    /// The messages that a drain has dropped: their first offset and their count.
    discarded: Option<Box<(Offset, usize)>>,
}

impl Waiting {
    pub(super) fn with_buffer(messages: VecDeque<Held>) -> Self {
        Self { front: Resident { messages, size: Size::default() }, ..Self::default() }
    }

    pub(super) fn into_buffer(self) -> VecDeque<Held> {
        debug_assert!(self.tail.is_none(), "spilled messages would be forgotten");
        self.front.messages
    }

    pub(super) fn len(&self) -> usize {
        self.front.messages.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.front.messages.is_empty()
    }

    pub(super) fn front(&self) -> Option<&Held> {
        self.front.messages.front()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Held> {
        self.front.messages.iter()
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Held> {
        self.front.messages.iter_mut()
    }

    pub(super) fn push_back(&mut self, held: Held) {
        self.end = held.message.offset().next().get();
        let last = self.tail.as_mut().map_or(&mut self.front, |tail| &mut tail.back);
        let is_shared = !held.is_detached();
        last.push_back(held);
        if is_shared && (self.tail.is_some() || self.len() >= 4 * LONG) {
            self.age(); // The message will wait long, and must not keep its fetch buffer alive.
        }
    }

    pub(super) fn push_front(&mut self, held: Held) {
        self.end = self.end.max(held.message.offset().next().get());
        self.front.push_front(held);
    }

    pub(super) fn pop_front(&mut self) -> Option<Held> {
        self.front.pop_front()
    }

    /// Takes the message at this position among those that [`iter`](Self::iter) returns.
    pub(super) fn remove(&mut self, position: usize) -> Option<Held> {
        if position == 0 {
            return self.pop_front();
        }
        self.front.messages.remove(position).inspect(|held| self.front.size -= Size::of(held))
    }

    pub(super) fn back(&self) -> Option<&Held> {
        self.front.messages.back()
    }

    pub(super) fn pop_back(&mut self) -> Option<Held> {
        debug_assert!(self.tail.is_none(), "the last message is behind spilled ones");
        self.front.messages.pop_back().inspect(|held| self.front.size -= Size::of(held))
    }

    /// Copies the messages that have [waited for two sweeps](Held::age) out of their fetch buffers.
    pub(super) fn age(&mut self) {
        self.front.age();
        self.tail.iter_mut().for_each(|tail| tail.back.age());
    }

    pub(super) fn end(&self) -> u64 {
        self.end
    }

    pub(super) fn has_tail(&self) -> bool {
        self.tail.is_some()
    }

    /// Returns the sizes of the messages in memory and of those on disk.
    pub(super) fn sizes(&self) -> (Size, Size) {
        let (mut resident, spilled) = self.tail.as_deref().map(Tail::sizes).unwrap_or_default();
        resident += self.front.size;
        (resident, spilled)
    }

    /// Returns the number of messages, including spilled ones.
    pub(super) fn total(&self) -> usize {
        let (resident, spilled) = self.sizes();
        resident.messages + spilled.messages
    }

    /// Returns the number of messages below `offset`. If the offset lies among the spilled
    /// messages, all spilled messages are counted.
    pub(super) fn count_below(&self, offset: u64) -> usize {
        let spilled = self.tail.as_ref().and_then(|tail| tail.first());
        if spilled.is_some_and(|first| first.get() < offset) {
            return self.total();
        }
        self.front.messages.partition_point(|held| held.message.offset().get() < offset)
    }

    /// Returns the offsets in order, up to and including that of the first spilled message.
    pub(super) fn offsets(&self) -> impl Iterator<Item = Offset> {
        let spilled = self.tail.iter().filter_map(|tail| tail.first());
        self.iter().map(|held| held.message.offset()).chain(spilled)
    }

    /// Drops `held` and all waiting messages. Their first offset and their count are kept, so that
    /// commit metadata can list them as unfinished.
    pub(super) fn discard(&mut self, held: Held) {
        let offset = held.message.offset();
        let first = self.offsets().next().map_or(offset, |first| first.min(offset));
        let (before, count) = self.discarded().unwrap_or((first, 0));
        let discarded = Some(Box::new((first.min(before), count + self.total() + 1)));
        *self = Self { end: self.end.max(offset.next().get()), discarded, ..Self::default() };
    }

    pub(super) fn discarded(&self) -> Option<(Offset, usize)> {
        self.discarded.as_deref().copied()
    }
}
