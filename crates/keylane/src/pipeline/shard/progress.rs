//! How far a listener of single messages is in a call, and whether the others were taken out of it.
//!
//! The thread says so before each message. Another thread may [cut](Progress::cut) the call where the
//! listener is. Both change the same number, so one of them is first: each message is either the
//! thread's or not.

use crate::sync::{AtomicUsize, Ordering};

/// See the module's description. The place of a message, and two flags.
#[derive(Debug, Default)]
pub(super) struct Progress(AtomicUsize);

/// The other messages were taken out.
const CUT: usize = 1 << (usize::BITS - 1);

/// Something else than "done" was said of a message: only the thread knows what.
const MIXED: usize = CUT >> 1;

impl Progress {
    /// The message that the listener is looking at.
    pub(super) fn place(&self) -> usize {
        self.0.load(Ordering::Relaxed) & !(CUT | MIXED)
    }

    /// Goes on to the next message. False: it is not the thread's any more.
    #[inline]
    pub(super) fn next(&self) -> bool {
        // Release: whoever cuts settles what was handled so far.
        self.0.fetch_add(1, Ordering::AcqRel) & CUT == 0
    }

    /// Something else than "done" is said of a message: the call stays whole.
    pub(super) fn mix(&self) {
        self.0.fetch_or(MIXED, Ordering::Relaxed);
    }

    /// Takes all messages but the one that the listener is looking at, and returns that one's place.
    /// `None`: they were taken before, the call is to stay whole, or the listener has just moved on.
    pub(super) fn cut(&self) -> Option<usize> {
        let place = self.0.load(Ordering::Relaxed);
        if place & (CUT | MIXED) != 0 {
            return None;
        }
        // Acquire: what the thread did for the messages before is seen by whoever sees them finished.
        let order = Ordering::AcqRel;
        self.0.compare_exchange(place, place | CUT, order, Ordering::Relaxed).ok()
    }

    pub(super) fn is_cut(&self) -> bool {
        self.0.load(Ordering::Relaxed) & CUT != 0
    }
}
