//! The budget of messages and bytes in flight.
//!
//! Half of `max` is divided among the assigned queues as reserves of at least one message each, and
//! the rest is shared. A stuck queue can use up the shared part, but never another queue's reserve.
//! So at most `max` messages are in flight, or one per queue if that is more. A queue that is
//! assigned while others still use its reserve gets one message beyond `max`.
//!
//! While the [window](super::window) is smaller than `max`, the window is divided instead. Its
//! reserves are available even if other queues still hold messages from a larger window.
//!
//! Bytes are divided the same way. A message larger than its queue's share is admitted when that
//! queue has nothing in flight and the total allows it. A message larger than the whole budget is
//! admitted alone, when nothing is in flight. Both rules are [relaxed](super::overflow) if messages
//! are stuck. Outputs count until they are stored, but do not take away another queue's reserve.
//!
//! Messages that are [parked](Parked) behind their own key do not count as messages. Their bytes
//! and overhead are limited to the shared half. The index of the spill file may take a further
//! quarter, because it grows with tenants × shards × queues, and no write can free it.
//!
//! Messages that do not fit wait in their queue's backlog. A fetch is limited to its queue's share,
//! but can always return one message of any size. All fetching stops while such oversized messages
//! in backlogs exceed half of the budget, or a thousand queues could buffer a gigabyte.

use std::time::Instant;

use super::Limit;
use super::overflow::{Overflow, Round};
use super::policy::Memory;

/// The minimum byte limit of a fetch, however many queues there are.
const FETCH_MIN: usize = 16 << 10;

/// The messages and bytes that one queue has in flight.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Used {
    pub(crate) messages: usize,
    pub(crate) bytes: usize,
}

/// A queue's messages that wait behind their own key, and do not count against the window.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Parked {
    /// The parked messages in memory.
    pub(crate) resident: Used,
    /// The parked messages on disk, whose bytes do not count against the budget either.
    pub(crate) spilled: Used,
    /// The bookkeeping memory for resident and spilled messages, in bytes.
    pub(crate) overhead: usize,
    /// The part of `overhead` that indexes the spilled messages.
    pub(crate) index: usize,
}

impl Parked {
    pub(crate) fn messages(self) -> usize {
        self.resident.messages + self.spilled.messages
    }

    fn memory(self) -> usize {
        self.resident.bytes + self.overhead
    }
}

/// The limits for all queues, and their total usage.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Budget {
    max: Used,
    /// The current message limit that is divided among the queues; at most `max.messages`.
    window: usize,
    queue_messages_max: usize,
    /// A queue's reserve of messages under the largest window.
    reserve_messages_max: usize,
    /// The budget that each queue may use regardless of the others.
    reserve: Used,
    /// The budget that all queues together may use beyond their reserves. `shared` is the usage.
    shared_max: Used,
    shared: Used,
    total: Used,
    /// Bytes of backlogged messages that exceed the byte limit of a fetch.
    oversize: usize,
    /// Bytes of outputs that wait for their commit.
    outputs: usize,
    /// Bytes of memory used by parked messages.
    parked: usize,
    parked_messages: usize,
    /// The part of `parked` that is the index of the spill file.
    index: usize,
    /// Bytes finished since `count_finished` last returned true.
    finished: usize,
    holds_fetches: bool,
    overflow: Overflow,
}

impl Budget {
    pub(super) fn new(max: Used, queue_messages_max: usize) -> Self {
        let mut budget = Self {
            max,
            window: max.messages,
            queue_messages_max,
            reserve_messages_max: 0,
            reserve: Used::default(),
            shared_max: Used::default(),
            shared: Used::default(),
            total: Used::default(),
            oversize: 0,
            outputs: 0,
            parked: 0,
            parked_messages: 0,
            index: 0,
            finished: 0,
            holds_fetches: false,
            overflow: Overflow::default(),
        };
        budget.divide(std::iter::empty());
        budget
    }

