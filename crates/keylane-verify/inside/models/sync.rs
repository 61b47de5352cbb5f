//! `loom` replacements for the engine's locks, atomics and channels.

mod atomics;
mod locks;

pub(crate) use atomics::{AtomicBool, AtomicU8, AtomicU64, AtomicUsize, Ordering};
pub(crate) use locks::{Mutex, MutexGuard, Receiver, Sender, unbounded};

/// Parks a thread. A lost wake-up shows as a deadlock, or as an endless loop of the polling thread.
#[derive(Default)]
pub(crate) struct Blocker(loom::sync::Notify);

impl Blocker {
    pub(crate) fn register_thread(&self) {}

    pub(crate) fn wake(&self) {
        self.0.notify();
    }

    /// Blocks until woken. A wait with a deadline times out at once.
    pub(crate) fn block(&self, deadline: Option<std::time::Instant>) -> bool {
        if deadline.is_none() {
            self.0.wait();
        }
        deadline.is_none()
    }
}
