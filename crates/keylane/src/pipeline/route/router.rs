//! Sends admitted messages to the shards, in order and without blocking.
//!
//! Each shard has an *outbox*, which collects its messages during a step of the source thread. A
//! flush sends them through the shard's bounded channel as one batch, called a *chunk*, because a
//! send costs about as much as all other work on a message.
//!
//! Chunks that do not fit into the channel wait in the outbox's *overflow* queue. A full channel
//! does not stop the source: overflow still counts against the in-flight budget, which bounds it.
//!
//! Invariant: *each outbox is first in, first out*. While it has overflow, new chunks are queued
//! behind that overflow. Per-key ordering depends on this.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;

use keylane_source::Message;

use crate::pipeline::execute::cell::ShardCell;
use crate::pipeline::execute::idle::Idle;
use crate::pipeline::shared::chunk::{Chunk, ChunkBuilder, Tag, Target};
use crate::pipeline::shared::epoch::Epoch;
use crate::pipeline::shared::mailbox::Mailbox;
use crate::pipeline::shared::page::Page;
use crate::pipeline::shared::turn::Lag;

/// Batches messages per shard, and buffers those that do not fit into the shard's channel.
pub(crate) struct Router {
    outboxes: Vec<Outbox>,
    /// The outbox and the tag of each message that the next [`collect`](Self::collect) receives.
    placed: Vec<(usize, Tag)>,
    /// The number of outboxes that have overflow.
    overflowing: usize,
    /// Whether the router has found a channel backed up or full since the last `take_crowded`.
    crowded: bool,
    /// The number of messages collected since the last flush.
    collected: usize,
    /// When the oldest collected message was admitted. `None` if there is nothing to flush.
    pulled_at: Option<Instant>,
    /// The outboxes that have sent a chunk since the last `take_sent`.
    sent: Vec<usize>,
    /// The maximum number of messages in a chunk. It is small if several threads share a channel,
    /// so that the work spreads over all of them.
    chunk_max: usize,
}

/// The unsent messages for one shard, or for several shards that share a channel.
struct Outbox {
    to: Recipient,
    /// The messages collected since the last flush.
    collected: ChunkBuilder,
    /// The chunks that did not fit into the channel, oldest first.
    overflow: VecDeque<Chunk>,
    /// The smallest lag since the overflow was last empty.
    overflow_lag: Lag,
}

/// The destination of an outbox's chunks.
pub(crate) enum Recipient {
    /// A bounded channel, and the thread or threads that read it.
    Mailbox(Arc<Mailbox>, Reader),
    /// Direct delivery into the shard, where only the budget bounds the waiting messages.
    Shard(Arc<ShardCell>),
}

/// The thread to wake after a send.
pub(crate) enum Reader {
    Owner(Arc<ShardCell>),
    /// Any one of the threads that share the channel.
    Any(Arc<Idle>),
}

impl Router {
    pub(crate) fn new(recipients: impl IntoIterator<Item = Recipient>, chunk_max: usize) -> Self {
        let mut router = Self {
            outboxes: Vec::new(),
            placed: Vec::new(),
            overflowing: 0,
            crowded: false,
            collected: 0,
            pulled_at: None,
            sent: Vec::new(),
            chunk_max,
        };
        for to in recipients {
            router.add(to);
        }
        router
    }

    /// Appends an outbox. Outboxes are indexed in the order in which they are added.
    pub(crate) fn add(&mut self, to: Recipient) {
        self.outboxes.push(Outbox {
            to,
            collected: ChunkBuilder::default(),
            overflow: VecDeque::new(),
            overflow_lag: Lag::Far,
        });
    }

    /// Returns the chunks that wait for room in a channel.
    pub(crate) fn unsent(&self) -> impl Iterator<Item = &Chunk> {
        self.outboxes.iter().flat_map(|outbox| &outbox.overflow)
    }

    /// Records the destination of a message and its completion bit in the tracker. The message
    /// itself is passed to the next [`collect`](Self::collect).
    pub(crate) fn place(&mut self, target: Target, bit: u16) {
        self.placed.push((target.outbox, target.into_tag(bit)));
    }

    /// Returns the tags of the messages [placed](Self::place) since the last `collect`.
    pub(crate) fn placed(&self) -> impl Iterator<Item = &Tag> {
        self.placed.iter().map(|(_, tag)| tag)
    }

