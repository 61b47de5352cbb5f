//! Runs a shard's calls: takes messages from the channel, starts the next call, passes it to the
//! listener, and *settles* (applies) the results. A *shard* is the state of a share of the keys,
//! whereas a *worker* is the listener instance and call state with which a thread runs a shard's
//! calls.
//!
//! Shard threads, pool threads, the simulator, the loom models and the benchmarks all use
//! [`Worker::next_call`] and [`Worker::call`]. A listener's panic is caught here. For an async
//! listener, the worker only starts the first call of each [`AsyncTask`].
//!
//! Two things outside the shard decide whether a call may start: the *gate*, which says whether the
//! consumer is running, paused, draining or stopped, and a *permit*. A blocking call needs no permit
//! while flow control is idle.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use keylane_source::QueueId;

use super::cell::{Hook, RunsOn, ShardCell};
use super::held_permit::HeldPermit;
use super::task::AsyncTask;
use crate::listener::{Env, Factory, Work};
use crate::observer::Event;
use crate::pipeline::flow::admission::Flow;
use crate::pipeline::flow::permits::Permits;
use crate::pipeline::flow::tenants::TenantTable;
use crate::pipeline::shard::{self, Call, Driver, Shard, Verdicts};
use crate::pipeline::shared::Shared;
use crate::pipeline::shared::effects::Effects;
use crate::pipeline::shared::gate::GateState;
use crate::pipeline::shared::user_code::{in_listener, panic_text};
use crate::sync::MutexGuard;

/// The result of asking a worker to start a shard's next call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Next {
    /// A call has started, and has to be [run](Worker::call).
    Call,
    /// There is nothing to call until this time, or until the shard is notified.
    Wait(Option<Instant>),
    /// The shard will have no further calls.
    Shutdown,
}

/// The maximum number of permits that a shard requests at once. The number that the shard needs is
/// only an estimate.
const WANTED_MAX: usize = 32;

/// A listener's instance, and the state of its current call.
pub(crate) struct Worker {
    pub(crate) shared: Arc<Shared>,
    factory: Factory,
    flow: Arc<Flow>,
    /// The listener's instance. `None` before the factory has created it, and again after a panic.
    listener: Option<Box<dyn Work>>,
    /// The factory's last attempt to create a listener failed or panicked.
    lacks_listener: bool,
    /// A revocation has dropped the listener, and the next one is created only for a call. An
    /// earlier one could load data that the queue's new owner is still changing.
    defers_listener: bool,
    pub(crate) call: Arc<Call>,
    verdicts: Verdicts,
    out: Effects,
    /// The permit of the current call, if it needs one.
    permit: Option<HeldPermit>,
    /// Whether the thread currently takes no messages from the [shared
    /// channel](Self::shares_channel). This is set when the thread fails to get a permit. Any
    /// further messages that it took would be unavailable to other threads.
    pub(super) skips_shared_channel: bool,
}

impl Worker {
    pub(crate) fn new(shared: Arc<Shared>, factory: Factory, flow: Arc<Flow>) -> Self {
        Self {
            shared,
            factory,
            flow,
            listener: None,
            lacks_listener: false,
            defers_listener: false,
            call: Arc::default(),
            verdicts: Verdicts::default(),
            out: Effects::default(),
            permit: None,
            skips_shared_channel: false,
        }
    }

