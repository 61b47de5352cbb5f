//! Calls the listener for a shard: takes messages in, begins the next call, runs it, settles it.
//!
//! The one loop of the engine. A shard's thread, a thread of the pool, the simulator, the models and the
//! benchmarks all go through [`Worker::next_call`] and [`Worker::call`]; a listener's panic ends here.
//! For an async listener, it only starts the first call of each [`AsyncTask`].

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::cell::{Hook, RunsOn, ShardCell};
use super::held_permit::HeldPermit;
use super::task::AsyncTask;
use crate::listener::{Env, Factory, Work};
use crate::observer::Event;
use crate::pipeline::flow::permits::Permits;
use crate::pipeline::flow::tenants::TenantTable;
use crate::pipeline::shard::{self, Call, Driver, Shard, Verdicts};
use crate::pipeline::shared::Shared;
use crate::pipeline::shared::effects::Effects;
use crate::pipeline::shared::gate::GateState;
use crate::pipeline::shared::user_code::{in_listener, panic_text};
use crate::sync::MutexGuard;

/// What a worker does next at a shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Next {
    /// A call has started, and has to be [run](Worker::call).
    Call,
    /// There is nothing to call until this time, or until the shard is notified.
    Wait(Option<Instant>),
    /// The shard will have no further calls.
    Shutdown,
}

/// The most permits that a shard queues for at once. Its demand is only an estimate.
const WANTED_MAX: usize = 32;

/// A listener's instance, and the state of its current call.
pub(crate) struct Worker {
    pub(crate) shared: Arc<Shared>,
    factory: Factory,
    /// The listener's instance. Absent after a panic, until it is made anew.
    listener: Option<Box<dyn Work>>,
    /// The factory has panicked when it was asked last.
    lacks_listener: bool,
    pub(crate) call: Arc<Call>,
    verdicts: Verdicts,
    out: Effects,
    /// The permit of the current call, if calls are limited.
    permit: Option<HeldPermit>,
    /// The last attempt to start a call was denied a permit at a shard that [shares its
    /// channel](Self::shares_channel). The thread then takes no more messages: no other thread could
    /// run them.
    pub(super) leaves_channel: bool,
}

impl Worker {
    pub(crate) fn new(shared: Arc<Shared>, factory: Factory) -> Self {
        Self {
            shared,
            factory,
            listener: None,
            lacks_listener: false,
            call: Arc::default(),
            verdicts: Verdicts::default(),
            out: Effects::default(),
            permit: None,
            leaves_channel: false,
        }
    }

    /// Takes chunks from a shard's channel, and starts its next call. `home` is the shard that this
    /// worker belongs to. If a call starts, `started` runs before the shard is unlocked, with the
    /// time and the rest of the permit's [turn](HeldPermit::turn_left).
    pub(crate) fn next_call<T>(
        &mut self,
        cell: &Arc<ShardCell>,
        home: &Arc<ShardCell>,
        started: impl FnOnce(&Shard, Instant, Duration) -> T,
    ) -> (Next, Option<T>) {
        if Arc::ptr_eq(cell, home) {
            self.make_listener(home);
        }
        let mut shard = self.lock(cell, home);
        // Under the mutex, so that a thread that closes the gate and then locks the shard sees every
        // call that has started. And before the channel, so that chunks sent before the gate moved
        // are seen.
        let gate = self.shared.gate.state();
        let now = self.shared.clock.now();
        self.permit.take_if(|permit| !permit.may_start(cell.index, now));
        if self.permit.is_some()
            && shard.driver.needs_permit
            && let Some(permits) = &self.factory.permits
        {
            permits.withdraw(cell.index); // A stealer has queued it, and a grant would stay unused.
        }
        shard.driver = Driver::default();
        let cuts = shard.cuts();
        let next = loop {
            let is_empty = cell.take_in(&mut shard, &self.shared.signals);
            match gate {
                GateState::Closed => break Next::Shutdown,
                GateState::Paused => break Next::Wait(None),
                GateState::Open | GateState::Draining => {}
            }
            let shard::Next::Wait(until) = self.begin(cell, &mut shard, now) else {
                break Next::Call;
            };
            if gate == GateState::Draining && is_empty && shard.is_drained() {
                break Next::Shutdown;
            }
            // Otherwise all that was taken in waits behind running calls, and the channel has more.
            if is_empty || shard.room() == 0 || self.leaves_channel {
                break Next::Wait(until);
            }
        };
        if let Some(permits) = self.factory.permits.as_ref().filter(|_| next != Next::Call) {
            self.permit = None;
            self.rest(permits, cell, &mut shard, next, now);
        }
        let turn = self.permit.as_ref().map_or(Duration::ZERO, |permit| permit.turn_left(now));
        let seen = (next == Next::Call).then(|| started(&shard, now, turn));
        let has_cut = shard.cuts() > cuts;
        drop(shard);
        self.carry_out(cell);
        // A revocation may be waiting for that call. Any other wake-up could loop: the source thread
        // offers the work of a full channel, and the stealer finds no permit.
        if has_cut {
            self.shared.signals.settled();
        }
        (next, seen)
    }

