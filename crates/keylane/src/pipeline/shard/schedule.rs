//! Decides whether a shard starts a call now, and when to check again.

use std::sync::Arc;
use std::time::Instant;

use super::held::Held;
use super::lane::LaneState;
use super::{Call, HANGS, Running, Shard, Verdicts};
use crate::pipeline::shared::chunk::Route;
use crate::pipeline::shared::effects::Effects;

/// The next thing to do for the shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Next {
    /// Run the call.
    Call,
    /// Nothing, until something is offered or this time comes.
    Wait(Option<Instant>),
}

/// What the shard's thread or pool task is waiting for. Async tasks wake it only for anything else.
#[derive(Debug, Default)]
pub(crate) struct Driver {
    pub(crate) needs_permit: bool,
    pub(crate) wakes_at: Option<Instant>,
}

impl Shard {
    /// Puts the messages of the next call into `call`, which must be unshared, and starts it.
    pub(crate) fn next_call(
        &mut self,
        now: Instant,
        call: &mut Arc<Call>,
        out: &mut Effects,
    ) -> Next {
        self.prepare(now, out).unwrap_or_else(|| self.start_call(now, call, out))
    }

    /// Like [`next_call`](Self::next_call), if `admit` agrees. It is called only when there is work,
    /// with an estimate of how many calls could start.
    pub(crate) fn next_call_if(
        &mut self,
        now: Instant,
        call: &mut Arc<Call>,
        out: &mut Effects,
        admit: impl FnOnce(usize) -> bool,
    ) -> Next {
        self.sync_flow(now);
        if let Some(wait) = self.prepare(now, out) {
            return wait;
        }
        if self.front.is_empty() && !self.lanes.has_ready() {
            self.sort_pending(0, now);
        }
        let demand = self.front.len() + self.lanes.ready_lanes() + self.pending_messages;
        let calls = demand.div_ceil(self.pace.messages());
        if demand > 0 && self.flow.is_some() {
            return self.start_admitted(now, call, out, || admit(calls));
        }
        if demand > 0 && !admit(calls) {
            return Next::Wait(self.lanes.next_due());
        }
        self.start_call(now, call, out)
    }

    /// The usual step of an async task: settles a message that succeeded after a wait, and starts the
    /// next one of its key, which stays held. Returns false, with nothing changed, in any other case,
    /// or if other keys are waiting for a permit.
    pub(crate) fn continue_key(
        &mut self,
        call: &mut Arc<Call>,
        verdicts: &mut Verdicts,
        now: Instant,
        out: &mut Effects,
    ) -> bool {
        let is_usual = self.settings.per_message && verdicts.has_waited && verdicts.all_done();
        if !is_usual || self.driver.needs_permit || self.flow.is_some() {
            return false;
        }
        let [lane] = call.lanes[..] else { return false };
        let is_plain = |next: &Held| {
            next.tag.route() != Route::Unroutable && next.tag.tried() == 0 && next.epoch.admits(now)
        };
        let Some(next) = self.lanes.pop_successor(lane, is_plain) else { return false };
        let Running { since, keys, .. } = self.running.remove(call.place);
        let reused = Arc::get_mut(call).expect("the shard has given its share back");
        self.measure(reused, verdicts, since, now);
        self.finish_all(reused, out);
        verdicts.clear();
        reused.clear();
        self.stats.unparked(&next, now);
        reused.push_held(next);
        reused.lanes.push(lane);
        self.calls += 1;
        (reused.number, reused.place) = (self.calls, self.running.vacant_key());
        self.running.insert(Running { call: Arc::clone(call), since: now, keys });
        true
    }

    /// Does what is due. Returns the wait, if no call may start yet.
    fn prepare(&mut self, now: Instant, out: &mut Effects) -> Option<Next> {
        if let Some(none) = &self.no_listener {
            return Some(Next::Wait(Some(none.until)));
        }
        self.wake_lanes(now, out);
        self.purge_lanes(now, out);
        let until = match self.exclusive_call() {
            Some((_, until)) if now < until => until,
            overdue => {
                if let Some((place, _)) = overdue {
                    self.cut_call(place, now, out);
                }
                self.hold_running();
                self.sort_burst(now);
                self.lingers(now)?
            }
        };
        Some(Next::Wait(Some(self.lanes.next_due().map_or(until, |due| due.min(until)))))
    }

    pub(super) fn start_call(
        &mut self,
        now: Instant,
        call: &mut Arc<Call>,
        out: &mut Effects,
    ) -> Next {
        self.lingering_since = None;
        if self.pending.is_empty() && self.front.is_empty() && !self.lanes.has_ready() {
            return Next::Wait(self.lanes.next_due());
        }
        let filled = Arc::get_mut(call).expect("the last call was settled");
        self.fill(now, filled, out);
        while filled.is_empty() && self.lanes.has_ready() {
            // What was pending went to lanes that had nothing to do.
            self.fill(now, filled, out);
        }
        if filled.is_empty() {
            return Next::Wait(self.lanes.next_due());
        }
        self.calls += 1;
        filled.number = self.calls;
        filled.place = self.running.vacant_key();
        self.latest = Some(filled.place);
        self.running.insert(Running {
            call: Arc::clone(call),
            since: now,
            keys: std::mem::take(&mut self.claimed),
        });
        if self.settings.has_futures && self.exclusive_call().is_none() {
            self.hold_running(); // Now, while the call is in this core's cache.
        }
        Next::Call
    }