    /// Recomputes the reserves and the shared part. `queues` yields each assigned queue's usage.
    pub(super) fn divide(&mut self, queues: impl Iterator<Item = Used> + Clone) {
        let count = queues.clone().count().max(1);
        self.reserve_messages_max = (self.max.messages / 2 / count).max(1);
        self.reserve =
            Used { messages: (self.window / 2 / count).max(1), bytes: self.max.bytes / 2 / count };
        // Keep half of a small window shared, even if the reserves of many queues would fill it.
        let unreserved = |all: usize| all.saturating_sub(self.reserve.messages * count);
        self.shared_max = Used {
            messages: unreserved(self.window)
                .max(unreserved(self.max.messages).min(self.window / 2)),
            bytes: self.max.bytes - self.reserve.bytes * count,
        };
        self.shared = Used::default();
        for used in queues {
            self.shared.messages += used.messages.saturating_sub(self.reserve.messages);
            self.shared.bytes += used.bytes.saturating_sub(self.reserve.bytes);
        }
    }

    fn memory(&self) -> Memory {
        Memory(self.max.bytes)
    }

    pub(super) fn window(&self) -> usize {
        self.window
    }

    /// Sets the window's size, and divides it among `queues`.
    pub(super) fn resize(&mut self, window: usize, queues: impl Iterator<Item = Used> + Clone) {
        debug_assert!((1..=self.max.messages).contains(&window), "{window} for {self:?}");
        self.window = window;
        self.divide(queues);
    }

    /// Returns whether the window can still grow.
    pub(super) fn is_narrowed(&self) -> bool {
        self.window < self.max.messages
    }

    /// Returns whether a queue with this usage has filled its reserve, and the shared part is full.
    pub(super) fn has_filled_window(&self, used: Used) -> bool {
        used.messages >= self.reserve.messages && self.shared.messages >= self.shared_max.messages
    }

    /// Returns how many messages a fetch may grow to, capped at `most`. Such fetches of all queues
    /// add up to a quarter of the window, so they stay small for a slow listener or many queues.
    pub(super) fn fetch_messages(&self, most: usize) -> usize {
        most.min(self.reserve.messages.min(self.queue_messages_max) / 2)
    }

    /// Returns the byte limit for a fetch, capped at `most`. Each queue buffers at most one fetch,
    /// so backlogs stay within half of the budget unless [`FETCH_MIN`] applies.
    pub(super) fn fetch_bytes(&self, most: usize) -> usize {
        most.min(self.reserve.bytes.max(FETCH_MIN))
    }

    /// Replaces a queue's count of oversized backlog bytes, `counted`, with `bytes`.
    pub(super) fn count_oversize(&mut self, counted: &mut usize, bytes: usize) {
        self.oversize = self.oversize - *counted + bytes;
        *counted = bytes;
    }

    /// Decides whether to suspend all fetching, and returns whether that has changed. Fetching
    /// resumes once the oversized bytes have fallen to half of the threshold.
    pub(super) fn decide_on_fetches(&mut self) -> bool {
        let most = self.memory().oversize_max(self.holds_fetches);
        let before = std::mem::replace(&mut self.holds_fetches, self.oversize > most);
        before != self.holds_fetches
    }

    /// Returns whether all fetching is suspended.
    pub(super) fn holds_fetches(&self) -> bool {
        self.holds_fetches
    }

    /// Ends a round of admissions. `finished` is the total number of messages finished so far.
    pub(super) fn end_round(&mut self, waits_for_bytes: bool, finished: u64, now: Instant) {
        let holds_fetches = self.holds_fetches;
        let round =
            Round { waits_for_bytes, holds_fetches, messages: self.total.messages, finished };
        self.overflow.end_round(round, now);
    }

    /// Returns whether a message that exceeds the budget is stuck, blocking other large messages.
    pub(super) fn is_exceeded_indefinitely(&self) -> bool {
        self.overflow.frees_reserves()
    }

    /// Starts admitting messages for the queue whose usage is `used`.
    pub(super) fn granting<'a>(&'a mut self, used: &'a mut Used) -> Granting<'a> {
        Granting { grant: self.grant(*used), taken: Used::default(), budget: self, used }
    }

    /// Admits one message of size `bytes`, if it fits.
    fn admit(&mut self, used: &mut Used, bytes: usize) -> Result<(), Limit> {
        let is_large = bytes > self.memory().large_above();
        let was_within = self.total.bytes <= self.max.bytes;
        // Do not exceed the budget for a queue that only waits for its own messages. That wait
        // harms no other queue, unless all fetching is suspended.
        let waits_for_others = used.messages == 0 || self.holds_fetches;
        let may_overflow = is_large
            && was_within
            && waits_for_others
            && self.overflow.admits_beside(self.total.messages);
        match self.limit(*used, bytes) {
            None => {}
            Some(Limit::Bytes) if may_overflow && self.has_room_for_message(*used) => {}
            Some(limit) => return Err(limit),
        }
        self.take(used, Used { messages: 1, bytes });
        if is_large && was_within && self.total.bytes > self.max.bytes {
            self.overflow.begin();
        }
        Ok(())
    }

