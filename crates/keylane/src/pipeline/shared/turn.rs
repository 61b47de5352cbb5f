//! The rule that decides which waiting message runs next: *queues that have caught up go first, and
//! otherwise the oldest message does.*
//!
//! A shard's intake and lanes, work stealing and the permits all apply this rule. Each of them
//! counts its [`Overtakes`], so that work which is passed over keeps at least a quarter of the calls.
//!
//! The rule compares only messages of different queues or keys, so it cannot change a key's order.
//! For the same reason a stale [`Lag`] only delays a message.

use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Instant;

/// Work that would otherwise wait behind preferred work gets every n-th call. This constant is n.
pub(crate) const FAIR_ROUND: u64 = 4;

/// A queue or a shard is far behind another if it has this many times more waiting messages.
pub(crate) const FAR_BEHIND: usize = 4;

/// How far a queue is from its end. A smaller lag goes first.
///
/// The middle value lets a live queue recover from a burst. If it shared the order of a large
/// backlog instead, it would wait for a whole window, and so never count as caught up again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Lag {
    /// The workers could run all unfinished messages at once.
    CaughtUp,
    /// The unread messages would fit into the window.
    Near,
    /// Neither holds, or no other queue is far behind this one.
    Far,
}

impl Lag {
    fn from_bits(bits: u8) -> Self {
        match bits {
            0 => Self::CaughtUp,
            1 => Self::Near,
            _ => Self::Far,
        }
    }
}

/// A [`Lag`] that other threads read as a hint. It starts as `Far`.
#[derive(Debug)]
pub(crate) struct SharedLag(AtomicU8);

impl Default for SharedLag {
    fn default() -> Self {
        Self(AtomicU8::new(Lag::Far as u8))
    }
}

impl SharedLag {
    #[inline]
    pub(crate) fn get(&self) -> Lag {
        Lag::from_bits(self.0.load(Ordering::Acquire))
    }

    /// Writes the value only if it changes, to avoid invalidating its readers' cache line.
    pub(crate) fn set(&self, lag: Lag) {
        if self.get() != lag {
            self.0.store(lag as u8, Ordering::Release);
        }
    }

    /// Lowers the value to `lag`, and returns whether it was higher.
    pub(crate) fn lower(&self, lag: Lag) -> bool {
        lag < Lag::Far && self.0.fetch_min(lag as u8, Ordering::AcqRel) > lag as u8
    }

    /// Returns to `Far`, and observes everything that preceded the last [`lower`](Self::lower).
    pub(crate) fn reset(&self) {
        self.0.swap(Lag::Far as u8, Ordering::AcqRel);
    }
}

/// A message's place in line. The smaller turn goes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Turn {
    pub(crate) lag: Lag,
    /// When the message began to wait.
    pub(crate) since: Instant,
}

/// Counts the consecutive calls that have passed other waiting work.
#[derive(Debug, Default)]
pub(crate) struct Overtakes(u64);

impl Overtakes {
    /// Returns whether the next call may pass other work too. That work gets a turn one call early,
    /// because it loses the turns of the shards that have none of its messages.
    pub(crate) fn allows_another(&self) -> bool {
        self.0 + 2 < FAIR_ROUND
    }

    pub(crate) fn record(&mut self, has_overtaken: bool) {
        self.0 = if has_overtaken { self.0 + 1 } else { 0 };
    }
}