    /// Records what the shard waits for, and passes on the permits that it cannot use.
    fn rest(
        &self,
        permits: &Permits,
        cell: &ShardCell,
        shard: &mut Shard,
        next: Next,
        now: Instant,
    ) {
        if !shard.driver.needs_permit {
            permits.withdraw(cell.index);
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
        self.follow_up(cell);
    }

    /// Begins the next call of the shard, if there is one.
    fn begin(&mut self, cell: &Arc<ShardCell>, shard: &mut Shard, now: Instant) -> shard::Next {
        let Some(permits) = &self.factory.permits else {
            return shard.next_call(now, &mut self.call, &mut self.out);
        };
        let wanted_max = if self.factory.futures.is_some() { WANTED_MAX } else { 1 };
        let (mut permit, mut is_denied) = (None, false);
        let next = shard.next_call_if(now, &mut self.call, &mut self.out, |demand| {
            let kept = self.permit.take().filter(|permit| permit.shared().renew());
            permit =
                kept.or_else(|| HeldPermit::acquire(permits, cell, demand.min(wanted_max), now));
            is_denied = permit.is_none();
            !is_denied
        });
        shard.driver.needs_permit = is_denied;
        self.leaves_channel = is_denied && self.shares_channel(cell);
        self.permit = permit.filter(|_| next == shard::Next::Call);
        next
    }

    /// Hands the call to the async runtime, where futures handle them; returns whether they do.
    pub(crate) fn begin_future(&mut self, cell: &Arc<ShardCell>) -> bool {
        let Some(futures) = &self.factory.futures else { return false };
        let permit =
            self.permit.take().and_then(HeldPermit::into_permit).expect("the call has a permit");
        let call = std::mem::take(&mut self.call);
        futures.spawn(AsyncTask::new(cell, &self.shared, call, permit, &self.factory));
        true
    }

    /// Calls the listener for some of the call's messages: all of them, where it takes batches.
    pub(crate) fn call_listener_for(&mut self, cell: &Arc<ShardCell>, messages: Range<usize>) {
        let Range { start: mut from, end } = messages;
        while from < end {
            // A call is announced before its listener runs. In between, the consumer may have been
            // stopped, and even have ended: the caller of `stop` must not see a call begin.
            let is_over = self.shared.gate.state() == GateState::Closed;
            self.make_listener(cell);
            let Some(listener) = self.listener.as_mut().filter(|_| !is_over) else {
                // The factory has failed, or it is over. No listener has seen the rest: no attempt
                // counts.
                return self.verdicts.return_from(&self.call, from);
            };
            let (permit, flow) =
                (self.permit.as_ref().map(HeldPermit::shared), self.factory.flow.as_deref());
            let env = Env { cell, shared: &self.shared, permit, flow };
            let (call, verdicts) = (&self.call, &mut self.verdicts);
            let run = || listener.run(call, from..end, env, verdicts);
            let Err(panic) = in_listener(self.shared.id, run) else { return };
            let error = panic_text(panic);
            let again_from = listener.blame(call, &error, verdicts);
            self.drop_listener(cell);
            let Some(index) = again_from else { return };
            from = index;
        }
    }

    /// Settles the call.
    pub(crate) fn settle(&mut self, cell: &Arc<ShardCell>) {
        if self.call.is_empty() {
            return; // A future has it.
        }
        self.verdicts.excuse_cancelled(&self.call, &self.shared.gate, self.factory.per_message);
        let now = self.shared.clock.now();
        let mut shard = cell.shard.lock();
        shard.settle(&mut self.call, &mut self.verdicts, now, &mut self.out);
    }

    /// Does what follows from a call's end.
    pub(crate) fn follow_up(&mut self, cell: &Arc<ShardCell>) {
        self.carry_out(cell);
        // A pool's task may yield its thread next, and a listener's factory may take long.
        let continues = matches!(cell.runs_on, RunsOn::Thread { .. }) && self.listener.is_some();
        self.permit.take_if(|permit| !continues || permit.turn().is_zero());
        self.shared.signals.settled();
    }

    /// Does what a step of the shard asks for. Not to be called under the shard's mutex.
    fn carry_out(&mut self, cell: &Arc<ShardCell>) {
        self.shared.carry_out(cell, &mut self.out);
    }

    /// Between two calls: the length of a turn, if it has kept its permit.
    pub(super) fn turn(&self) -> Duration {
        self.permit.as_ref().map_or(Duration::ZERO, HeldPermit::turn)
    }

    pub(super) fn permits(&self) -> Option<&Arc<Permits>> {
        self.factory.permits.as_ref()
    }

    /// Returns whether it runs blocking calls under flow control, from a channel that all threads read.
    pub(super) fn shares_channel(&self, cell: &ShardCell) -> bool {
        self.factory.flow.is_some() && !self.is_async() && cell.owner().is_none()
    }

    pub(super) fn tenants(&self) -> Option<&TenantTable> {
        self.factory.flow.as_ref()?.tenants.as_ref()
    }

    /// Returns whether it only spawns async tasks.
    pub(super) fn is_async(&self) -> bool {
        self.factory.futures.is_some()
    }

    /// Whether there is a listener that can be called.
    pub(crate) fn has_listener(&self) -> bool {
        self.listener.is_some() || self.factory.futures.is_some()
    }

    /// Makes the listener's instance of the shard `home`, if there is none. Where the factory panics,
    /// the shard begins no call before it is asked again, after a back-off.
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
            home.shard.lock().listener_made(made.as_ref().err(), now, &mut self.out);
        }
        self.lacks_listener = made.is_err();
        self.listener = made.ok();
        self.carry_out(home);
    }

    /// Drops an instance whose state a panic may have torn.
    fn drop_listener(&mut self, cell: &ShardCell) {
        let (what, listener) = ("dropping the listener", self.listener.take());
        if let Err(panic) = self.run_hook(cell, what, || drop(listener)) {
            self.report_panic(what, panic);
        }
    }

    /// Locks the shard, once the listener was told of all epochs that have ended: first that, then
    /// what came after.
    fn lock<'a>(&mut self, cell: &'a ShardCell, home: &ShardCell) -> MutexGuard<'a, Shard> {
        loop {
            let mut shard = cell.shard.lock();
            let Some(queue) = shard.next_revoked() else { return shard };
            drop(shard);
            self.permit = None;
            self.hook(home, "on_revoked", |listener| listener.on_revoked(queue));
        }
    }

    /// Tells the listener that this was all.
    pub(crate) fn tell_stop(&mut self, home: &ShardCell) {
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

    /// Runs code of the listener outside of a call. As long as it runs, it can be seen to.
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