    /// Returns whether the hard message limits allow a queue with this usage one more message.
    fn has_room_for_message(&self, used: Used) -> bool {
        used.messages == 0
            || (self.total.messages < self.max.messages && used.messages < self.queue_messages_max)
    }

    fn take(&mut self, used: &mut Used, more: Used) {
        let (messages, bytes) = (used.messages + more.messages, used.bytes + more.bytes);
        self.change(used, Used { messages, bytes });
    }

    /// Returns an amount that the queue can certainly admit without further checks. More may fit.
    fn grant(&self, used: Used) -> Used {
        if self.total.bytes > self.max.bytes {
            return Used::default(); // An oversized message has exceeded the budget.
        }
        let left = |max: usize, used: usize| max.saturating_sub(used);
        let own = |reserve: usize, used: usize, max: usize, shared: usize| {
            left(reserve, used) + left(max, shared)
        };
        let (reserve, max, shared) = (self.reserve, self.shared_max, self.shared);
        let messages = own(reserve.messages, used.messages, max.messages, shared.messages);
        let bytes = own(reserve.bytes, used.bytes, max.bytes, shared.bytes);
        Used {
            messages: messages
                .min(left(self.max.messages, self.total.messages))
                .min(left(self.queue_messages_max, used.messages)),
            bytes: bytes.min(left(self.max.bytes, self.total.bytes)),
        }
    }

    /// Returns the limit that one more message of this size would exceed. Hard limits come first.
    fn limit(&self, used: Used, bytes: usize) -> Option<Limit> {
        // Messages that finish one by one must not add outputs without bound.
        if self.total.messages == 0 && self.outputs <= self.max.bytes {
            return None;
        }
        let first = used.messages == 0;
        // Outputs are never refused, so those of one queue can fill the reserves of all.
        let fits_without_outputs = self.total.bytes - self.outputs + bytes <= self.max.bytes;
        let is_reserved = (self.overflow.frees_reserves() || fits_without_outputs)
            && used.bytes + bytes <= self.reserve.bytes;
        if self.total.bytes + bytes > self.max.bytes && !is_reserved {
            // A newly assigned queue gets one message even if other queues still use its reserve.
            let fits = first && bytes <= self.reserve.bytes && self.total.bytes <= self.max.bytes;
            return (!fits).then_some(Limit::Bytes);
        }
        if first {
            return None;
        }
        // Messages admitted before the last division may exceed the new shares.
        if self.total.messages >= self.max.messages || used.messages >= self.queue_messages_max {
            return Some(Limit::Messages);
        }
        let shared_bytes = (used.bytes + bytes).saturating_sub(self.reserve.bytes)
            - used.bytes.saturating_sub(self.reserve.bytes);
        if shared_bytes > 0 && self.shared.bytes + shared_bytes > self.shared_max.bytes {
            return Some(Limit::Bytes);
        }
        if !self.has_filled_window(used) {
            return None;
        }
        Some(if self.is_narrowed() { Limit::Window } else { Limit::Messages })
    }

    /// Releases the budget of finished messages.
    pub(super) fn release(&mut self, used: &mut Used, messages: usize, bytes: usize) {
        let after = Used { messages: used.messages - messages, bytes: used.bytes - bytes };
        self.change(used, after);
    }

    /// Counts finished bytes, and returns true each time they add up to a quarter of the budget.
    pub(super) fn count_finished(&mut self, bytes: usize) -> bool {
        self.finished += bytes;
        let is_quarter = self.finished >= self.memory().turnover();
        if is_quarter {
            self.finished = 0;
        }
        is_quarter
    }

    /// Replaces a queue's count of output bytes, `counted`, with `bytes`. Outputs are already in
    /// memory, so they are never refused; they delay new messages instead.
    pub(super) fn count_outputs(&mut self, used: &mut Used, counted: &mut usize, bytes: usize) {
        let after = Used { bytes: used.bytes - *counted + bytes, ..*used };
        self.change(used, after);
        self.outputs = self.outputs - *counted + bytes;
        *counted = bytes;
    }

