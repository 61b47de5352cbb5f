//! Chunks, which carry messages from the router to a shard, each with its [`Tag`].

use std::sync::Arc;
use std::time::Instant;
use std::vec::IntoIter;

use keylane_source::Message;
use smallvec::SmallVec;

use super::epoch::Epoch;
use super::page::Page;
use super::turn::Lag;

mod tag;

pub(crate) use tag::{Extra, LaneId, LaneName, NO_KEY, Route, Tag, Target};

/// A batch of messages for one shard, from one or more queues. Each queue's order is preserved.
#[derive(Debug)]
pub(crate) struct Chunk {
    entries: IntoIter<Entry>,
    /// The epoch and page of each group of consecutive entries. The groups are in reverse order, so
    /// the next group is last.
    runs: Runs,
    pub(crate) pulled_at: Instant,
    /// Whether all messages can be passed to the listener: none is [`Route::Unroutable`].
    pub(crate) callable: bool,
    /// Whether the messages have been copied out of their fetch buffers.
    pub(crate) is_detached: bool,
}

/// The router's buffer for a shard's next chunk. The buffer is reused so that it stays in the
/// source thread's cache. A chunk is created by copying the buffer into an allocation of the exact
/// size. That is cheaper than writing each message to memory that another core used last.
#[derive(Debug, Default)]
pub(crate) struct ChunkBuilder {
    entries: Vec<Entry>,
    runs: Runs,
    uncallable: bool,
}

/// Most chunks have a single [`Run`], which is stored inline to avoid an allocation.
type Runs = SmallVec<Run, 2>;

/// A group of consecutive entries of a chunk that share an epoch and a page of completion bits.
/// `len` is the number of entries.
#[derive(Debug, Clone)]
pub(crate) struct Run {
    pub(crate) epoch: Arc<Epoch>,
    pub(crate) page: Arc<Page>,
    pub(crate) len: usize,
}

/// A message and the engine's metadata for it.
#[derive(Debug)]
pub(crate) struct Entry {
    pub(crate) message: Message,
    pub(crate) tag: Tag,
}

impl ChunkBuilder {
    #[inline(always)] // Saves two copies of the message.
    pub(crate) fn push(
        &mut self,
        message: Message,
        tag: Tag,
        epoch: &Arc<Epoch>,
        page: &Arc<Page>,
    ) {
        self.uncallable |= tag.route() == Route::Unroutable;
        self.entries.push(Entry { message, tag });
        match self.runs.last_mut() {
            Some(run) if Arc::ptr_eq(&run.page, page) => run.len += 1,
            _ => self.runs.push(Run { epoch: Arc::clone(epoch), page: Arc::clone(page), len: 1 }),
        }
    }

    /// Moves the collected messages into a new chunk. Returns `None` if there are none.
    pub(crate) fn take(&mut self, pulled_at: Instant) -> Option<Chunk> {
        if self.entries.is_empty() {
            return None;
        }
        let mut entries = Vec::with_capacity(self.entries.len());
        entries.append(&mut self.entries);
        let mut runs = std::mem::take(&mut self.runs);
        runs.reverse();
        let callable = !std::mem::take(&mut self.uncallable);
        let entries = entries.into_iter();
        Some(Chunk { entries, runs, pulled_at, callable, is_detached: false })
    }
}

impl Chunk {
    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    /// Removes the next [`Run`] (group of entries). The caller must then [`take`](Self::take) its
    /// entries.
    pub(crate) fn take_run(&mut self) -> Option<Run> {
        self.runs.pop()
    }

    /// Puts back the unused remainder of the [`Run`] that was last removed.
    pub(crate) fn return_run(&mut self, run: Run) {
        self.runs.push(run);
    }

    /// Returns the lag of the first entry's queue.
    #[inline]
    pub(crate) fn lag(&self) -> Lag {
        self.runs.last().map_or(Lag::Far, |run| run.epoch.lag.get())
    }

    /// Returns the smallest lag among the entries' queues.
    pub(crate) fn least_lag(&self) -> Lag {
        self.runs.iter().map(|run| run.epoch.lag.get()).min().unwrap_or(Lag::Far)
    }

    /// Splits off the entries before the first one whose queue has another lag, if there is one.
    #[inline]
    pub(crate) fn split_at_other_lag(&mut self) -> Option<Self> {
        let (first, later) = self.runs.split_last()?;
        let is_alike = |run: &&Run| run.epoch.lag.get() == first.epoch.lag.get();
        let alike: usize = later.iter().rev().take_while(is_alike).map(|run| run.len).sum();
        let messages = first.len + alike;
        (messages < self.len()).then(|| self.split_front(messages))
    }