    /// Takes chunks from the channel of `cell`, and starts that shard's next call. `home` is the
    /// worker's own shard, which differs from `cell` when it steals. If a call starts, the
    /// `started` callback runs before the shard is unlocked. The callback receives the current time
    /// and the rest of the permit's [time slice](HeldPermit::slice_left).
    pub(crate) fn next_call<T>(
        &mut self,
        cell: &Arc<ShardCell>,
        home: &Arc<ShardCell>,
        started: impl FnOnce(&Shard, Instant, Duration) -> T,
    ) -> (Next, Option<T>) {
        if Arc::ptr_eq(cell, home) && !self.defers_listener {
            self.make_listener(home);
        }
        let mut shard = self.lock(cell, home);
        // Read the gate under the mutex, so that a thread that closes the gate and then locks the
        // shard sees every call that has started. Read the gate before the channel, so that all
        // chunks sent before the gate changed are seen.
        let gate = self.shared.gate.state();
        let now = self.shared.clock.now();
        self.permit.take_if(|permit| !permit.may_start(cell.index, now));
        let takes_permit = self.is_async() || !shard.is_flow_idle();
        if shard.driver.needs_permit && (self.permit.is_some() || !takes_permit) {
            // A stealer has queued the shard for a second permit, or the limit has ended.
            self.flow.permits.withdraw(cell.index);
        }
        shard.driver = Driver::default();
        let cuts = shard.in_flight().cuts();
        let next = loop {
            let is_empty = cell.receive_chunks(&mut shard, &self.shared.signals);
            match gate {
                GateState::Closed => break Next::Shutdown,
                GateState::Paused => break Next::Wait(None),
                GateState::Open | GateState::Draining => {}
            }
            let shard::Next::Wait(until) = self.begin(cell, &mut shard, takes_permit, now) else {
                break Next::Call;
            };
            if gate == GateState::Draining && is_empty && shard.is_drained() {
                break Next::Shutdown;
            }
            // If the shard has room, all messages taken so far are blocked, so take more chunks.
            if is_empty || shard.room() == 0 || self.skips_shared_channel {
                break Next::Wait(until);
            }
        };
        if next != Next::Call {
            self.permit = None;
            if takes_permit {
                self.record_wait(cell, &mut shard, next, now);
            }
        }
        let slice_left =
            self.permit.as_ref().map_or(Duration::ZERO, |permit| permit.slice_left(now));
        let seen = (next == Next::Call).then(|| started(&shard, now, slice_left));
        let has_cut = shard.in_flight().cuts() > cuts;
        drop(shard);
        self.apply_effects(cell);
        // Wake the source thread only if a call was cut (reduced to the message that blocks it),
        // because a revocation may be waiting for that call. An unconditional wake-up could cause a
        // busy loop: the source thread would see a full channel and wake a thread to steal the
        // work, and that thread would arrive here again without a permit.
        if has_cut {
            self.shared.signals.settled();
        }
        (next, seen)
    }

    /// Records in the shard when its thread will wake up, and passes any permit that the shard
    /// cannot use to other shards.
    fn record_wait(&self, cell: &ShardCell, shard: &mut Shard, next: Next, now: Instant) {
        if !shard.driver.needs_permit {
            self.flow.permits.withdraw(cell.index);
        }
        if let Next::Wait(until) = next {
            shard.driver.wakes_at = until;
        }
        shard.detach_aged(now, self.shared.turnover());
    }

    /// Runs the call that [`next_call`](Self::next_call) has started, and settles it.
    pub(crate) fn call(&mut self, cell: &Arc<ShardCell>) {
        if !self.begin_future(cell) {
            self.call_listener_for(cell, 0..self.call.len());
            self.settle(cell);
        }
        self.after_call(cell);
    }

    /// Starts the shard's next call if there is one, and acquires a permit for it if required.
    fn begin(
        &mut self,
        cell: &Arc<ShardCell>,
        shard: &mut Shard,
        takes_permit: bool,
        now: Instant,
    ) -> shard::Next {
        if !takes_permit {
            self.permit = None;
            self.skips_shared_channel = false;
            return shard.next_call(now, &mut self.call, &mut self.out);
        }
        let permits = &self.flow.permits;
        let wanted_max = if self.factory.futures.is_some() { WANTED_MAX } else { 1 };
        let mut permit = None;
        let mut is_denied = false;
        let next = shard.next_call_if(now, &mut self.call, &mut self.out, |demand| {
            if let Some(kept) = self.permit.take() {
                let is_renewed = kept.shared().renew();
                permit = is_renewed.then_some(kept);
            }
            if permit.is_none() {
                permit = HeldPermit::acquire(permits, cell, demand.min(wanted_max), now);
            }
            is_denied = permit.is_none();
            !is_denied
        });
        shard.driver.needs_permit = is_denied;
        if is_denied {
            shard.publish_turn(now);
        }
        self.skips_shared_channel = is_denied && self.shares_channel(cell);
        self.permit = if next == shard::Next::Call { permit } else { None };
        next
    }

