//! Sends messages to the shards. Never waits: messages that do not fit into a channel stay here, in
//! order, inside the budget.
//!
//! Each shard has an outbox. It collects the messages of one step of the source thread, which go as one
//! chunk: a send costs about as much as everything else that happens to a message.
//!
//! Invariant: *no chunk passes another of its outbox*. While an outbox has overflow, everything new goes
//! behind that overflow.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;

use keylane_source::Message;

use crate::pipeline::execute::cell::ShardCell;
use crate::pipeline::execute::idle::Idle;
use crate::pipeline::shared::chunk::{Chunk, Collected, Tag, Target};
use crate::pipeline::shared::epoch::Epoch;
use crate::pipeline::shared::mailbox::Mailbox;
use crate::pipeline::shared::page::Page;

/// See the module's description.
pub(crate) struct Router {
    outboxes: Vec<Outbox>,
    /// The outboxes of the messages that [`collect`](Self::collect) gets next.
    placed: Vec<(usize, Tag)>,
    overflowing: usize,
    /// A chunk was sent into a crowded channel.
    crowded: bool,
    /// Messages collected since the last flush.
    collected: usize,
    /// The time at which the oldest of them was pulled.
    pulled_at: Option<Instant>,
    /// Outboxes that have sent something since this was last taken.
    sent: Vec<usize>,
    /// The longest chunk: short where several threads share a channel, so that each gets something.
    chunk_max: usize,
}

/// Messages for one shard, or for several that share a channel.
struct Outbox {
    to: Recipient,
    /// Collected since the last flush.
    collected: Collected,
    /// Did not fit into the channel.
    overflow: VecDeque<Chunk>,
}

/// The other end of an outbox.
pub(crate) enum Recipient {
    /// A bounded channel, and who reads it.
    Mailbox(Arc<Mailbox>, Reader),
    /// The shard itself; only the budget bounds how much waits in it.
    Shard(Arc<ShardCell>),
}

/// The threads to wake after a send.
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
        recipients.into_iter().for_each(|to| router.add(to));
        router
    }

    /// Adds an outbox; its index is the number of those before it.
    pub(crate) fn add(&mut self, to: Recipient) {
        self.outboxes.push(Outbox {
            to,
            collected: Collected::default(),
            overflow: VecDeque::new(),
        });
    }

    /// Notes where a registered message goes; [`collect`](Self::collect) brings it.
    pub(crate) fn place(&mut self, target: Target, bit: u16) {
        self.placed.push((target.outbox, target.into_tag(bit)));
    }

    /// Collects messages for their shards: those that were [placed](Self::place) since the last time,
    /// all of one page. A vector given whole comes back, empty.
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
        // What a vector's own iterator yields is collected into that vector's memory.
        nothing_left.collect()
    }

    /// Messages collected since the last flush.
    pub(crate) fn collected(&self) -> usize {
        self.collected
    }

    /// The number of outboxes.
    pub(crate) fn outboxes(&self) -> usize {
        self.outboxes.len()
    }

    /// Sends what was collected, as far as it fits.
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
            outbox.overflow.push_back(chunk);
            self.overflowing -= usize::from(outbox.send_overflow(self.chunk_max));
        }
    }

    /// Returns whether a thread was behind since the last call: a chunk went into a crowded
    /// channel, or did not fit.
    pub(crate) fn take_crowded(&mut self) -> bool {
        std::mem::take(&mut self.crowded)
    }

    /// Sends overflow that fits by now.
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

    /// Gives messages that wait in front of a full channel memory of their own.
    pub(crate) fn detach_overflow_of(&mut self, outbox: usize) {
        let outbox = self.outboxes.get_mut(outbox).into_iter();
        outbox.flat_map(|outbox| &mut outbox.overflow).for_each(Chunk::detach);
    }

    /// Takes the outboxes that have sent something since the last time.
    pub(crate) fn take_sent(&mut self, into: &mut Vec<usize>) {
        into.append(&mut self.sent);
    }

    /// Messages that wait in front of full channels.
    pub(crate) fn overflow(&self) -> usize {
        self.outboxes.iter().flat_map(|outbox| &outbox.overflow).map(Chunk::len).sum()
    }

    pub(crate) fn has_overflow(&self) -> bool {
        self.overflowing > 0
    }

    /// Messages that wait in front of one full channel.
    pub(crate) fn overflow_of(&self, outbox: usize) -> usize {
        self.outboxes.get(outbox).map_or(0, |outbox| outbox.overflow.iter().map(Chunk::len).sum())
    }

    /// Drops what belongs to epochs that have ended.
    pub(crate) fn drop_ended(&mut self, ended: impl Fn(&Epoch) -> bool) {
        if self.overflowing == 0 {
            return;
        }
        for outbox in &mut self.outboxes {
            let had = !outbox.overflow.is_empty();
            outbox.overflow.retain_mut(|chunk| {
                chunk.drop_ended(&ended);
                chunk.len() > 0
            });
            self.overflowing -= usize::from(had && outbox.overflow.is_empty());
        }
    }
}

impl Outbox {
    /// Returns whether everything was sent. If not, the source thread will be woken once the channel
    /// is half empty.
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
                return true;
            }
            if self.to.wait_for_room() {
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

    /// Returns whether a message that is sent now waits for a call that takes long.
    fn is_in_long_call(&self, now: Instant) -> bool {
        matches!(self, Self::Mailbox(_, Reader::Owner(cell)) if cell.is_in_long_call(now))
    }

    /// Returns whether the channel is [crowded](Mailbox::send).
    fn send(&self, chunk: Chunk) -> bool {
        match self {
            Self::Mailbox(mailbox, reader) => {
                let is_crowded = mailbox.send(chunk);
                match reader {
                    Reader::Owner(cell) => cell.unpark(),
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
            (0..messages).for_each(|bit| {
                router.place(Target::new(0, Route::NoKey), bit);
            });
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
