//! The channel from the router to a shard's thread: bounded, and never waited for by the sender.

use std::sync::Arc;

use crossbeam_channel::TrySendError;

use super::chunk::Chunk;
use super::signals::Signals;
use crate::sync::{AtomicBool, AtomicUsize, Ordering, Receiver, Sender, bounded};

/// A bounded channel, and how full it is. The capacity counts messages.
pub(crate) struct Mailbox {
    sender: Sender<Chunk>,
    pub(crate) chunks: Receiver<Chunk>,
    capacity: usize,
    /// Messages in the channel.
    waiting: AtomicUsize,
    /// The router waits for room.
    overflows: AtomicBool,
}

impl Mailbox {
    pub(crate) fn new(capacity: usize) -> Arc<Self> {
        // A place for each message; a chunk has at least one.
        let (sender, chunks) = bounded(capacity);
        let (waiting, overflows) = (AtomicUsize::new(0), AtomicBool::new(false));
        Arc::new(Self { sender, chunks, capacity, waiting, overflows })
    }

    /// The number of messages that fit now.
    pub(crate) fn room(&self) -> usize {
        self.capacity.saturating_sub(self.waiting.load(Ordering::SeqCst))
    }

    /// Sends a chunk that is known to fit. Returns whether the channel is crowded: more than an
    /// eighth of what it can hold waits in it, so its thread is behind.
    pub(crate) fn send(&self, chunk: Chunk) -> bool {
        let messages = chunk.len();
        let waiting = self.waiting.fetch_add(messages, Ordering::SeqCst) + messages;
        match self.sender.try_send(chunk) {
            Ok(()) => {}
            Err(TrySendError::Full(_)) => unreachable!("more chunks than messages"),
            Err(TrySendError::Disconnected(_)) => unreachable!("both ends are here"),
        }
        waiting > self.capacity / 8
    }

    /// Takes the next chunk, if there is one.
    pub(crate) fn take(&self, signals: &Signals) -> Option<Chunk> {
        let chunk = self.chunks.try_recv().ok()?;
        self.taken(chunk.len(), signals);
        Some(chunk)
    }

    /// A thread has taken a chunk out of the channel.
    fn taken(&self, messages: usize, signals: &Signals) {
        let left = self.waiting.fetch_sub(messages, Ordering::SeqCst) - messages;
        if self.overflows.load(Ordering::SeqCst)
            && left <= self.capacity / 2
            && self.overflows.swap(false, Ordering::SeqCst)
        {
            signals.wake();
        }
    }

    /// Asks for a wake-up once the channel is half empty. False when it is already.
    pub(crate) fn wait_for_room(&self) -> bool {
        self.overflows.store(true, Ordering::SeqCst);
        self.waiting.load(Ordering::SeqCst) > self.capacity / 2
    }

    pub(crate) fn waiting(&self) -> usize {
        self.waiting.load(Ordering::SeqCst)
    }
}
