//! Runs what users have written: catches its panics, and knows which consumer waits for it.

use std::any::Any;
use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU64, Ordering};

/// Tells the consumers of a process apart.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ConsumerId(u64);

impl ConsumerId {
    /// One that no other consumer has.
    pub(crate) fn new() -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        Self(NEXT.fetch_add(1, Ordering::Relaxed))
    }
}

thread_local! {
    /// The consumer whose stop waits for this thread.
    static WAITED_FOR_BY: Cell<Option<ConsumerId>> = const { Cell::new(None) };
}

/// Returns whether a stop of this consumer waits for the current thread, which is in one of its
/// listener calls, or its own: it must not wait for that stop. It may wait for another consumer's.
pub(crate) fn is_waited_for_by(consumer: ConsumerId) -> bool {
    WAITED_FOR_BY.get() == Some(consumer)
}

/// Marks the current thread as one that this consumer's stop waits for: an observer or a sink runs on
/// it.
pub(crate) fn mark_own_thread(of: ConsumerId) {
    WAITED_FOR_BY.set(Some(of));
}

/// Lets code of this consumer's listener run, and catches its panic.
#[inline]
pub(crate) fn in_listener<T>(of: ConsumerId, run: impl FnOnce() -> T) -> std::thread::Result<T> {
    let before = WAITED_FOR_BY.replace(Some(of));
    let ran = catch_unwind(AssertUnwindSafe(run));
    WAITED_FOR_BY.set(before);
    ran
}

/// The text of a panic. Its payload may be any value, also one whose drop panics: that goes no further.
pub(crate) fn panic_text(panic: Box<dyn Any + Send>) -> String {
    let text = match panic.downcast_ref::<&str>() {
        Some(text) => (*text).to_owned(),
        None => panic
            .downcast_ref::<String>()
            .cloned()
            .unwrap_or_else(|| "(non-string payload)".to_owned()),
    };
    let dropped = catch_unwind(AssertUnwindSafe(|| drop(panic)));
    if let Err(another) = dropped {
        std::mem::forget(another); // It may do the same.
    }
    crate::text::capped(text)
}
