//! The engine's atomics, locks and channels. They are imported through this module so that a model
//! checker can replace them.

pub(crate) use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, AtomicUsize, Ordering};

pub(crate) use crossbeam_channel::{Receiver, Sender, unbounded};
pub(crate) use parking_lot::{Mutex, MutexGuard};

/// Blocks one thread until another wakes it.
#[derive(Default)]
pub(crate) struct Blocker {
    /// The thread to unpark. Unset until that thread runs, and in the simulator.
    thread: std::sync::OnceLock<std::thread::Thread>,
}

impl Blocker {
    /// Registers the calling thread. Must be called before other threads can see that it blocks.
    pub(crate) fn register_thread(&self) {
        self.thread.get_or_init(std::thread::current);
    }

    /// Ends the current or the next [`block`](Self::block).
    pub(crate) fn wake(&self) {
        if let Some(thread) = self.thread.get() {
            thread.unpark();
        }
    }

    /// Blocks until a wake-up or the deadline, and may return spuriously. Returns `false`, without
    /// blocking, if the deadline has already passed.
    pub(crate) fn block(&self, deadline: Option<std::time::Instant>) -> bool {
        match deadline.map(|at| at.saturating_duration_since(crate::time::Clock.now())) {
            Some(std::time::Duration::ZERO) => return false,
            Some(left) => std::thread::park_timeout(left),
            None => std::thread::park(),
        }
        true
    }
}