    /// Moves messages into their outboxes. The messages must be exactly those [placed](Self::place)
    /// since the last call, in the same order. They must also share one tracker page. If `messages`
    /// is a vector's own iterator, returns that vector empty, for reuse.
    pub(crate) fn collect(
        &mut self,
        messages: impl Iterator<Item = Message>,
        epoch: &Arc<Epoch>,
        page: &Arc<Page>,
        now: Instant,
    ) -> Vec<Message> {
        self.pulled_at.get_or_insert(now);
        self.collected += self.placed.len();
        let mut placed = self.placed.drain(..);
        let nothing_left = messages.filter_map(|message| {
            let (outbox, tag) = placed.next().expect("each message was placed");
            self.outboxes[outbox].collected.push(message, tag, epoch, page);
            None
        });
        // Collecting from `vec::IntoIter` reuses the original vector's allocation.
        nothing_left.collect()
    }

    /// Returns the number of messages collected since the last flush.
    pub(crate) fn collected(&self) -> usize {
        self.collected
    }

    pub(crate) fn outboxes(&self) -> usize {
        self.outboxes.len()
    }

    /// Sends each outbox's collected messages as a chunk. Messages that do not fit become overflow.
    pub(crate) fn flush(&mut self) {
        let Some(pulled_at) = self.pulled_at.take() else { return };
        self.collected = 0;
        for (index, outbox) in self.outboxes.iter_mut().enumerate() {
            let Some(mut chunk) = outbox.collected.take(pulled_at) else { continue };
            self.sent.push(index);
            if outbox.to.is_in_long_call(pulled_at) {
                chunk.detach();
            }
            let fits = chunk.len() <= outbox.to.room().min(self.chunk_max);
            if outbox.overflow.is_empty() && fits {
                self.crowded |= outbox.to.send(chunk);
                continue;
            }
            if outbox.overflow.is_empty() {
                self.overflowing += 1;
            }
            self.crowded = true;
            outbox.overflow_lag = outbox.overflow_lag.min(chunk.least_lag());
            outbox.overflow.push_back(chunk);
            self.overflowing -= usize::from(outbox.send_overflow(self.chunk_max));
        }
    }

    /// Returns whether the router has found a channel backed up or full since the last call, and
    /// clears the flag. Such a channel means that its shard is falling behind.
    pub(crate) fn take_crowded(&mut self) -> bool {
        std::mem::take(&mut self.crowded)
    }

    /// Sends as much overflow as the channels now have room for.
    pub(crate) fn flush_overflow(&mut self) {
        if self.overflowing == 0 {
            return;
        }
        for (index, outbox) in self.outboxes.iter_mut().enumerate() {
            if !outbox.overflow.is_empty() {
                self.overflowing -= usize::from(outbox.send_overflow(self.chunk_max));
                self.sent.push(index);
            }
        }
    }

    /// Copies an outbox's overflow out of the fetch buffers, so that those buffers can be freed.
    pub(crate) fn detach_overflow_of(&mut self, outbox: usize) {
        let Some(outbox) = self.outboxes.get_mut(outbox) else { return };
        for chunk in &mut outbox.overflow {
            chunk.detach();
        }
    }

    /// Appends to `into` the outboxes that have sent a chunk since the last call.
    pub(crate) fn take_sent(&mut self, into: &mut Vec<usize>) {
        into.append(&mut self.sent);
    }

    /// Returns the number of messages that wait for room in a channel, over all outboxes.
    pub(crate) fn overflow(&self) -> usize {
        self.outboxes.iter().flat_map(|outbox| &outbox.overflow).map(Chunk::len).sum()
    }

    pub(crate) fn has_overflow(&self) -> bool {
        self.overflowing > 0
    }

    /// Returns the number of messages that wait for room in this outbox's channel.
    pub(crate) fn overflow_of(&self, outbox: usize) -> usize {
        self.outboxes.get(outbox).map_or(0, |outbox| outbox.overflow.iter().map(Chunk::len).sum())
    }

