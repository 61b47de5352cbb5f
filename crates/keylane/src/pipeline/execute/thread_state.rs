//! The state of a shard's thread, for others to see, and its request for [help](super::help).

use std::time::{Duration, Instant};

use crate::sync::{AtomicBool, AtomicU64, Ordering, Sender};

/// A call that runs for so long holds its thread up.
const LONG: Duration = Duration::from_millis(1);

/// See the module's description.
pub(crate) struct ThreadState {
    shard: usize,
    /// Times are counted from here.
    origin: Instant,
    /// [`WAITS`], [`LOOKS`], or the time from which on its call counts as long.
    thread: AtomicU64,
    /// The shard stands in the channel.
    pub(crate) is_asked: AtomicBool,
    /// Absent where the shard is pinned to its thread.
    asks: Option<Sender<usize>>,
}

/// The thread waits for its channel.
const WAITS: u64 = u64::MAX;
/// The thread is neither waiting nor in a call.
const LOOKS: u64 = u64::MAX - 1;

impl ThreadState {
    pub(crate) fn new(shard: usize, asks: Option<Sender<usize>>, now: Instant) -> Self {
        let (thread, is_asked) = (AtomicU64::new(LOOKS), AtomicBool::new(false));
        Self { shard, origin: now, thread, is_asked, asks }
    }

    fn time(&self, at: Instant) -> u64 {
        u64::try_from(at.saturating_duration_since(self.origin).as_nanos()).unwrap_or(LOOKS - 1)
    }

    pub(crate) fn waits(&self) {
        self.thread.store(WAITS, Ordering::Release);
    }

    pub(crate) fn looks(&self) {
        self.thread.store(LOOKS, Ordering::Release);
    }

    /// The thread begins a call, its own shard's or another's. To be called under the mutex of the
    /// shard whose call it is.
    pub(crate) fn calls(&self, now: Instant, is_slow: bool) {
        if is_slow {
            // Against the router, which sends and then looks here.
            self.thread.store(0, Ordering::SeqCst);
        } else {
            self.thread.store(self.time(now + LONG), Ordering::Release);
        }
    }

    /// Returns whether the thread waits. Then a message wakes it.
    pub(crate) fn is_waiting(&self) -> bool {
        self.thread.load(Ordering::SeqCst) == WAITS
    }

    pub(crate) fn is_in_call(&self) -> bool {
        self.thread.load(Ordering::SeqCst) < LOOKS
    }

    /// Returns whether the thread is in a call that takes long.
    pub(crate) fn is_held_up(&self, now: Instant) -> bool {
        self.thread.load(Ordering::SeqCst) <= self.time(now)
    }

    /// Returns whether other threads may call the listener for this shard.
    pub(crate) fn may_ask(&self) -> bool {
        self.asks.is_some()
    }

    /// Has a thread with nothing to do look at the shard.
    pub(crate) fn ask(&self) {
        let Some(asks) = &self.asks else { return };
        if !self.is_asked.swap(true, Ordering::SeqCst) {
            // There is a place for each shard.
            let _ = asks.try_send(self.shard);
        }
    }
}