    /// Spawns a task for the call if the listener is async. Returns whether it did.
    pub(crate) fn begin_future(&mut self, cell: &Arc<ShardCell>) -> bool {
        let Some(futures) = &self.factory.futures else { return false };
        let permit =
            self.permit.take().and_then(HeldPermit::into_permit).expect("the call has a permit");
        let call = std::mem::take(&mut self.call);
        futures.spawn(AsyncTask::new(cell, &self.shared, call, permit, &self.factory, &self.flow));
        true
    }

    /// Calls the listener for this range of the call's messages. A batch listener always gets the
    /// whole call.
    pub(crate) fn call_listener_for(&mut self, cell: &Arc<ShardCell>, messages: Range<usize>) {
        let Range { start: mut from, end } = messages;
        while from < end {
            // The consumer may have been stopped since the shard started this call. Check again, so
            // that the listener is not entered after `stop` has returned.
            let is_over = self.shared.gate.state() == GateState::Closed;
            self.make_listener(cell);
            let listener = if is_over { None } else { self.listener.as_mut() };
            let Some(listener) = listener else {
                // The factory has failed, or the consumer has stopped. The remaining messages were
                // not delivered, so this does not count as an attempt for them.
                return self.verdicts.return_from(&self.call, from);
            };
            let permit = self.permit.as_ref().map(HeldPermit::shared);
            let env = Env { cell, shared: &self.shared, permit, flow: &self.flow };
            let call = &self.call;
            let verdicts = &mut self.verdicts;
            let run = || listener.run(call, from..end, env, verdicts);
            let Err(panic) = in_listener(self.shared.id, run) else { return };
            let error = panic_text(panic);
            let again_from = listener.blame(call, &error, verdicts);
            self.drop_listener(cell);
            let Some(index) = again_from else { return };
            from = index;
        }
    }

    /// Applies the call's verdicts to its shard.
    pub(crate) fn settle(&mut self, cell: &Arc<ShardCell>) {
        if self.call.is_empty() {
            return; // An async task has taken the call.
        }
        self.verdicts.excuse_cancelled(&self.call, &self.shared.gate, self.factory.per_message);
        let now = self.shared.clock.now();
        let mut shard = cell.shard.lock();
        shard.settle(&mut self.call, &mut self.verdicts, now, &mut self.out);
    }

    /// Runs the effects of a settled call, releases the permit unless it may be reused, and signals
    /// the source thread.
    pub(crate) fn after_call(&mut self, cell: &Arc<ShardCell>) {
        self.apply_effects(cell);
        // Keep the permit only if the next call follows at once. A pool task may yield its thread
        // first, and recreating the listener may take long.
        let continues = matches!(cell.runs_on, RunsOn::Thread { .. }) && self.listener.is_some();
        self.permit.take_if(|permit| !continues || permit.time_slice().is_zero());
        self.shared.signals.settled();
    }

    /// Runs the effects that the shard has collected, such as events and dead letters. Must not be
    /// called under the shard's mutex.
    fn apply_effects(&mut self, cell: &Arc<ShardCell>) {
        self.shared.apply_effects(cell, &mut self.out);
    }

    /// Returns the length of a time slice if the worker has kept its permit between calls, or else
    /// zero.
    pub(super) fn time_slice(&self) -> Duration {
        self.permit.as_ref().map_or(Duration::ZERO, HeldPermit::time_slice)
    }

    pub(super) fn permits(&self) -> &Arc<Permits> {
        &self.flow.permits
    }

    /// Returns whether the worker runs blocking calls from a channel that all threads read.
    fn shares_channel(&self, cell: &ShardCell) -> bool {
        !self.is_async() && cell.owner().is_none()
    }

    pub(super) fn tenants(&self) -> Option<&TenantTable> {
        self.flow.tenants.as_ref()
    }

    /// Returns whether the listener is async, so that the worker only spawns tasks.
    pub(super) fn is_async(&self) -> bool {
        self.factory.futures.is_some()
    }

