//! Lets other threads see whether a shard's own thread, its *owner*, is in a call. The owner also
//! publishes the time from which that call counts as long.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::time::{Duration, Instant};

use super::idle::Idle;
use crate::pipeline::shared::turn::{Lag, SharedLag, Turn};
use crate::sync::{AtomicU64, Ordering};

/// A call that was expected to be fast counts as long after this time.
const LONG: Duration = Duration::from_millis(1);

/// While no core is idle, a call that is expected to be slow counts as long only after this
/// multiple of the typical call duration.
const TYPICAL_CALLS: u32 = 4;

const NOT_IN_CALL: u64 = u64::MAX;

/// The state that a shard's own thread publishes to other threads.
pub(crate) struct Owner {
    shard: usize,
    origin: Instant,
    /// When the running call becomes long, in nanoseconds since `origin`, or [`NOT_IN_CALL`].
    long_from: AtomicU64,
    /// Whether the source thread periodically checks this shard, and so will notice when the call
    /// becomes long. The source thread clears the flag under the shard's mutex.
    is_watched: AtomicBool,
    /// The deadline of the last timer that was set at the start of a fast call, in nanoseconds
    /// since `origin`. Only the shard's own thread uses this.
    timer_at: AtomicU64,
    /// A hint: the start of the shard's best [`Turn`], in nanoseconds since `origin`, or `u64::MAX`.
    /// `lag` is the other part of that turn.
    waiting_since: AtomicU64,
    lag: SharedLag,
    /// A hint: the number of pending messages, or `usize::MAX` if the shard serves tenants in fair
    /// order.
    arrivals: AtomicUsize,
    /// `None` if the shard is *pinned*: only its own thread may run its calls.
    idle: Option<Arc<Idle>>,
}

impl Owner {
    pub(crate) fn new(shard: usize, idle: Option<Arc<Idle>>, now: Instant) -> Self {
        let (long_from, is_watched) = (AtomicU64::new(NOT_IN_CALL), AtomicBool::new(false));
        Self {
            shard,
            origin: now,
            long_from,
            is_watched,
            timer_at: AtomicU64::new(0),
            waiting_since: AtomicU64::new(u64::MAX),
            lag: SharedLag::default(),
            arrivals: AtomicUsize::new(usize::MAX),
            idle,
        }
    }

    fn nanos(&self, at: Instant) -> u64 {
        let nanos = at.saturating_duration_since(self.origin).as_nanos();
        u64::try_from(nanos).unwrap_or(NOT_IN_CALL - 1)
    }

    /// Publishes the start of a call that is expected to be fast. Like
    /// [`enter_slow_call`](Self::enter_slow_call), this must run under the mutex of the call's
    /// shard.
    pub(super) fn enter_fast_call(&self, now: Instant) {
        self.long_from.store(self.nanos(now + LONG), Ordering::Release);
    }

    /// Publishes the start of a call whose expected duration is `typical`. Returns whether the call
    /// counts as long from its start. The result is false if all cores are busy, because a stealing
    /// thread would find no core. It is also false if some of the permit's time slice is left
    /// (`turn`), because a stealing thread would get no permit.
    pub(super) fn enter_slow_call(&self, typical: Duration, turn: Duration, now: Instant) -> bool {
        let saturated = self.idle.as_ref().map(|idle| idle.saturation().remaining(now));
        let after =
            saturated.unwrap_or_default().max(turn).min((typical * TYPICAL_CALLS).max(LONG));
        let long_from = if after.is_zero() { 0 } else { self.nanos(now + after) };
        // `SeqCst` pairs with the router, which sends a chunk and then reads this value.
        self.long_from.store(long_from, Ordering::SeqCst);
        after.is_zero()
    }

    /// Returns whether a timer for `due` has to be set at the start of a fast call. Consecutive
    /// calls share one timer.
    pub(super) fn needs_timer(&self, due: Instant, now: Instant) -> bool {
        let (pending, due) = (self.timer_at.load(Ordering::Relaxed), self.nanos(due));
        let is_needed = self.is_stealable() && (pending <= self.nanos(now) || due < pending);
        if is_needed {
            self.timer_at.store(due, Ordering::Relaxed);
        }
        is_needed
    }

    pub(super) fn set_turn(&self, turn: Option<Turn>) {
        self.lag.set(turn.map_or(Lag::Far, |turn| turn.lag));
        let nanos = turn.map_or(u64::MAX, |turn| self.nanos(turn.since));
        self.waiting_since.store(nanos, Ordering::Relaxed);
    }

    pub(super) fn turn(&self) -> Option<Turn> {
        let nanos = self.waiting_since.load(Ordering::Relaxed);
        let since = (nanos < u64::MAX).then(|| self.origin + Duration::from_nanos(nanos))?;
        Some(Turn { lag: self.lag.get(), since })
    }

    pub(super) fn set_arrivals(&self, messages: Option<usize>) {
        if self.arrivals() != messages {
            self.arrivals.store(messages.unwrap_or(usize::MAX), Ordering::Relaxed);
        }
    }

    pub(super) fn arrivals(&self) -> Option<usize> {
        Some(self.arrivals.load(Ordering::Relaxed)).filter(|messages| *messages < usize::MAX)
    }

    pub(super) fn leave_call(&self) {
        self.long_from.store(NOT_IN_CALL, Ordering::Release);
    }

    pub(crate) fn is_in_call(&self) -> bool {
        self.long_from.load(Ordering::SeqCst) != NOT_IN_CALL
    }

    pub(crate) fn is_in_long_call(&self, now: Instant) -> bool {
        self.long_from.load(Ordering::SeqCst) <= self.nanos(now)
    }

    pub(super) fn is_watched(&self) -> bool {
        self.is_watched.load(Ordering::Relaxed)
    }

    pub(crate) fn set_watched(&self, is_watched: bool) {
        if self.is_watched() != is_watched {
            self.is_watched.store(is_watched, Ordering::Relaxed);
        }
    }

    /// Returns whether other threads may call the listener for this shard.
    pub(crate) fn is_stealable(&self) -> bool {
        self.idle.is_some()
    }

    /// Lets another thread steal the shard's next call, unless the shard is pinned.
    pub(crate) fn offer_work(&self) {
        if let Some(idle) = &self.idle {
            idle.offer(self.shard);
        }
    }
}

#[cfg(test)]
impl Owner {
    pub(super) fn saturate(&self, until: Instant) {
        self.idle.as_ref().expect("it is stealable").saturation().record(Duration::MAX, until);
    }
}
