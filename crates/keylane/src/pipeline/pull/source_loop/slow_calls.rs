//! Notices calls that turn out to be long, and [offers](crate::pipeline::execute::steal) the messages
//! behind them to other threads. A call of several messages is cut down to the one that blocks it.
//!
//! A shard is watched only while a message waits that was sent to a running thread. If every message
//! finds its thread parked, the source thread sets no timer.

use std::time::{Duration, Instant};

use crate::pipeline::execute::shards::Shards;
use crate::pipeline::pull::listed::Listed;
use crate::pipeline::route::router::Router;
use crate::pipeline::shard::HANGS;
use crate::pipeline::shared::Shared;

/// The time between two scans of the watched shards.
const EVERY: Duration = Duration::from_millis(1);

/// With more watched shards than this, scans become rarer in proportion, which bounds their CPU share.
const SHARDS_PER_SCAN: usize = 128;

/// The shards that were sent something that may have to wait.
#[derive(Debug, Default)]
pub(crate) struct SlowCalls {
    shards: Listed,
    next_at: Option<Instant>,
    /// The time from which on calls that hang are looked for: less often, since that takes each mutex.
    cut_at: Option<Instant>,
    /// Memory for the shards that something was sent to.
    sent: Vec<usize>,
}

impl SlowCalls {
    /// The time of the next scan.
    pub(crate) fn next_at(&self) -> Option<Instant> {
        self.next_at
    }

    /// Offers the work of shards whose messages wait behind a long call.
    pub(crate) fn after_flush(
        &mut self,
        router: &mut Router,
        shards: &Shards,
        shared: &Shared,
        now: Instant,
    ) {
        router.take_sent(&mut self.sent);
        while let Some(shard) = self.sent.pop() {
            if shards.get(shard).is_some_and(|cell| cell.sent(now)) {
                self.add(shard, now);
            }
        }
        if self.next_at.is_some_and(|at| at <= now) {
            self.scan_watched(shards, shared, now);
        }
    }

    /// Watches the shards whose timer has found their thread in a call, which may have to be cut.
    pub(crate) fn after_timers(&mut self, fired: &[usize], shards: &Shards, now: Instant) {
        let cells = fired.iter().filter_map(|shard| shards.get(*shard));
        for cell in cells.filter(|cell| cell.is_in_call()) {
            self.add(cell.index, now);
        }
    }

    fn add(&mut self, shard: usize, now: Instant) {
        self.shards.add(shard);
        let soon = now + EVERY * self.scale();
        self.next_at = Some(self.next_at.map_or(soon, |at| at.min(soon)));
    }

    fn scale(&self) -> u32 {
        let scale = self.shards.len().div_ceil(SHARDS_PER_SCAN).max(1);
        u32::try_from(scale).expect("shards are few")
    }

    fn scan_watched(&mut self, shards: &Shards, shared: &Shared, now: Instant) {
        // The end of a pause notifies every shard.
        let admits = shared.gate.admits();
        let scale = self.scale();
        let cuts = self.cut_at.is_none_or(|at| at <= now);
        if cuts {
            self.cut_at = Some(now + HANGS * scale);
        }
        // Where nothing waits, only a call that hangs is of interest.
        let mut next = HANGS;
        self.shards.retain(|shard| {
            let Some(cell) = shards.get(shard) else { return false };
            let Some(owner) = cell.owner() else { return false };
            let may_hang = admits
                && if cuts { cell.cut_calls(HANGS, now, shared) } else { owner.is_in_call() };
            let waits = if admits && cell.waiting() > 0 {
                owner.set_watched(true);
                true
            } else {
                // Under the mutex, so that a call that starts later sees that it is not watched.
                let shard = cell.shard.lock();
                let waits = admits && shard.has_work(now, Some(now));
                owner.set_watched(waits);
                waits
            };
            if waits {
                next = EVERY;
                if owner.is_in_long_call(now) {
                    owner.offer_work();
                }
            }
            waits || may_hang
        });
        self.next_at = (!self.shards.is_empty()).then(|| now + next * scale);
    }

    /// Gives memory of their own to messages that wait for a long call: a few of them
    /// would keep the buffers of their fetches alive. And cuts calls that hang on a stealer's thread:
    /// nothing may have been sent to their shard since.
    pub(crate) fn scan_all(
        &mut self,
        router: &mut Router,
        shards: &Shards,
        shared: &Shared,
        now: Instant,
    ) {
        for cell in shards.iter() {
            cell.cut_calls(HANGS, now, shared);
            cell.shard.lock().detach_aged(now, shared.turnover());
        }
        for cell in shards.iter().filter(|cell| cell.is_in_long_call(now)) {
            self.add(cell.index, now);
            router.detach_overflow_of(cell.index);
            cell.detach_waiting(&shared.signals);
        }
    }
}
