//! Levels a queue before a handover, if the source cannot store the finished offsets above its
//! watermark.
//!
//! Levelling sets a *ceiling* just above the newest message that has started. Shards run the
//! unfinished messages below it (the *gaps*) and none above, so the watermark rises to the ceiling
//! and the next owner repeats nothing. Each key's messages still run in order.
//!
//! The watermark cannot pass a message that does not finish, and any message that finished above it
//! would be repeated. So the ceiling is lowered to the first such message. For the same reason,
//! levelling that stops halfway only adds duplicates, so a periodic scan of the shards
//! [decides](decide) whether it can finish in time.
//!
//! With tenants, fair order finishes messages far beyond a backlog, so the first ceiling is often out
//! of reach. A stop then lowers the ceiling to what it can reach, instead of giving up.

use std::time::{Duration, Instant};

use self::decision::{Decision, Gaps, ScanResult, Schedule, decide, reachable_share};
use super::{Queue, Reading, State};
use crate::pipeline::pull::context::StepContext;
use crate::pipeline::shard::LevelScan;
use crate::pipeline::shared::gate::GateState;
use crate::pipeline::shared::turn::Lag;

mod decision;

/// The interval between scans of the shards. Each scan visits every lane.
const SCAN_INTERVAL: Duration = Duration::from_millis(50);

/// The levelling state of an epoch. It only advances, in the order of the variants.
#[derive(Debug)]
pub(super) enum Levelling {
    NotBegun,
    Running(Running),
    Over,
}

#[derive(Debug)]
pub(super) struct Running {
    schedule: Schedule,
    /// The baseline for measuring progress: the highest count of unfinished messages below the
    /// current ceiling, and when they were first counted.
    baseline: Option<(Gaps, Instant)>,
    scan_at: Instant,
}

impl Levelling {
    pub(super) fn has_begun(&self) -> bool {
        !matches!(self, Self::NotBegun)
    }

    pub(super) fn next_due(&self) -> Option<Instant> {
        let Self::Running(running) = self else { return None };
        Some(running.scan_at.min(running.schedule.until()))
    }
}

impl Queue {
    /// Begins or continues levelling, and returns whether it is over. After levelling is over, the
    /// epoch starts no further call.
    pub(in crate::pipeline) fn level(
        &mut self,
        calls_until: Instant,
        cx: &StepContext<'_>,
    ) -> bool {
        let room = self.metadata_room(cx);
        let State::Reading(reading) = &mut self.state else { return true };
        // Do not level during a draining stop. A drain drops failed messages, so a scan would not
        // see that they are unfinished.
        let may_run = cx.shared.gate.state() == GateState::Open
            && reading.epoch.is_open()
            && reading.failure.is_none()
            && self.paused_at.is_none();
        let is_revoked = self.revocation.is_some();
        let is_covered = |reading: &mut Reading| reading.is_covered(&self.commits, room, cx);
        if may_run
            && reading.continue_levelling(calls_until, is_revoked, is_covered, cx)
                == Decision::Continue
        {
            return false;
        }
        reading.levelling = Levelling::Over;
        reading.epoch.lower_ceiling(0);
        true
    }
}

impl Reading {
    fn continue_levelling(
        &mut self,
        calls_until: Instant,
        is_revoked: bool,
        is_covered: impl FnOnce(&mut Self) -> bool,
        cx: &StepContext<'_>,
    ) -> Decision {
        let Some(watermark) = self.watermark() else { return Decision::End };
        if !self.levelling.has_begun() {
            self.fix_ceiling(cx);
            let schedule = Schedule::new(cx.now, calls_until, is_revoked);
            self.levelling =
                Levelling::Running(Running { schedule, baseline: None, scan_at: cx.now });
        }
        let Levelling::Running(running) = &mut self.levelling else { return Decision::End };
        running.schedule.shorten(calls_until);
        if self.epoch.ceiling().is_none_or(|ceiling| watermark.get() >= ceiling) {
            return Decision::End;
        }
        if cx.now < running.scan_at.min(running.schedule.until()) {
            return Decision::Continue;
        }
        running.scan_at = cx.now + SCAN_INTERVAL;
        // The next release may have another routing, and would then refuse a list of finished
        // messages whose outputs are exactly once. So a stop avoids leaving one.
        let avoids_list = cx.is_stopping && self.epoch.outputs.is_transactional();
        let is_covered = !avoids_list && is_covered(self);
        let Some(outlook) = self.scan_shards(is_covered, cx) else { return Decision::End };
        let may_shorten = !is_revoked && cx.config.tenants.is_some();
        match reachable_share(&outlook) {
            Some(share) if may_shorten => self.shorten_levelling(share),
            _ => decide(&outlook),
        }
    }