    /// A running call of several futures that are expected to be ready at once, and its deadline. No
    /// other call starts until then, which is cheaper than holding all its keys.
    fn exclusive_call(&self) -> Option<(usize, Instant)> {
        let place =
            self.latest.filter(|_| self.settings.has_futures && self.settings.per_message)?;
        let running = &self.running[place];
        (running.call.len() > 1).then(|| (place, running.since + HANGS))
    }

    /// Holds the keys of the call that began last, if it runs: another one may begin. Where one call
    /// at a time runs, this does nothing.
    pub(super) fn hold_running(&mut self) {
        let Some(latest) = self.latest.take() else { return };
        let Running { call, keys, .. } = &mut self.running[latest];
        let lane = call.lanes.first().copied().filter(|_| call.len() == 1);
        for index in 0..call.len() {
            if let Some(key) = self.lanes.hold_key(call.lane_name(index), lane) {
                keys.push(key);
            }
        }
    }

    /// Lanes whose time has come: they may be called, or their letter is sent again.
    pub(super) fn wake_lanes(&mut self, now: Instant, out: &mut Effects) {
        while let Some(at) = self.lanes.pop_due(now) {
            let Some(lane) = self.lanes.get_mut(at) else { continue };
            if let LaneState::Throttled { since, until } = lane.state {
                self.stats.throttled += until - since;
            }
            if !matches!(lane.state, LaneState::Resending(..)) {
                self.lanes.make_ready(at);
                continue;
            }
            let state = std::mem::replace(&mut lane.state, LaneState::Outside);
            if let (LaneState::Resending(_, letter), Some(held)) = (state, lane.head.take()) {
                self.send_letter(
                    held.tag.lane(&held.message, &held.epoch),
                    *held,
                    *letter,
                    now,
                    out,
                );
            }
        }
    }

    /// The time until which a batch that is not full waits for more. `None`: it does not wait.
    fn lingers(&mut self, now: Instant) -> Option<Instant> {
        if !self.may_linger() {
            return None;
        }
        if self.batches_lanes() && (self.settings.distinct_keys || !self.lanes.is_empty()) {
            // Messages behind a running call do not count towards this batch.
            let size = self.pace.messages();
            let missing = size - self.lanes.callable_messages(size, self.per_lane());
            let sorts_all = missing > 0 && self.settings.distinct_keys;
            self.sort_pending(if sorts_all { usize::MAX } else { missing }, now);
        }
        if !self.has_partial_batch() {
            return None;
        }
        let until = *self.lingering_since.get_or_insert(now) + self.settings.linger;
        (now < until).then_some(until)
    }

    /// How many messages of one lane a call may have.
    fn per_lane(&self) -> usize {
        if self.settings.distinct_keys { 1 } else { usize::MAX }
    }

    fn may_linger(&self) -> bool {
        !self.settings.linger.is_zero() && !self.draining && self.front.is_empty()
    }

    /// Returns whether the listener takes batches that span lanes.
    fn batches_lanes(&self) -> bool {
        !self.settings.per_message && !self.settings.one_lane
    }

    fn has_partial_batch(&self) -> bool {
        // With one message per key, lingering would limit a busy key to one message per linger.
        if (self.lanes.has_ready() && !self.batches_lanes())
            || (self.settings.distinct_keys && self.lanes.has_busy())
        {
            return false;
        }
        let size = self.pace.messages();
        (1..size).contains(
            &(self.lanes.callable_messages(size, self.per_lane()) + self.pending_messages),
        )
    }

    /// The time until which an exclusive call or a partial batch delays the next call.
    pub(super) fn delayed_until(&self) -> Option<Instant> {
        if let Some((_, until)) = self.exclusive_call() {
            return Some(until);
        }
        let since = self.lingering_since?;
        let lingers = !self.driver.needs_permit && self.may_linger() && self.has_partial_batch();
        lingers.then(|| since + self.settings.linger)
    }

    /// The time at which the shard has something to call, even if nothing more is offered.
    pub(crate) fn next_due(&self) -> Option<Instant> {
        self.delayed_until().into_iter().chain(self.lanes.next_due()).min()
    }

    /// Returns whether the shard has to be looked at now: it has something to call, or to tell its
    /// listener. `until` is the time until which the last look found nothing to do.
    pub(crate) fn has_work(&self, now: Instant, until: Option<Instant>) -> bool {
        let sooner = |due| until.is_none_or(|until| due < until);
        if let Some(none) = &self.no_listener {
            return sooner(none.until);
        }
        if self.lanes.next_due().is_some_and(sooner)
            || !self.revoked.is_empty()
            || !self.lanes.purging.is_empty()
        {
            return true;
        }
        if self.flow.as_ref().is_some_and(|flow| flow.is_stale()) {
            return true;
        }
        match self.delayed_until() {
            Some(due) => due <= now || sooner(due),
            None if self.driver.needs_permit => false,
            None => !self.pending.is_empty() || !self.front.is_empty() || self.lanes.has_ready(),
        }
    }

    /// Returns whether a key with a long backlog is ready for its next call.
    pub(crate) fn has_busy_key(&self) -> bool {
        self.lanes.has_busy()
    }
}