    /// Replaces a queue's count of parked messages, `counted`, with `parked`.
    pub(super) fn count_parked(&mut self, used: &mut Used, counted: &mut Parked, parked: Parked) {
        let messages = used.messages + counted.messages() - parked.messages();
        let bytes = used.bytes + counted.spilled.bytes + parked.overhead;
        let bytes = bytes - counted.overhead - parked.spilled.bytes;
        self.change(used, Used { messages, bytes });
        self.parked = self.parked - counted.memory() + parked.memory();
        self.parked_messages = self.parked_messages - counted.messages() + parked.messages();
        self.index = self.index - counted.index + parked.index;
        *counted = parked;
    }

    /// Returns whether a queue may admit more messages even if all end up parked. `has` is its
    /// memory use. Always true within its reserve, or while few of its messages are parked.
    pub(super) fn may_park(&self, own: Parked, has: Used) -> bool {
        let margin = Memory::parking_margin(self.reserve.bytes);
        let parked_max = self.memory().parked_max(self.index);
        own.memory() <= margin
            || (has.messages < self.reserve_messages_max && has.bytes + margin < self.reserve.bytes)
            || self.parked - own.memory() + has.bytes < parked_max
    }

    pub(super) fn reserve_bytes(&self) -> usize {
        self.reserve.bytes
    }

    /// Returns whether some queues use bytes that are now reserved for queues assigned later.
    pub(super) fn is_overcommitted(&self) -> bool {
        self.shared.bytes > self.shared_max.bytes + self.outputs + self.reserve.bytes / 2
    }

    /// Returns the bytes of memory used by all parked messages.
    pub(super) fn parked_bytes(&self) -> usize {
        self.parked
    }

    pub(super) fn free_bytes(&self) -> usize {
        self.max.bytes.saturating_sub(self.total.bytes)
    }

    /// Returns whether uncommitted outputs take more than half of the byte budget.
    pub(super) fn is_full_of_outputs(&self) -> bool {
        self.outputs > self.memory().outputs_max()
    }

    fn change(&mut self, used: &mut Used, after: Used) {
        let over = |n: usize, reserve: usize| n.saturating_sub(reserve);
        let (before, reserve) = (*used, self.reserve);
        self.total.messages = self.total.messages - before.messages + after.messages;
        self.total.bytes = self.total.bytes - before.bytes + after.bytes;
        self.shared.messages = self.shared.messages - over(before.messages, reserve.messages)
            + over(after.messages, reserve.messages);
        self.shared.bytes = self.shared.bytes - over(before.bytes, reserve.bytes)
            + over(after.bytes, reserve.bytes);
        *used = after;
        if self.total.bytes <= self.max.bytes {
            self.overflow.end();
        }
    }

    /// Like [`total`](Self::total), but the message count includes parked messages.
    pub(super) fn in_flight(&self) -> Used {
        Used { messages: self.total.messages + self.parked_messages, ..self.total }
    }

    /// Returns the messages and bytes that count against the limits, over all queues.
    pub(super) fn total(&self) -> Used {
        self.total
    }
}

/// Admits consecutive messages of a queue. The budget is updated once, on drop, so each message
/// within the precomputed `grant` costs only two additions.
#[derive(Debug)]
pub(crate) struct Granting<'a> {
    budget: &'a mut Budget,
    used: &'a mut Used,
    grant: Used,
    /// The amount admitted within `grant` that is not yet counted in the budget.
    taken: Used,
}

impl Granting<'_> {
    /// Admits one message of size `bytes`, if it fits.
    pub(crate) fn admit(&mut self, bytes: usize) -> Result<(), Limit> {
        let (messages, all) = (self.taken.messages + 1, self.taken.bytes + bytes);
        if messages <= self.grant.messages && all <= self.grant.bytes {
            self.taken = Used { messages, bytes: all };
            return Ok(());
        }
        self.count();
        let admitted = self.budget.admit(self.used, bytes);
        self.grant = self.budget.grant(*self.used);
        admitted
    }

    fn count(&mut self) {
        let taken = std::mem::take(&mut self.taken);
        self.budget.take(self.used, taken);
    }
}

impl Drop for Granting<'_> {
    fn drop(&mut self) {
        self.count();
    }
}

#[cfg(test)]
mod tests;