    fn fix_ceiling(&mut self, cx: &StepContext<'_>) {
        let Some(tracker) = &mut self.tracker else { return };
        self.epoch.lag.set(Lag::CaughtUp); // The next owner waits for the gaps.
        // Calls start and finish under their shard's mutex. While all shards' mutexes are held,
        // every started message is either in flight or finished, and each later call sees the
        // ceiling. No other thread holds two of these mutexes, so this cannot deadlock.
        let shards: Vec<_> = cx.shards.iter().map(|cell| cell.shard.lock()).collect();
        let started = shards.iter().map(|shard| shard.in_flight().end_of(&self.epoch));
        let watermark = tracker.watermark().get();
        let finished = tracker.finished_runs(watermark, usize::MAX, 0).pop().map(|run| run.end);
        self.epoch.lower_ceiling(started.chain(finished).fold(watermark, u64::max));
    }

    /// Lowers the ceiling to this `share` of its distance from the watermark. Levelling continues
    /// if a finished message lies below the new ceiling, because that one is then not repeated.
    fn shorten_levelling(&mut self, share: f64) -> Decision {
        let Self { levelling: Levelling::Running(running), tracker: Some(tracker), epoch, .. } =
            self
        else {
            return Decision::End;
        };
        let watermark = tracker.watermark().get();
        let distance = epoch.ceiling().map_or(0, |ceiling| ceiling.saturating_sub(watermark));
        #[expect(clippy::cast_possible_truncation, reason = "the share is below 1")]
        let ceiling = watermark + (distance as f64 * share) as u64;
        epoch.lower_ceiling(ceiling);
        running.baseline = None;
        match tracker.finished_runs(watermark, 1, 0).first() {
            Some(first) if first.start <= ceiling => Decision::Continue,
            _ => Decision::End,
        }
    }

    /// Lowers the ceiling to the first message that cannot finish, and describes the unfinished
    /// messages below it.
    fn scan_shards(&mut self, is_covered: bool, cx: &StepContext<'_>) -> Option<ScanResult> {
        let Self { levelling: Levelling::Running(running), tracker: Some(tracker), epoch, .. } =
            self
        else {
            return None;
        };
        // Read this before scanning the shards, because the watermark may rise meanwhile.
        let remaining = tracker.span_below(epoch.ceiling()?);
        let stalled_after = cx.config.stalled_after();
        let mut scan = LevelScan::new(cx.now, running.schedule.until(), stalled_after);
        for cell in cx.shards.iter() {
            let mut shard = cell.shard.lock();
            shard.scan(epoch, &mut scan);
            let has_lingered =
                !is_covered && shard.end_linger(|queue| queue == epoch.queue, cx.now);
            drop(shard);
            if cell.has_stalled_hook(stalled_after, cx.now) {
                scan.blocked_at = 0; // A stalled hook blocks every message of its shard.
            }
            if has_lingered {
                cell.notify();
            }
        }
        if scan.blocked_at < epoch.ceiling()? {
            epoch.lower_ceiling(scan.blocked_at);
            running.baseline = None; // Gaps above the new ceiling must not count as progress.
        }

        let (mut all, mut by_shard) = (0, vec![0; cx.shards.len()]);
        tracker.visit_gaps(epoch.ceiling()?, |outbox| {
            all += 1;
            if let Some(shard) = cx.order.shard_of(epoch.slot, outbox) {
                by_shard[shard] += 1;
            }
        });
        for (cell, gaps) in cx.shards.iter().zip(by_shard) {
            cell.shard.lock().estimate(epoch, gaps, &mut scan);
        }
        running.schedule.note_calls(scan.typical_call, scan.oldest, scan.has_hooks);
        let gaps = Gaps { all, of_one_key: scan.longest_lane };
        let (most, since) = running.baseline.get_or_insert((gaps, cx.now));
        // The count for one key can grow between scans, because a scan sees a message's key only
        // once the message has left the channel.
        most.of_one_key = most.of_one_key.max(gaps.of_one_key);
        let workers = scan.running.max(cx.config.shards.min(scan.permits)).max(1);
        Some(ScanResult {
            is_covered,
            is_all_running: scan.delivered == remaining,
            time_left: running.schedule.until().saturating_duration_since(cx.now),
            listener_time: scan.serial_time.max(scan.total_time.div_f64(workers as f64)),
            typical_call: scan.typical_call,
            gaps,
            earlier: (*most, cx.now.saturating_duration_since(*since)),
        })
    }
}
