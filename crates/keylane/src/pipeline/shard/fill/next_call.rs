//! Decides whether a shard starts a call now, and when to check again.

use std::sync::Arc;
use std::time::{Duration, Instant};

use keylane_source::QueueId;

use super::Fill;
use super::clearance::is_fresh;
use crate::pipeline::shard::held::Held;
use crate::pipeline::shard::lane::{Lane, LaneState, Woken};
use crate::pipeline::shard::{CUT_AFTER, Call, Shard, Verdicts};
use crate::pipeline::shared::effects::Effects;
use crate::pipeline::shared::turn::Lag;

/// When a shard estimates how many permits it could use, it counts at most this many messages in
/// tenants' backlogs.
const DEMAND_MAX: usize = 32;

/// Under a flow control limit, a shard sorts pending messages into lanes until this many lanes are
/// ready. It serves the ready lanes in rotation, and a retry waits behind all of those lanes.
const ROTATION: usize = 32;

/// How long a partial batch waits for more messages in a shard with [many running
/// batches](crate::pipeline::shard::ShardSettings::crowded_from).
const CROWDED_LINGER: Duration = Duration::from_millis(20);

/// The result of asking a shard for its next call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Next {
    /// A call has started, and the caller has to run it.
    Call,
    /// There is nothing to call until a chunk is offered, or until this time.
    Wait(Option<Instant>),
}

/// What the shard's *driver*, its thread or pool task, is already waiting for. Async tasks wake the
/// driver only for work that it would otherwise miss.
#[derive(Debug, Default)]
pub(crate) struct Driver {
    pub(crate) needs_permit: bool,
    pub(crate) wakes_at: Option<Instant>,
}

impl Shard {
    /// Fills `call` with the next messages, and starts the call. `call` must not be shared with
    /// another thread.
    pub(crate) fn next_call(
        &mut self,
        now: Instant,
        call: &mut Arc<Call>,
        out: &mut Effects,
    ) -> Next {
        self.prepare(now, out).unwrap_or_else(|| self.start_call(now, call, out))
    }