    /// Returns whether both chunks have messages of one epoch, so that their order must be kept.
    pub(crate) fn shares_epoch(&self, other: &Self) -> bool {
        let is_in_other =
            |run: &Run| other.runs.iter().any(|of| Arc::ptr_eq(&of.epoch, &run.epoch));
        self.runs.iter().any(is_in_other)
    }

    pub(crate) fn first(&self) -> Option<&Entry> {
        self.entries.as_slice().first()
    }

    pub(crate) fn entries(&self) -> &[Entry] {
        self.entries.as_slice()
    }

    /// Returns the epoch of each entry.
    pub(crate) fn epochs(&self) -> impl Iterator<Item = &Epoch> {
        self.runs.iter().rev().flat_map(|run| std::iter::repeat_n(&*run.epoch, run.len))
    }

    /// Removes and returns the next `count` entries.
    pub(crate) fn take(&mut self, count: usize) -> impl Iterator<Item = Entry> {
        self.entries.by_ref().take(count)
    }

    /// Moves the first entries into a new chunk, and returns that chunk. `messages` is the number
    /// of entries to move.
    pub(crate) fn split_front(&mut self, messages: usize) -> Self {
        let entries: Vec<_> = self.take(messages).collect();
        let mut runs = Runs::new();
        let mut left = messages;
        while left > 0 {
            let Some(run) = self.runs.last_mut() else { break };
            let taken = left.min(run.len);
            left -= taken;
            if taken == run.len {
                runs.extend(self.runs.pop());
            } else {
                run.len -= taken;
                runs.push(Run { len: taken, ..run.clone() });
            }
        }
        runs.reverse();
        Self { entries: entries.into_iter(), runs, ..*self }
    }

    /// Copies each message to its own allocation, so that it does not keep its fetch buffer alive.
    pub(crate) fn detach(&mut self) {
        if !self.is_detached {
            self.is_detached = true;
            for Entry { message, tag } in self.entries.as_mut_slice() {
                *message = message.detach();
                tag.detach();
            }
        }
    }

    /// Drops the messages of epochs that have ended, and returns their number.
    pub(crate) fn drop_ended(&mut self, ended: impl Fn(&Epoch) -> bool) -> usize {
        if !self.runs.iter().any(|run| ended(&run.epoch)) {
            return 0;
        }
        let before = self.len();
        let mut kept = Vec::new();
        for run in self.runs.iter().rev() {
            let entries = self.entries.by_ref().take(run.len);
            if ended(&run.epoch) {
                for entry in entries {
                    drop(entry);
                }
            } else {
                kept.extend(entries);
            }
        }
        self.runs.retain(|run| !ended(&run.epoch));
        self.entries = kept.into_iter();
        before - self.len()
    }
}

#[cfg(test)]
mod tests {
    use keylane_source::{Offset, QueueId};

    use super::*;

    fn chunk(lens: &[u16]) -> Chunk {
        let mut chunk = ChunkBuilder::default();
        for (index, &len) in (0..).zip(lens) {
            let queue = QueueId::new("chunk", index);
            let epoch = Arc::new(Epoch::new(queue, u64::from(index), 0, None));
            let page = Arc::default();
            for bit in 0..len {
                let message = Message::new(queue, Offset::new(u64::from(bit)).unwrap());
                chunk.push(message, Tag::new(Route::NoKey, bit, None), &epoch, &page);
            }
        }
        chunk.take(crate::time::Clock.now()).unwrap()
    }

    fn shape(chunk: &Chunk) -> (Vec<(u32, u64)>, Vec<usize>) {
        let place = |entry: &Entry| (entry.message.queue().index(), entry.message.offset().get());
        (
            chunk.entries.as_slice().iter().map(place).collect(),
            chunk.runs.iter().rev().map(|run| run.len).collect(),
        )
    }

    #[test]
    fn an_entry_is_little_more_than_its_message() {
        assert_eq!(size_of::<Entry>(), size_of::<Message>() + 16);
    }

    #[test]
    fn a_cut_keeps_order_and_runs() {
        let mut rest = chunk(&[2, 3]);
        let front = rest.split_front(3);
        assert_eq!(shape(&front), (vec![(0, 0), (0, 1), (1, 0)], vec![2, 1]));
        assert_eq!(shape(&rest), (vec![(1, 1), (1, 2)], vec![2]));
    }

    #[test]
    fn ended_epochs_drop_out() {
        let mut chunk = chunk(&[2, 3, 1]);
        assert_eq!(chunk.drop_ended(|epoch| epoch.number == 1), 3);
        assert_eq!(shape(&chunk), (vec![(0, 0), (0, 1), (2, 0)], vec![2, 1]));
        assert_eq!(chunk.drop_ended(|epoch| epoch.number == 1), 0);
    }
}
