//! The bounded channel from the router to a shard's thread. Sending never blocks.

use std::sync::Arc;

use super::chunk::Chunk;
use super::signals::Signals;
use super::turn::SharedLag;
use crate::sync::{AtomicBool, AtomicUsize, Ordering, Receiver, Sender, unbounded};

/// A channel of chunks whose capacity is counted in messages.
pub(crate) struct Mailbox {
    sender: Sender<Chunk>,
    pub(crate) chunks: Receiver<Chunk>,
    capacity: usize,
    /// The number of messages in the channel.
    waiting: AtomicUsize,
    /// Whether the router has chunks that did not fit, and needs a wake-up when there is room.
    wants_room: AtomicBool,
    /// The smallest lag that was sent since the reader last looked for a message that may overtake.
    /// It includes the chunks that still wait for room.
    pub(crate) least_lag: SharedLag,
}

impl Mailbox {
    pub(crate) fn new(capacity: usize) -> Arc<Self> {
        // `waiting` enforces the bound. An array would need a slot per message, in case every chunk
        // has only one, and each send would use a slot that has left the cache.
        let (sender, chunks) = unbounded();
        let waiting = AtomicUsize::new(0);
        let wants_room = AtomicBool::new(false);
        let least_lag = SharedLag::default();
        Arc::new(Self { sender, chunks, capacity, waiting, wants_room, least_lag })
    }

    /// Returns how many more messages fit into the channel.
    pub(crate) fn room(&self) -> usize {
        self.capacity.saturating_sub(self.waiting.load(Ordering::SeqCst))
    }

    /// Sends a chunk, which must fit. Returns whether the channel is more than an eighth full,
    /// which means that the shard's thread is falling behind.
    pub(crate) fn send(&self, chunk: Chunk) -> bool {
        let messages = chunk.len();
        let waiting = self.waiting.fetch_add(messages, Ordering::SeqCst) + messages;
        assert!(waiting <= self.capacity, "the chunk does not fit");
        self.sender.send(chunk).expect("both ends are here");
        waiting > self.capacity / 8
    }

    /// Receives the next chunk without blocking.
    pub(crate) fn take(&self, signals: &Signals) -> Option<Chunk> {
        let chunk = self.chunks.try_recv().ok()?;
        self.taken(chunk.len(), signals);
        Some(chunk)
    }

    /// Accounts for a received chunk. Wakes the source thread if it is waiting for room and the
    /// channel is now at most half full.
    fn taken(&self, messages: usize, signals: &Signals) {
        let left = self.waiting.fetch_sub(messages, Ordering::SeqCst) - messages;
        if self.wants_room.load(Ordering::SeqCst) && left <= self.capacity / 2 {
            // Of several receivers, only the one that clears the flag wakes the source thread.
            let was_set = self.wants_room.swap(false, Ordering::SeqCst);
            if was_set {
                signals.wake();
            }
        }
    }

    /// Requests a wake-up of the source thread once the channel is at most half full. Returns
    /// `false` if that is already the case.
    pub(crate) fn wait_for_room(&self) -> bool {
        self.wants_room.store(true, Ordering::SeqCst);
        self.waiting.load(Ordering::SeqCst) > self.capacity / 2
    }

    pub(crate) fn waiting(&self) -> usize {
        self.waiting.load(Ordering::SeqCst)
    }
}