    /// Like [`next_call`](Self::next_call), but starts the call only if `admit` returns true.
    /// `admit` runs only when there is work, and receives an estimate of how many calls could
    /// start.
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
        let returned = self.intake.returned().len();
        // Do not move pending messages to lanes if there are tenants, because a tenant's backlog
        // may have older messages of the same keys.
        if returned == 0 && !self.lanes.has_ready() && self.tenants.is_none() {
            self.sort_pending(0, now);
        }
        let tenants =
            self.tenants.as_ref().map_or(0, |queues| queues.callable_messages(DEMAND_MAX));
        let demand = returned + self.lanes.ready_lanes() + self.intake.pending_messages() + tenants;
        if self.scheduler.rotates_keys()
            && ((demand == 0 && self.lanes.iter().next().is_none())
                || !self.flow.shared.is_limited())
        {
            self.scheduler.set_rotates_keys(false);
        }
        if demand > 0 && !self.is_flow_idle() {
            return self.start_admitted(now, call, out, |size| admit(demand.div_ceil(size)));
        }
        if self.tenants.is_some() {
            self.scheduler.stop_lingering();
            return Next::Wait(self.lanes.next_due());
        }
        if demand > 0 && !admit(demand.div_ceil(self.scheduler.pace().messages())) {
            self.flow.shared.record_denial(now); // A limit may have been set just now.
            return Next::Wait(self.lanes.next_due());
        }
        self.start_call(now, call, out)
    }

    /// The fast path of an async task: settles a message whose future succeeded after waiting, and
    /// starts the next message of the same key without freeing the key. If this fast path does not
    /// apply, or other keys are waiting for a permit, returns false and changes nothing.
    pub(crate) fn continue_key(
        &mut self,
        call: &mut Arc<Call>,
        verdicts: &mut Verdicts,
        now: Instant,
        out: &mut Effects,
    ) -> bool {
        let is_usual = self.settings.per_message && verdicts.has_waited && verdicts.all_done();
        if !is_usual || self.driver.needs_permit || !self.is_flow_idle() {
            return false;
        }
        let [lane] = call.lanes[..] else { return false };
        let is_clear = |next: &Held| {
            next.epoch.admits(now)
                && is_fresh(&next.tag)
                && self.clears_all_from(next.message.offset(), &next.epoch)
        };
        if !self.lanes.successor(lane).is_some_and(is_clear) {
            return false;
        }
        let next = self.lanes.take_successor(lane);
        let (since, keys) = self.in_flight.finish(call);
        let reused = Arc::get_mut(call).expect("the shard has given its share back");
        self.measure(reused, verdicts, since, now);
        self.flow.count_successes(reused, verdicts, verdicts.begun_at.unwrap_or(since));
        self.finish_all(reused, out);
        verdicts.clear();
        reused.clear();
        self.stats.unparked(&next, now);
        reused.push_held(next);
        reused.lanes.push(lane);
        self.in_flight.start_holding(call, keys, now);
        true
    }

    /// Runs the work that precedes a call: expired timers, purges, cuts and sorting into lanes.
    /// Returns the wait if no call may start yet.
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
                self.in_flight.hold_latest(&mut self.lanes);
                if self.scheduler.has_burst() {
                    self.sort_burst(now, out);
                }
                if self.tenants.is_some() {
                    self.prepare_tenants(now);
                    self.purge_lanes(now, out);
                    if self.reads_ahead() {
                        self.sort_ready_lanes();
                    }
                } else if self.scheduler.rotates_keys() && self.intake.returned().is_empty() {
                    while self.lanes.ready_lanes() < ROTATION && self.intake.pending_messages() > 0
                    {
                        self.sort_pending(ROTATION, now);
                    }
                }
                self.awaits_own_calls().or_else(|| self.lingers(now))?
            }
        };
        Some(Next::Wait(Some(self.lanes.next_due().map_or(until, |due| due.min(until)))))
    }

    /// Sorts all pending messages into lanes, so that a burst of one key does not block the other
    /// keys behind it in the channel.
    fn sort_burst(&mut self, now: Instant, out: &mut Effects) {
        out.interrupted_tasks.append(&mut self.interrupted_tasks);
        if self.settings.newest_per_key {
            self.sort_newest(now, out);
            self.purge_lanes(now, out);
        } else if self.tenants.is_none() && self.intake.returned().is_empty() {
            self.sort_pending(usize::MAX, now);
        }
    }

    fn start_call(&mut self, now: Instant, call: &mut Arc<Call>, out: &mut Effects) -> Next {
        self.scheduler.stop_lingering();
        if !self.has_callable() {
            return Next::Wait(self.lanes.next_due());
        }
        self.start_with(self.scheduler.pace().messages(), Self::fill, now, call, out)
    }

    /// Starts a call with the messages that the `choose` closure picks, if there are any. `size` is
    /// the maximum number of messages.
    #[inline]
    pub(super) fn start_with(
        &mut self,
        size: usize,
        choose: impl Fn(&mut Self, &mut Fill<'_>),
        now: Instant,
        call: &mut Arc<Call>,
        out: &mut Effects,
    ) -> Next {
        let empty = Arc::get_mut(call).expect("the last call was settled");
        let mut fill = Fill {
            call: empty,
            size,
            now,
            out,
            tenant: None,
            checks_tenants: false,
            is_probe: false,
            lag_max: Lag::Far,
        };
        choose(self, &mut fill);
        while fill.call.is_empty() {
            self.purge_lanes(now, fill.out);
            if !self.lanes.has_ready() {
                return Next::Wait(self.lanes.next_due());
            }
            choose(self, &mut fill); // Lanes became ready while the call was being filled.
        }
        let interruptible =
            if self.settings.interrupts { self.allow_interruption(&mut fill) } else { None };
        self.in_flight.start(call, now);
        if let Some(lane) = interruptible {
            self.lanes.set_interruptible(lane, Some(call.place));
        }
        if self.settings.has_hooks {
            self.hooks.note_call(call);
        }
        if self.settings.has_futures && self.exclusive_call().is_none() {
            // Hold the keys now, while the call is still in this core's cache.
            self.in_flight.hold_latest(&mut self.lanes);
        }
        Next::Call
    }

    /// Checks for a running call with several futures that are expected to complete without
    /// waiting. Returns that call's slot and the time at which it will be cut. No other call starts
    /// before that time, because waiting is cheaper than locking all of the call's keys.
    fn exclusive_call(&self) -> Option<(usize, Instant)> {
        let shares_calls = self.settings.has_futures && self.settings.per_message;
        let (call, since) = shares_calls.then(|| self.in_flight.latest())??;
        (call.len() > 1).then(|| (call.place, since + CUT_AFTER))
    }

    /// Handles the lanes whose timers have expired.
    pub(super) fn wake_lanes(&mut self, now: Instant, out: &mut Effects) {
        while let Some(woken) = self.lanes.wake(now) {
            match woken {
                Woken::Ready(throttled) => self.stats.throttled += throttled,
                Woken::Resend(held, letter) => {
                    self.resolver(now, out).send_letter(*held, (*letter, false))
                }
                Woken::Watching(held, watch) => self.resolver(now, out).check_watch(*held, watch),
            }
        }
    }

    /// Returns the time until which a partial batch waits for more messages, or `None` if it does
    /// not wait.
    fn lingers(&mut self, now: Instant) -> Option<Instant> {
        if !self.may_linger() {
            return None;
        }
        if self.settings.batches_lanes() && (self.settings.distinct_keys || !self.lanes.is_empty())
        {
            // Move pending messages to their lanes, so that a message does not count towards this
            // batch while its key is in a running call.
            let size = self.scheduler.pace().messages();
            let missing = size - self.lanes.callable_messages(size, self.settings.per_lane());
            let sorts_all = missing > 0 && self.settings.distinct_keys;
            self.sort_pending(if sorts_all { usize::MAX } else { missing }, now);
        }
        if !self.has_partial_batch() {
            return None;
        }
        let until = self.scheduler.linger(now) + self.linger();
        (now < until).then_some(until)
    }

    /// Ends a partial batch's wait for more messages, if the batch has a message from a queue for
    /// which `is_held_back` is true. Returns whether the shard has to be woken.
    pub(crate) fn end_linger(
        &mut self,
        is_held_back: impl Fn(QueueId) -> bool,
        now: Instant,
    ) -> bool {
        let lingers =
            self.scheduler.lingering_since().is_some_and(|since| now < since + self.linger());
        let ready = self.lanes.iter().filter(|lane| matches!(lane.state, LaneState::Ready));
        let backlogs = self.tenants.iter().flat_map(|tenants| tenants.backlogs());
        let first =
            ready.filter_map(Lane::first).chain(backlogs.filter_map(|backlog| backlog.1.front()));
        let ends = lingers
            && (self.intake.messages().map(|(message, _)| message))
                .chain(first.map(|held| &held.message))
                .any(|message| is_held_back(message.queue()));
        if ends {
            self.scheduler.end_linger(now.checked_sub(self.linger()).unwrap_or(now));
        }
        ends
    }

    /// Returns whether a call is likely to release budget before the linger expires.
    /// `has_queued_chunks` is true if the shard's channel is not empty.
    pub(crate) fn frees_budget_soon(&self, has_queued_chunks: bool, now: Instant) -> bool {
        match self.in_flight.running() {
            0 => has_queued_chunks || self.has_work(now, Some(now)),
            _ => self.in_flight.calls().any(|(_, since)| now < since + self.linger()),
        }
    }

    /// Returns how long a partial batch waits for more messages.
    #[inline]
    pub(in crate::pipeline::shard) fn linger(&self) -> Duration {
        let is_crowded = self.in_flight.running() >= self.settings.crowded_from;
        if is_crowded && self.settings.linger.is_zero() {
            CROWDED_LINGER
        } else {
            self.settings.linger
        }
    }

    fn may_linger(&self) -> bool {
        !self.linger().is_zero() && !self.draining && self.intake.returned().is_empty()
    }

    /// Returns whether the next batch would be partial, even including the messages in the channel.
    /// `in_channel` is the number of those messages.
    pub(crate) fn lacks_batch(&self, in_channel: usize) -> bool {
        let size = self.scheduler.pace().messages();
        let in_lanes = || self.lanes.callable_messages(size, self.settings.per_lane());
        self.settings.batches_lanes()
            && (1..size).contains(&(in_lanes() + self.intake.pending_messages() + in_channel))
    }

    /// Returns whether an idle thread could start a call here.
    pub(crate) fn has_work_to_steal(&self, in_channel: usize, now: Instant) -> bool {
        let has_work = || in_channel > 0 || self.has_work(now, Some(now));
        self.settings.is_stealable && !self.driver.needs_permit && has_work()
    }

    fn has_partial_batch(&self) -> bool {
        // If a batch may have only one message per key, waiting for it to fill would limit a busy
        // key to one message per `linger`.
        if (self.lanes.has_ready() && !self.settings.batches_lanes())
            || (self.settings.distinct_keys && self.lanes.has_busy())
        {
            return false;
        }
        let size = self.scheduler.pace().messages();
        let tenants = self.tenants.as_ref().map_or(0, |tenants| tenants.callable_messages(size));
        let lanes = self.lanes.callable_messages(size, self.settings.per_lane());
        let mut of_tenants = self.tenants.iter().flat_map(|tenants| tenants.ready_lanes());
        (1..size).contains(&(lanes + tenants + self.intake.pending_messages()))
            && !of_tenants
                .any(|ready| self.lanes.should_skip_linger(ready, size, self.settings.per_lane()))
    }

    /// Returns the time until which running calls or a partial batch delay the next call.
    pub(in crate::pipeline::shard) fn delayed_until(&self) -> Option<Instant> {
        if let Some((_, until)) = self.exclusive_call() {
            return Some(until);
        }
        if let Some(until) = self.awaits_own_calls() {
            return Some(until);
        }
        let since = self.scheduler.lingering_since()?;
        let lingers = !self.driver.needs_permit && self.may_linger() && self.has_partial_batch();
        lingers.then(|| since + self.linger())
    }

    /// Returns when the shard next has something to call, even if no further chunk is offered.
    pub(crate) fn next_due(&self) -> Option<Instant> {
        self.delayed_until().into_iter().chain(self.lanes.next_due()).min()
    }

    /// Returns the time from which the call that has just started would delay a waiting lane.
    #[inline]
    pub(crate) fn lanes_delayed_from(&self, now: Instant) -> Option<Instant> {
        if self.lanes.is_empty() {
            return None;
        }
        let is_shared = |(call, _): (&Call, _)| call.len() > 1 && !call.lanes.is_empty();
        let is_ready = self.has_callable() || self.in_flight.latest().is_some_and(is_shared);
        self.lanes.next_due().into_iter().chain(is_ready.then(|| now + CUT_AFTER)).min()
    }

    /// Returns whether the shard needs its thread now: to start a call, to run a hook, or to set an
    /// earlier timer. `until` is the deadline that the thread is already waiting for.
    pub(crate) fn has_work(&self, now: Instant, until: Option<Instant>) -> bool {
        let sooner = |due| until.is_none_or(|until| due < until);
        if self.hooks.has_due() {
            return true;
        }
        if let Some(none) = &self.no_listener {
            return sooner(none.until);
        }
        if self.lanes.next_due().is_some_and(sooner) || self.lanes.has_purging() {
            return true;
        }
        if self.flow.is_stale() {
            return true;
        }
        if self.exclusive_call().is_none() && self.has_tenant_updates() {
            return true;
        }
        match self.delayed_until() {
            Some(due) => due <= now || sooner(due),
            None if self.driver.needs_permit => false,
            None => self.has_callable(),
        }
    }

    /// Returns whether the shard's driver must be woken: it [has work](Self::has_work), or can exit.
    #[inline]
    pub(crate) fn needs_driver(&self, now: Instant) -> bool {
        self.has_work(now, self.driver.wakes_at) || (self.is_draining() && self.is_drained())
    }

    /// Returns whether a key with a long backlog is ready for its next call.
    pub(crate) fn has_busy_key(&self) -> bool {
        self.lanes.has_busy()
    }
}
