//! What threads share, as `loom` sees it: stand-ins for the locks, atomics and channels of the engine.

mod atomics;
mod locks;

pub(crate) use atomics::{AtomicBool, AtomicU8, AtomicU64, AtomicUsize, Ordering};
pub(crate) use locks::{Mutex, MutexGuard, Receiver, Sender, bounded};

/// A deadline may pass at once. A park that nothing ends is an endless loop, on which `loom` gives up:
/// that is how a lost wake-up shows.
pub(crate) fn park_until(deadline: Option<std::time::Instant>) -> bool {
    if deadline.is_none() {
        loom::thread::yield_now();
    }
    deadline.is_none()
}
