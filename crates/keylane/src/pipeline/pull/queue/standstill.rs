//! Feeds the state of a waiting queue to its stall detector, and reports the resulting events.

use std::time::Duration;

use super::{Queue, Reading};
use crate::pipeline::pull::backpressure::{Blocked, Stopped};
use crate::pipeline::pull::context::StepContext;
use crate::pipeline::pull::tracker::Tracker;
use crate::pipeline::shard::Sweep;
use crate::report::ShownKey;

impl Queue {
    /// Checks whether a queue with a backlog is in a standstill, which means that its first
    /// unfinished message does not change. Called once per `tick`.
    pub(in crate::pipeline) fn watch_backlog(&mut self, tick: Duration, cx: &StepContext<'_>) {
        let (queue, end) = (self.id, self.end.reported());
        let (slot, waits_for_mark) = (self.slot, self.waits_for_mark());
        let Some(reading) = self.reading_mut().filter(|_| !waits_for_mark) else { return };
        let first = reading.tracker.as_ref().and_then(Tracker::first_unfinished);
        if reading.account.stall.is_behind(first.map(|first| first.offset)) {
            reading.detach_backlog();
        }
        let barrier = reading.barrier();
        let Reading { tracker: Some(tracker), account, backlog, epoch, .. } = reading else {
            return;
        };
        if first.is_none() && account.used().messages > 0 {
            return; // Everything has just finished, and its budget is released next.
        }
        let (behind, after) = (first.map(|first| first.offset), cx.config.stall_after);
        let Some(lasting) = account.stall.check(behind, tick, after, cx.now) else { return };
        let lag = end.lag(tracker.watermark().into());
        let (offset, (key, state)) = match (first, backlog.as_slice().first()) {
            (Some(first), _) => {
                let shard = cx.order.shard_of(slot, first.outbox);
                let found = cx.shards.find(shard, epoch.number, first.offset);
                (first.offset, found.map(|(_, it)| (it.routing_key, it.state)).unzip())
            }
            (None, Some(next)) => {
                (next.offset(), (Some(ShownKey::new(next.key(), cx.config.hide_keys)), None))
            }
            (None, None) => return,
        };
        let limit = account.limit();
        let stopped = Stopped { queue, limit, barrier, lag, offset, key, state };
        cx.report(account.stall.report(stopped, lasting));
    }

    /// Checks for head-of-line blocking, after a sweep that has found an idle worker.
    pub(in crate::pipeline) fn watch_keys(&mut self, sweep: &Sweep, cx: &StepContext<'_>) {
        let (queue, end, waits) =
            (self.id, self.end.reported(), self.state.has_budget() && self.has_backlog());
        let Some(Reading { tracker, account, epoch, .. }) = self.reading_mut().filter(|_| waits)
        else {
            return;
        };
        let Some(parked) = sweep.epochs.get(&epoch.number) else { return };
        let (in_flight, fetch_max) = (account.in_flight(), cx.config.fetch_max);
        let blocked = Blocked { queue, in_flight, parked, fetch_max };
        let lag = || end.lag(tracker.as_mut()?.watermark().into());
        if let Some(event) = account.stall.check_keys(&blocked, lag, cx.now) {
            cx.report(event);
        }
    }
}
