//! The source thread's part of flow control: its timers, its events, and the timeouts of futures
//! and tickets.

use std::sync::Arc;
use std::task::Waker;
use std::time::{Duration, Instant};

use crate::listener::Factory;
use crate::pipeline::execute::cell::{RunsOn, ShardCell};
use crate::pipeline::execute::shards::Shards;
use crate::pipeline::flow::admission::{Flow, View};
use crate::pipeline::shared::Shared;
use crate::pipeline::shared::effects::Effects;
use crate::pipeline::shared::gate::GateState;

/// The minimum interval between scans for timed-out futures and tickets, so that one scan handles
/// many deadlines. The interval is capped at 1/32 of the timeout.
const TIMEOUT_SLACK: Duration = Duration::from_millis(50);

/// How often running calls are scanned, while a limit depends on them.
const CALL_SCAN_INTERVAL: Duration = Duration::from_millis(100);

/// Runs the time-driven work of a [`Flow`].
pub(crate) struct FlowTimer {
    pub(super) flow: Arc<Flow>,
    has_futures: bool,
    /// The flow control state that the shards were last notified of.
    view: View,
    ended_epochs: u64,
    /// When futures or tickets are next checked for their deadline.
    scan_at: Option<Instant>,
    /// When running calls are next scanned.
    call_scan_at: Option<Instant>,
    /// The round-robin index for distributing chunks from the shared channel.
    next_shard: usize,
}

impl FlowTimer {
    pub(crate) fn new(factory: &Factory, flow: &Arc<Flow>) -> Self {
        Self {
            flow: Arc::clone(flow),
            has_futures: factory.futures.is_some(),
            view: flow.view(),
            ended_epochs: 0,
            scan_at: None,
            call_scan_at: None,
            next_shard: 0,
        }
    }

    #[inline]
    pub(super) fn needs_tick(&self) -> bool {
        self.flow.needs_ticks() || self.call_scan_at.is_some()
    }

    #[inline]
    pub(super) fn next_due(&self) -> Option<Instant> {
        if !self.needs_tick() {
            return None;
        }
        self.flow.next_due().into_iter().chain(self.scan_at).chain(self.call_scan_at).min()
    }

    pub(super) fn tick(&mut self, shards: &Shards, shared: &Shared, is_idle: bool) {
        // Read the monotonic and the wall clock together, so that they refer to the same moment.
        let (now, unix) = (shared.clock.now(), shared.clock.unix());
        if std::mem::replace(&mut self.ended_epochs, shards.ended_epochs) != shards.ended_epochs {
            self.flow.reset_turns(now);
        }
        if self.call_scan_at.is_none_or(|at| at <= now) {
            self.scan_calls(shards, is_idle, now);
        }
        self.flow
            .tick(now, unix, is_idle)
            .into_iter()
            .for_each(|event| shared.reports.defer(event));
        if self.flow.has_changed(&self.view) {
            self.view = self.flow.view();
            shards.notify();
        }
        if self.has_futures || self.flow.expires_tickets {
            self.time_out(shards, shared, now);
        }
        if !self.has_futures && self.view.is_open && shared.gate.state() == GateState::Open {
            self.deal_shared_channel(shards, shared);
        }
    }

    fn scan_calls(&mut self, shards: &Shards, is_idle: bool, now: Instant) {
        let was_planned = self.call_scan_at.take().is_some();
        if (is_idle && !was_planned) || !self.flow.needs_call_scans() {
            return;
        }
        let mut calls = Vec::new();
        shards.iter().for_each(|cell| calls.extend(cell.shard.lock().in_flight().running_calls()));
        self.flow.scan(&calls, now);
        self.call_scan_at = (!is_idle).then(|| now + CALL_SCAN_INTERVAL);
    }

    fn time_out(&mut self, shards: &Shards, shared: &Shared, now: Instant) {
        let is_due = self.scan_at.is_none_or(|at| at <= now);
        let Some(timeout) = self.flow.shortest_timeout.filter(|_| is_due) else { return };
        let mut wakers = Vec::new();
        let deadlines = shards.iter().filter_map(|cell| match self.has_futures {
            true => cell.shard.lock().in_flight().time_out_futures(now, &mut wakers),
            false => expire_tickets(cell, timeout, shared, now),
        });
        // A call that starts after this scan has a later deadline, so it need not wake this thread.
        let next = deadlines.fold(now + timeout, Instant::min);
        self.scan_at = Some(next.max(now + TIMEOUT_SLACK.min(timeout / 32)));
        wakers.into_iter().for_each(Waker::wake);
    }

    /// Moves chunks from the shared channel into the shards, because an open breaker can only probe
    /// with messages that are inside a shard. The chunks are distributed evenly, so that every
    /// thread has work after the recovery. Shards that are in a call get none, since that call may
    /// hang.
    fn deal_shared_channel(&mut self, shards: &Shards, shared: &Shared) {
        let Some(RunsOn::Thread { mailbox, owner: None, .. }) = shards.get(0).map(|it| &it.runs_on)
        else {
            return;
        };
        let idle: Vec<_> =
            shards.iter().filter(|cell| cell.shard.lock().in_flight().running() == 0).collect();
        if shards.len() - idle.len() > shards.len() / 8 {
            return; // The few idle shards would get all the messages.
        }
        while let Some(chunk) = mailbox.take(&shared.signals) {
            self.next_shard = (self.next_shard + 1) % idle.len();
            idle[self.next_shard].shard.lock().offer(chunk);
            idle[self.next_shard].notify();
        }
    }
}

/// Fails the shard's overdue tickets, and returns the next deadline.
fn expire_tickets(
    cell: &Arc<ShardCell>,
    timeout: Duration,
    shared: &Shared,
    now: Instant,
) -> Option<Instant> {
    let mut out = Effects::default();
    let next = cell.shard.lock().expire_tickets(timeout, now, &mut out);
    // Each expired ticket emits an event, so nothing has changed if there are no events.
    if !out.events.is_empty() {
        shared.apply_effects_deferred(cell, out);
        cell.notify();
        shared.signals.settled();
    }
    next
}