    /// Returns whether there is a listener that can be called.
    pub(crate) fn has_listener(&self) -> bool {
        self.listener.is_some() || self.factory.futures.is_some()
    }

    /// Creates the listener's instance for the shard `home`, if there is none. If the factory fails
    /// or panics, the shard starts no call until the factory is retried after a backoff.
    fn make_listener(&mut self, home: &Arc<ShardCell>) {
        if self.has_listener() {
            return;
        }
        let now = self.shared.clock.now();
        let waits = self.lacks_listener && home.shard.lock().awaits_listener(now);
        if waits || self.shared.gate.state() == GateState::Closed {
            return;
        }
        let made = self.run_hook(home, Hook::FACTORY, || (self.factory.make)(home.index));
        let made = made.map_err(|panic| format!("panicked: {}", panic_text(panic))).flatten();
        if made.is_err() || self.lacks_listener {
            home.shard.lock().record_factory_result(made.as_ref().err(), now, &mut self.out);
        }
        self.lacks_listener = made.is_err();
        self.defers_listener = false;
        self.listener = made.ok();
        self.apply_effects(home);
    }

    /// Drops the listener, because a panic or a revocation may have left its state inconsistent.
    fn drop_listener(&mut self, cell: &ShardCell) {
        let what = "dropping the listener";
        let listener = self.listener.take();
        if let Err(panic) = self.run_hook(cell, what, || drop(listener)) {
            self.report_panic(what, panic);
        }
    }

    /// Runs all due `on_revoked` hooks, then locks the shard. So the listener learns that an epoch
    /// has ended before it gets any later message.
    fn lock<'a>(&mut self, cell: &'a ShardCell, home: &ShardCell) -> MutexGuard<'a, Shard> {
        loop {
            let mut shard = cell.shard.lock();
            let Some(queue) = shard.hooks.start_next() else { return shard };
            // Replacing the instance would lose the work that a later call commits.
            let may_replace = shard.hooks.owes(queue) && !shard.has_uncommitted_beside(queue);
            drop(shard);
            self.permit = None;
            self.revoke(home, queue, may_replace);
        }
    }

    /// Runs the listener's `on_revoked` hook, or drops an instance that has none and may have cached
    /// data of the queue.
    #[cold]
    fn revoke(&mut self, home: &ShardCell, queue: QueueId, may_replace: bool) {
        let mut is_stale = self.factory.drops_on_revoke;
        if !is_stale {
            self.hook(home, "on_revoked", |listener| {
                let lacks_hook = crate::listener::is_default_hook(|| listener.on_revoked(queue));
                is_stale = lacks_hook && may_replace;
            });
        }
        if is_stale && self.listener.is_some() {
            self.run_stop_hook(home);
            self.drop_listener(home);
            self.defers_listener = true;
        }
    }

    /// Runs the listener's `on_stop` hook.
    pub(crate) fn run_stop_hook(&mut self, home: &ShardCell) {
        self.hook(home, "on_stop", |listener| listener.on_stop());
    }

    fn hook(&mut self, home: &ShardCell, what: &'static str, hook: impl FnOnce(&mut dyn Work)) {
        let Some(mut listener) = self.listener.take() else { return };
        let ran = self.run_hook(home, what, || hook(listener.as_mut()));
        self.listener = Some(listener);
        if let Err(panic) = ran {
            self.drop_listener(home);
            self.report_panic(what, panic);
        }
    }

    /// Runs a hook or the factory and catches its panics. The hook is recorded in the cell while it
    /// runs, so that the stall detector sees it.
    fn run_hook<T>(
        &self,
        home: &ShardCell,
        what: &'static str,
        run: impl FnOnce() -> T,
    ) -> std::thread::Result<T> {
        home.set_hook(Some(Hook { what, since: self.shared.clock.now() }));
        let ran = in_listener(self.shared.id, run);
        home.set_hook(None);
        ran
    }

    fn report_panic(&self, what: &'static str, panic: Box<dyn std::any::Any + Send>) {
        let error = panic_text(panic);
        self.shared.reports.now(&Event::HookPanicked { what, error });
    }
}

#[cfg(test)]
mod tests;
