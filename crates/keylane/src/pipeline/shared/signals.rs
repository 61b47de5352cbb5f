//! Wakes the source thread.
//!
//! A thread that is about to wait first says what it waits for, then looks once more; a thread that
//! changes something first changes it, then looks who waits. Whichever comes second sees the other,
//! so no wake-up is lost:
//!
//! | thread | says that it waits in | for |
//! | --- | --- | --- |
//! | source thread | [`Signals::wait_for_budget`] | enough free budget |
//! | source thread | [`Mailbox::wait_for_room`](crate::pipeline::shared::mailbox::Mailbox::wait_for_room) | room in a full channel |
//! | source thread | [`Signals::wait_for_calls`] | the end of calls, while a queue or the consumer ends |
//!
//! [`idle`](crate::pipeline::execute::idle) does the same for the shards' threads.

use std::sync::OnceLock;
use std::thread::Thread;

use keylane_source::SourceWaker;

use crate::sync::{AtomicBool, AtomicU64, Ordering};

/// See the module's description.
pub(crate) struct Signals {
    waker: SourceWaker,
    source_thread: OnceLock<Thread>,
    waits_for_budget: AtomicBool,
    /// After how many finished messages it has waited long enough.
    enough: AtomicU64,
    finished: Padded,
    waits_for_calls: AtomicBool,
}

/// A counter that all shards write, kept off the cache lines that they read.
#[repr(align(128))]
struct Padded(AtomicU64);

impl Signals {
    pub(crate) fn new(waker: SourceWaker) -> Self {
        Self {
            waker,
            source_thread: OnceLock::new(),
            waits_for_budget: AtomicBool::new(false),
            enough: AtomicU64::new(0),
            finished: Padded(AtomicU64::new(0)),
            waits_for_calls: AtomicBool::new(false),
        }
    }

    /// Wakes the source thread, wherever it waits.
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

    /// The source thread is to be woken once `enough` messages have been finished: a wake-up for each
    /// would cost more than the message. It waits no longer than
    /// [`SCARCE`](crate::pipeline::pull::source_loop::SCARCE), so that fewer are used as well.
    /// `None`: it needs no budget.
    pub(crate) fn wait_for_budget(&self, enough: Option<u64>) {
        let Some(enough) = enough else {
            return self.waits_for_budget.store(false, Ordering::Relaxed);
        };
        self.finished.0.store(0, Ordering::Relaxed);
        self.enough.store(enough, Ordering::Relaxed);
        self.waits_for_budget.store(true, Ordering::SeqCst);
    }

    /// Messages were finished.
    pub(super) fn finished(&self, messages: u64) {
        if self.waits_for_budget.load(Ordering::SeqCst) {
            let finished = self.finished.0.fetch_add(messages, Ordering::Relaxed) + messages;
            let is_enough = finished >= self.enough.load(Ordering::Relaxed);
            if is_enough && self.waits_for_budget.swap(false, Ordering::SeqCst) {
                self.wake();
            }
        }
    }

    /// The source thread is to be woken at the end of each call, or not.
    pub(crate) fn wait_for_calls(&self, waits: bool) {
        self.waits_for_calls.store(waits, Ordering::SeqCst);
    }

    /// A call has been settled.
    pub(crate) fn settled(&self) {
        if self.waits_for_calls.load(Ordering::SeqCst) {
            self.wake();
        }
    }
}
