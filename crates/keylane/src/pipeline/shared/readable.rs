//! Helps a queue's malformed messages to find out, without a success, that their wait can end.
//!
//! If they block every key, only a call shows that a temporary cause has ended, so they take turns.
//! And a later message that the builder's `decodable` accepts shows that the format is valid again.
//! That counts only against messages that `decodable` rejects: the listener has failed on the others
//! for a different reason, which may be temporary.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use keylane_source::Message;
use parking_lot::Mutex;

use crate::config::IsDecodable;

/// The shortest time between two calls of a queue's waiting messages while none succeeds. One call
/// shows whether the cause has ended, and calling all of them would slow other topics down.
const TURN_INTERVAL: Duration = Duration::from_secs(5);

/// Calls the builder's `decodable`. A panic counts as `false`.
pub(crate) fn can_decode(is_decodable: &IsDecodable, message: &Message) -> bool {
    catch_unwind(AssertUnwindSafe(|| is_decodable(message))).unwrap_or(false)
}

/// The state of one epoch. The atomics are relaxed, because a stale value only delays a malformed
/// message until its next check.
#[derive(Debug, Default)]
pub(crate) struct Readable {
    /// One past the highest offset that `decodable` has accepted.
    decodable_end: AtomicU64,
    /// Whether a malformed message is waiting for a later message to be decodable.
    is_awaited: AtomicBool,
    last_turn: Mutex<Option<Instant>>,
}

impl Readable {
    /// Returns whether a waiting message may be called now, to test whether the cause has ended.
    pub(crate) fn take_turn(&self, now: Instant) -> bool {
        let mut last = self.last_turn.lock();
        let is_due = last.is_none_or(|at| now >= at + TURN_INTERVAL);
        if is_due {
            *last = Some(now);
        }
        is_due
    }

    pub(crate) fn record_decodable(&self, message: &Message) {
        self.decodable_end.fetch_max(message.offset().get() + 1, Ordering::Relaxed);
    }

    /// Returns whether `decodable` has accepted a later message of the queue.
    pub(crate) fn precedes_decodable(&self, message: &Message) -> bool {
        self.decodable_end.load(Ordering::Relaxed) > message.offset().get() + 1
    }

    pub(crate) fn await_decodable(&self) {
        self.is_awaited.store(true, Ordering::Relaxed);
    }

    /// Returns whether a malformed message has begun to wait, and clears the flag.
    pub(crate) fn take_awaited(&self) -> bool {
        self.is_awaited.swap(false, Ordering::Relaxed)
    }
}