    /// Drops the overflow of epochs (periods of consuming a queue) for which `ended` returns true.
    pub(crate) fn drop_ended(&mut self, ended: impl Fn(&Epoch) -> bool) {
        if self.overflowing == 0 {
            return;
        }
        for outbox in &mut self.outboxes {
            let had = !outbox.overflow.is_empty();
            for chunk in &mut outbox.overflow {
                chunk.drop_ended(&ended);
            }
            outbox.overflow.retain(|chunk| chunk.len() > 0);
            self.overflowing -= usize::from(had && outbox.overflow.is_empty());
        }
    }
}

impl Outbox {
    /// Sends overflow until the channel is full, and returns whether all of it was sent. If not,
    /// the source thread is woken once the channel is half empty.
    fn send_overflow(&mut self, chunk_max: usize) -> bool {
        loop {
            while let Some(chunk) = self.overflow.front_mut() {
                let room = self.to.room().min(chunk_max);
                if room == 0 {
                    break;
                }
                if chunk.len() > room {
                    let front = chunk.split_front(room);
                    self.to.send(front);
                } else if let Some(chunk) = self.overflow.pop_front() {
                    self.to.send(chunk);
                }
            }
            if self.overflow.is_empty() {
                self.overflow_lag = Lag::Far;
                return true;
            }
            if self.to.wait_for_room() {
                self.to.announce_overflow(self.overflow_lag);
                return false;
            }
        }
    }
}

impl Recipient {
    fn room(&self) -> usize {
        match self {
            Self::Mailbox(mailbox, _) => mailbox.room(),
            Self::Shard(_) => usize::MAX,
        }
    }

    /// Returns whether the receiving thread is busy with a long listener call, so that a message
    /// sent now would have to wait.
    fn is_in_long_call(&self, now: Instant) -> bool {
        matches!(self, Self::Mailbox(_, Reader::Owner(cell)) if cell.is_in_long_call(now))
    }

    /// Sends a chunk and wakes its reader. Returns whether the channel is [backed
    /// up](Mailbox::send).
    fn send(&self, chunk: Chunk) -> bool {
        match self {
            Self::Mailbox(mailbox, reader) => {
                let lag = chunk.least_lag();
                let is_crowded = mailbox.send(chunk);
                match reader {
                    Reader::Owner(cell) => {
                        mailbox.least_lag.lower(lag);
                        cell.unpark();
                    }
                    Reader::Any(idle) => idle.wake_one(),
                }
                is_crowded
            }
            Self::Shard(cell) => {
                cell.shard.lock().offer(chunk);
                cell.notify();
                false
            }
        }
    }

    /// Makes the reader empty its channel if messages with this lag would overtake those in it.
    fn announce_overflow(&self, lag: Lag) {
        let Self::Mailbox(mailbox, Reader::Owner(cell)) = self else { return };
        let is_lowered = mailbox.least_lag.lower(lag);
        if is_lowered {
            cell.unpark();
        }
    }

    fn wait_for_room(&self) -> bool {
        match self {
            Self::Mailbox(mailbox, _) => mailbox.wait_for_room(),
            Self::Shard(_) => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use keylane_source::{Offset, QueueId};

    use super::*;
    use crate::pipeline::shared::chunk::Route;

    #[test]
    fn a_thread_is_behind_once_more_than_an_eighth_of_its_channel_waits() {
        let mailbox = Mailbox::new(16);
        let reader = Reader::Any(Arc::new(Idle::new(&[], crate::time::Clock.now())));
        let mut router =
            Router::new([Recipient::Mailbox(Arc::clone(&mailbox), reader)], usize::MAX);
        let queue = QueueId::new("router", 0);
        let epoch = Arc::new(Epoch::new(queue, 1, 0, None));
        let now = crate::time::Clock.now();
        let mut offsets = (0..).map(|at| Offset::new(at).unwrap());
        let mut send = |messages: u16| {
            for bit in 0..messages {
                router.place(Target::new(0, Route::NoKey), bit);
            }
            let messages = offsets.by_ref().take(messages.into()).map(|at| Message::new(queue, at));
            router.collect(messages, &epoch, &Arc::default(), now);
            router.flush();
            (router.take_crowded(), router.overflow(), router.take_crowded())
        };
        assert_eq!(send(2), (false, 0, false));
        assert_eq!(send(1), (true, 0, false));
        assert_eq!(send(14), (true, 1, false), "one does not fit");
        assert_eq!(
            mailbox.chunks.iter().take(3).map(|chunk| chunk.len()).collect::<Vec<_>>(),
            [2, 1, 13]
        );
    }
}
