//! Detects long listener calls, and [offers](crate::pipeline::execute::steal) the messages that
//! wait behind them to other threads. A call of several messages is *cut*: reduced to the message
//! that blocks it, so that the others can continue.
//!
//! A shard is watched only while a message that was sent to its busy thread is waiting. If the
//! threads are always idle when a message arrives, the source thread sets no timer.

use std::time::{Duration, Instant};

use crate::pipeline::execute::shards::Shards;
use crate::pipeline::pull::listed::Listed;
use crate::pipeline::route::router::Router;
use crate::pipeline::shard::CUT_AFTER;
use crate::pipeline::shared::Shared;

/// The time between two scans of the watched shards.
const SCAN_INTERVAL: Duration = Duration::from_millis(1);

/// If more shards than this are watched, the scan interval grows in proportion. That bounds the CPU
/// time that scans use.
const SHARDS_PER_SCAN: usize = 128;

/// Watches the shards whose messages may be waiting behind a long call.
#[derive(Debug, Default)]
pub(crate) struct SlowCalls {
    shards: Listed,
    next_at: Option<Instant>,
    /// When to next check for hung calls. This is rarer than a scan, because it locks each watched
    /// shard.
    cut_at: Option<Instant>,
    /// A reusable buffer for the shards that the router has sent to.
    sent: Vec<usize>,
}

impl SlowCalls {
    /// Returns when the next scan is due.
    pub(crate) fn next_at(&self) -> Option<Instant> {
        self.next_at
    }

    /// Starts watching busy shards that the router has just sent to, and runs a scan if one is due.
    pub(crate) fn after_flush(
        &mut self,
        router: &mut Router,
        shards: &Shards,
        shared: &Shared,
        interrupts: bool,
        now: Instant,
    ) {
        router.take_sent(&mut self.sent);
        while let Some(shard) = self.sent.pop() {
            let Some(cell) = shards.get(shard) else { continue };
            // No thread may be free to find the message that interrupts a blocking call.
            if interrupts && cell.is_in_call() {
                cell.detach_waiting(&shared.signals);
                cell.notify();
            }
            if cell.sent(now) {
                self.add(shard, now);
            }
        }
        if self.next_at.is_some_and(|at| at <= now) {
            self.scan_watched(shards, shared, now);
        }
    }

    /// Starts watching shards whose timer fired during a call, because that call may have to be
    /// cut.
    pub(crate) fn after_timers(&mut self, fired: &[usize], shards: &Shards, now: Instant) {
        let cells = fired.iter().filter_map(|shard| shards.get(*shard));
        for cell in cells.filter(|cell| cell.is_in_call()) {
            self.add(cell.index, now);
        }
    }

    fn add(&mut self, shard: usize, now: Instant) {
        self.shards.add(shard);
        let soon = now + SCAN_INTERVAL * self.scale();
        self.next_at = Some(self.next_at.map_or(soon, |at| at.min(soon)));
    }

    fn scale(&self) -> u32 {
        let scale = self.shards.len().div_ceil(SHARDS_PER_SCAN).max(1);
        u32::try_from(scale).expect("shards are few")
    }

    fn scan_watched(&mut self, shards: &Shards, shared: &Shared, now: Instant) {
        // A paused consumer's shards need no watching, because resuming notifies every shard.
        let admits = shared.gate.admits();
        let scale = self.scale();
        let cuts = self.cut_at.is_none_or(|at| at <= now);
        if cuts {
            self.cut_at = Some(now + CUT_AFTER * scale);
        }
        // If no message is waiting, only hung calls matter, so the longer interval is enough.
        let mut next = CUT_AFTER;
        self.shards.retain(|shard| {
            let Some(cell) = shards.get(shard) else { return false };
            let Some(owner) = cell.owner() else { return false };
            let may_hang = admits
                && if cuts { cell.cut_calls(CUT_AFTER, now, shared) } else { owner.is_in_call() };
            let waits = if admits && cell.waiting() > 0 {
                owner.set_watched(true);
                true
            } else {
                // Update the flag under the mutex, so that a call that starts later sees that it is
                // not watched.
                let shard = cell.shard.lock();
                let waits = admits && shard.has_work(now, Some(now));
                owner.set_watched(waits);
                waits
            };
            if waits {
                next = SCAN_INTERVAL;
                if owner.is_in_long_call(now) {
                    owner.offer_work();
                }
            }
            waits || may_hang
        });
        self.next_at = (!self.shards.is_empty()).then(|| now + next * scale);
    }

    /// Scans every shard. Copies messages that wait behind a long call out of their fetch buffers,
    /// so that the buffers can be freed. Also cuts hanging calls that another thread has stolen.
    /// The regular scan can miss such calls, because it covers only shards to which a message has
    /// been sent.
    pub(crate) fn scan_all(
        &mut self,
        router: &mut Router,
        shards: &Shards,
        shared: &Shared,
        now: Instant,
    ) {
        for cell in shards.iter() {
            cell.cut_calls(CUT_AFTER, now, shared);
            cell.shard.lock().detach_aged(now, shared.turnover());
        }
        for cell in shards.iter().filter(|cell| cell.is_in_long_call(now)) {
            self.add(cell.index, now);
            router.detach_overflow_of(cell.index);
            cell.detach_waiting(&shared.signals);
        }
    }
}
