//! What threads share: atomics, locks and channels, from one place, so that a model checker can take
//! their place.

pub(crate) use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, AtomicUsize, Ordering};

pub(crate) use crossbeam_channel::{Receiver, Sender, bounded};
pub(crate) use parking_lot::{Mutex, MutexGuard};

/// Blocks the calling thread until it is unparked, or spuriously. Returns false if the deadline has
/// passed instead.
pub(crate) fn park_until(deadline: Option<std::time::Instant>) -> bool {
    match deadline.map(|at| at.saturating_duration_since(crate::time::Clock.now())) {
        Some(std::time::Duration::ZERO) => return false,
        Some(left) => std::thread::park_timeout(left),
        None => std::thread::park(),
    }
    true
}
