//! The messages of one listener call.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use bytes::Bytes;
use keylane_source::Message;
use smallvec::SmallVec;

use super::held::Held;
use super::keys::LaneRef;
use super::progress::Progress;
use crate::pipeline::flow::cancel::{Abort, CancelReason};
use crate::pipeline::in_memory;
use crate::pipeline::shared::chunk::{Entry, LaneId, LaneName, Run, Tag};
use crate::pipeline::shared::gate::Gate;

/// Messages that are handed to a listener together, in order.
///
/// While the call runs it is shared with the shard, read-only, so that it can be said what runs.
/// A single message is stored inline: with many tasks, each further allocation is a cache miss.
#[derive(Debug, Default)]
pub(crate) struct Call {
    pub(crate) messages: SmallVec<[Message; 1]>,
    pub(crate) tags: SmallVec<[Tag; 1]>,
    pub(crate) runs: SmallVec<[Run; 1]>,
    /// The lanes that were held back, and have messages in this call.
    pub(super) lanes: SmallVec<[LaneRef; 1]>,
    /// Counts the calls of a shard.
    pub(crate) number: u64,
    /// Where it stands among the calls that run.
    pub(super) place: usize,
    pub(super) progress: Progress,
    /// How many messages the listener has received. Only the call's runner writes it.
    delivered: AtomicUsize,
    /// It continues a call that was cut, which counts its delivery.
    pub(super) is_remainder: bool,
    /// Drops the call's future, if it has one.
    pub(crate) abort: Abort,
    /// When the call times out. Admission resets it.
    pub(super) deadline: OnceLock<Instant>,
}

impl Call {
    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.messages.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    pub(super) fn clear(&mut self) {
        self.messages.clear();
        self.tags.clear();
        self.runs.clear();
        self.lanes.clear();
        self.progress = Progress::default();
        (*self.delivered.get_mut(), self.is_remainder) = (0, false);
        self.abort.reset();
    }

    /// Adds an entry of a run (of which more entries may follow).
    pub(super) fn push(&mut self, entry: Entry, run: &Run) {
        match self.runs.last_mut() {
            Some(last) if Arc::ptr_eq(&last.page, &run.page) => last.len += 1,
            _ => self.runs.push(Run { len: 1, ..run.clone() }),
        }
        self.messages.push(entry.message);
        self.tags.push(entry.tag);
    }

    /// Adds `messages` entries of a run at once.
    pub(super) fn append(
        &mut self,
        entries: impl Iterator<Item = Entry>,
        messages: usize,
        run: &Run,
    ) {
        if messages == 1 {
            return entries.for_each(|entry| self.push(entry, run));
        }
        match self.runs.last_mut() {
            Some(last) if Arc::ptr_eq(&last.page, &run.page) => last.len += messages,
            _ => self.runs.push(Run { len: messages, ..run.clone() }),
        }
        // A `SmallVec` would check where its elements are for each message.
        let mut all = std::mem::take(&mut self.messages).into_vec();
        let mut tags = std::mem::take(&mut self.tags).into_vec();
        all.reserve(messages);
        tags.reserve(messages);
        entries.for_each(|Entry { message, tag }| {
            all.push(message);
            tags.push(tag);
        });
        (self.messages, self.tags) = (all.into(), tags.into());
    }

    pub(super) fn push_held(&mut self, held: Held) {
        match self.runs.last_mut() {
            Some(last) if Arc::ptr_eq(&last.page, &held.page) => last.len += 1,
            _ => self.runs.push(Run { epoch: held.epoch, page: held.page, len: 1 }),
        }
        self.messages.push(held.message);
        self.tags.push(held.tag);
    }

    /// The run that a message belongs to.
    #[inline]
    pub(crate) fn run(&self, index: usize) -> &Run {
        let mut end = 0;
        let run = self.runs.iter().find(|run| {
            end += run.len;
            index < end
        });
        run.expect("the runs cover all messages")
    }

    pub(crate) fn lane(&self, index: usize) -> LaneId {
        self.tags[index].lane(&self.messages[index], &self.run(index).epoch)
    }

    pub(super) fn lane_name(&self, index: usize) -> LaneName<&[u8]> {
        self.tags[index].lane_name(&self.messages[index], &self.run(index).epoch)
    }

    /// The reason for which any of its messages is cancelled.
    pub(crate) fn cancel_reason(&self, gate: &Gate) -> Option<CancelReason> {
        self.runs.iter().find_map(|run| CancelReason::of(gate, &run.epoch))
    }

    #[inline]
    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.deadline.get().copied()
    }

    pub(crate) fn set_deadline(&self, deadline: Instant) {
        self.deadline.get_or_init(|| deadline);
    }

    /// The key of one of its messages: of several, another one each time.
    pub(super) fn any_key(&self) -> Option<&Bytes> {
        // Numbers of calls, spread out: messages often have a pattern.
        let spread = self.number.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
        self.routing_key(in_memory(spread) % self.len())
    }

    pub(super) fn routing_key(&self, index: usize) -> Option<&Bytes> {
        self.tags[index].routing_key(&self.messages[index])
    }

    /// The number of the attempt that this call is for the message, counted from one.
    #[inline]
    pub(crate) fn attempt(&self, index: usize) -> u32 {
        self.messages[index].attempts().saturating_add(self.tags[index].tried()).saturating_add(1)
    }

    /// Counts messages as they are handed to the listener.
    #[inline]
    pub(crate) fn count_delivered(&self, messages: usize) {
        self.delivered.store(self.delivered.load(Ordering::Relaxed) + messages, Ordering::Relaxed);
    }

    /// Returns whether the listener has received one of its messages.
    pub(super) fn has_started(&self) -> bool {
        self.is_remainder || self.delivered() > 0
    }

    pub(super) fn delivered(&self) -> u64 {
        self.delivered.load(Ordering::Relaxed) as u64
    }

    /// The listener is about to look at this message, the first one or the next. False: the call was
    /// [cut](Self::cut) before, and this one is in it no more.
    #[inline]
    pub(crate) fn goes_on_to(&self, index: usize) -> bool {
        index == 0 || self.progress.next()
    }

    /// The message that the listener is looking at, for reports and for panics.
    pub(crate) fn cursor(&self) -> usize {
        self.progress.place().min(self.len().saturating_sub(1))
    }

    /// Takes all messages out of a running call but the one that the listener looks at: returns that
    /// one's place, and a call of all of them to be settled.
    pub(super) fn cut(&self) -> Option<(usize, Self)> {
        let looked_at = self.progress.cut()?;
        let all = Self {
            messages: self.messages.clone(),
            tags: self.tags.clone(),
            runs: self.runs.clone(),
            lanes: self.lanes.clone(),
            number: self.number,
            place: self.place,
            ..Self::default()
        };
        Some((looked_at, all))
    }

    pub(super) fn is_cut(&self) -> bool {
        self.progress.is_cut()
    }
}
