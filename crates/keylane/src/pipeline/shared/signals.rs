//! Wakes the source thread.
//!
//! A thread that is about to wait first sets a flag, then checks its condition again. A thread that
//! changes the condition does so first, then checks the flag. Whichever comes second sees the
//! other's write, so no wake-up is lost.
//!
//! | the source thread calls | to wait for |
//! | --- | --- |
//! | [`Signals::wait_for_budget`] | enough free budget |
//! | [`Mailbox::wait_for_room`](crate::pipeline::shared::mailbox::Mailbox::wait_for_room) | room in a full channel |
//! | [`Signals::wait_for_calls`] | running calls, while a queue closes or the consumer stops |
//!
//! [`idle`](crate::pipeline::execute::idle) uses the same protocol for the shards' threads.

use std::sync::OnceLock;
use std::thread::Thread;

use keylane_source::SourceWaker;

use crate::sync::{AtomicBool, AtomicU64, Ordering};

/// The source thread's waker, and the conditions that the thread is waiting for.
pub(crate) struct Signals {
    waker: SourceWaker,
    source_thread: OnceLock<Thread>,
    waits_for_budget: AtomicBool,
    /// The number of finished messages after which the source thread is woken.
    wake_threshold: AtomicU64,
    finished: Padded,
    waits_for_calls: AtomicBool,
    is_flush_requested: AtomicBool,
}

/// A counter that all shards write, padded so that it shares no cache line with fields they read.
#[repr(align(128))]
struct Padded(AtomicU64);

impl Signals {
    pub(crate) fn new(waker: SourceWaker) -> Self {
        Self {
            waker,
            source_thread: OnceLock::new(),
            waits_for_budget: AtomicBool::new(false),
            wake_threshold: AtomicU64::new(0),
            finished: Padded(AtomicU64::new(0)),
            waits_for_calls: AtomicBool::new(false),
            is_flush_requested: AtomicBool::new(false),
        }
    }

    /// Wakes the source thread, whether it is polling the source or backing off after an error.
    pub(crate) fn wake(&self) {
        self.waker.wake();
        if let Some(thread) = self.source_thread.get() {
            thread.unpark();
        }
    }

    pub(crate) fn set_source_thread(&self, thread: Thread) {
        // Set once, by the source thread itself.
        let _ = self.source_thread.set(thread);
    }

    /// Requests a wake-up once `threshold` messages have finished, or cancels the request if
    /// `None`.
    ///
    /// A wake-up for each message would cost more than the message itself. The source thread waits
    /// at most [`BACKLOG_POLL_TIMEOUT`](crate::pipeline::pull::backpressure::BACKLOG_POLL_TIMEOUT),
    /// so budget below the threshold does not stay unused for long.
    pub(crate) fn wait_for_budget(&self, threshold: Option<u64>) {
        let Some(threshold) = threshold else {
            return self.waits_for_budget.store(false, Ordering::Relaxed);
        };
        self.finished.0.store(0, Ordering::Relaxed);
        self.wake_threshold.store(threshold, Ordering::Relaxed);
        self.waits_for_budget.store(true, Ordering::SeqCst);
    }

    /// Counts finished messages. Wakes the source thread once the count reaches the threshold that
    /// the thread is waiting for.
    pub(super) fn finished(&self, messages: u64) {
        if self.waits_for_budget.load(Ordering::SeqCst) {
            let finished = self.finished.0.fetch_add(messages, Ordering::Relaxed) + messages;
            let is_enough = finished >= self.wake_threshold.load(Ordering::Relaxed);
            if is_enough && self.waits_for_budget.swap(false, Ordering::SeqCst) {
                self.wake();
            }
        }
    }

    /// Asks the source thread to flush the outputs. Only the first request after a flush wakes it.
    pub(crate) fn request_flush(&self) {
        // `AcqRel` pairs with the swap in `begin_flush`. If the flag was already set, the source
        // thread has yet to clear it, and then sees the messages that this thread has finished.
        if !self.is_flush_requested.swap(true, Ordering::AcqRel) {
            self.wake();
        }
    }

    pub(crate) fn is_flush_requested(&self) -> bool {
        self.is_flush_requested.load(Ordering::Relaxed)
    }

    pub(crate) fn begin_flush(&self) {
        self.is_flush_requested.swap(false, Ordering::AcqRel);
    }

    /// Sets whether the source thread is woken at the end of each call.
    pub(crate) fn wait_for_calls(&self, waits: bool) {
        self.waits_for_calls.store(waits, Ordering::SeqCst);
    }

    pub(crate) fn waits_for_calls(&self) -> bool {
        self.waits_for_calls.load(Ordering::Relaxed)
    }

    /// Wakes the source thread after a call has been settled, if it is waiting for calls to end.
    pub(crate) fn settled(&self) {
        if self.waits_for_calls.load(Ordering::SeqCst) {
            self.wake();
        }
    }
}
