//! A shard behind its mutex, together with its executor: either [its own thread](RunsOn::Thread),
//! which reads a [channel](crate::pipeline::shared::mailbox), or [a task on a thread
//! pool](RunsOn::Pool).

use std::sync::Arc;
use std::task::Waker;
use std::time::{Duration, Instant};

use keylane_source::{Offset, SourceError};
use parking_lot::Mutex as Plain;

use super::owner::Owner;
use super::parker::Parker;
use crate::observer::Event;
use crate::outcome::{Handled, TicketId};
use crate::pipeline::flow::cancel::CancelSignal;
use crate::pipeline::flow::permits::Waiter;
use crate::pipeline::shard::{Reply, Shard};
use crate::pipeline::shared::effects::{Effects, LetterId};
use crate::pipeline::shared::epoch::Epoch;
use crate::pipeline::shared::mailbox::Mailbox;
use crate::pipeline::shared::signals::Signals;
use crate::pipeline::shared::turn::{Lag, Turn};
use crate::pipeline::shared::user_code::panic_text;
use crate::pipeline::shared::{ShardHandle, Shared};
use crate::sync::{AtomicBool, AtomicU64, Mutex, Ordering};

/// A shard, and the state through which other threads reach and wake it.
pub(crate) struct ShardCell {
    pub(crate) index: usize,
    pub(crate) shard: Mutex<Shard>,
    pub(crate) runs_on: RunsOn,
    exited: AtomicBool,
    tickets: AtomicU64,
    hook: Plain<Option<Hook>>,
}

/// A listener's hook or factory that is currently running for a shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Hook {
    /// The name that reports use for the hook.
    pub(crate) what: &'static str,
    pub(crate) since: Instant,
}

impl Hook {
    pub(super) const FACTORY: &str = "the factory";
}

/// The thread or the task that runs a shard.
pub(crate) enum RunsOn {
    Thread {
        mailbox: Arc<Mailbox>,
        parker: Arc<Parker>,
        /// `None` if threads share a channel, or only spawn async tasks.
        owner: Option<Owner>,
    },
    Pool(Box<dyn PoolTask>),
}

/// The task that runs a shard on a thread pool.
pub(crate) trait PoolTask: std::any::Any + Send + Sync {
    /// Submits the task, unless it is submitted or running.
    fn schedule(&self, cell: &Arc<ShardCell>);

    /// Resubmits a task that yielded its thread.
    fn submit(&self, cell: &Arc<ShardCell>);
}

impl ShardCell {
    pub(crate) fn new(index: usize, shard: Shard, runs_on: RunsOn) -> Self {
        Self {
            index,
            shard: Mutex::new(shard),
            runs_on,
            exited: AtomicBool::new(false),
            tickets: AtomicU64::new(0),
            hook: Plain::new(None),
        }
    }

    /// Records the hook that starts to run, or `None` when it has returned.
    pub(crate) fn set_hook(&self, hook: Option<Hook>) {
        *self.hook.lock() = hook;
    }

    /// Returns the hook that is currently running.
    pub(crate) fn hook(&self) -> Option<Hook> {
        *self.hook.lock()
    }

    /// Returns whether the shard has a listener instance whose `on_stop` hook has not returned yet.
    pub(crate) fn owes_stop_hook(&self) -> bool {
        let is_in_factory = self.hook().is_some_and(|hook| hook.what == Hook::FACTORY);
        !self.has_exited() && !is_in_factory && self.shard.lock().has_instance()
    }

    pub(crate) fn has_stalled_hook(&self, stalled_after: Duration, now: Instant) -> bool {
        self.hook().is_some_and(|hook| now >= hook.since + stalled_after)
    }

    /// Returns the number of messages in the shard's channel.
    pub(crate) fn waiting(&self) -> usize {
        match &self.runs_on {
            RunsOn::Thread { mailbox, .. } => mailbox.waiting(),
            RunsOn::Pool(_) => 0,
        }
    }

    /// Handles a send to the shard's channel: offers work to other threads if the owner is in a
    /// long call. Returns whether the source thread has to check the shard periodically, because
    /// the message may wait behind a call that becomes long.
    pub(crate) fn sent(&self, now: Instant) -> bool {
        let Some(owner) = self.owner().filter(|owner| owner.is_stealable()) else { return false };
        // Read the channel's length before checking whether the shard's thread is parked, because
        // that thread leaves the parked state before it takes a message.
        let is_alone = self.waiting() <= 1;
        if owner.is_in_long_call(now) {
            owner.offer_work();
        }
        !is_alone || !self.is_parked()
    }

    pub(crate) fn is_in_long_call(&self, now: Instant) -> bool {
        self.owner().is_some_and(|owner| owner.is_in_long_call(now))
    }

    fn parker(&self) -> Option<&Parker> {
        match &self.runs_on {
            RunsOn::Thread { parker, .. } => Some(parker),
            RunsOn::Pool(_) => None,
        }
    }

    pub(crate) fn is_parked(&self) -> bool {
        self.parker().is_some_and(Parker::is_parked)
    }

    /// Unparks the shard's own thread after a send. Unlike [`notify`](Self::notify), this offers no
    /// work to other threads.
    pub(crate) fn unpark(&self) {
        if let Some(parker) = self.parker() {
            parker.unpark_for_chunk();
        }
    }

    pub(super) fn is_notified(&self) -> bool {
        self.parker().is_some_and(Parker::is_woken)
    }

    pub(super) fn clear_notification(&self) {
        if let Some(parker) = self.parker() {
            parker.clear_notification();
        }
    }

    pub(super) fn has_chunks(&self) -> bool {
        matches!(&self.runs_on, RunsOn::Thread { mailbox, .. } if !mailbox.chunks.is_empty())
    }

    /// Moves one chunk from the channel into the shard, if there is one.
    pub(super) fn take_chunk(&self, signals: &Signals) {
        let RunsOn::Thread { mailbox, .. } = &self.runs_on else { return };
        if self.has_chunks() {
            // Lock before taking the chunk, or a stealing thread could insert the next chunk ahead
            // of it.
            let mut shard = self.shard.lock();
            if let Some(chunk) = mailbox.take(signals) {
                shard.offer(chunk);
            }
        }
    }

    /// Moves all chunks from the channel into the shard, where they can be inspected.
    pub(crate) fn empty_channel(self: &Arc<Self>, signals: &Signals) {
        if self.has_chunks() {
            while self.has_chunks() {
                self.take_chunk(signals);
            }
            self.notify();
        }
    }

    /// Moves chunks from the channel into the shard while it has room, or all of them if one may
    /// overtake the shard's messages. Returns whether the channel was found empty.
    pub(crate) fn receive_chunks(&self, shard: &mut Shard, signals: &Signals) -> bool {
        let RunsOn::Thread { mailbox, .. } = &self.runs_on else { return true };
        while shard.room() > 0 {
            let Some(chunk) = mailbox.take(signals) else { return true };
            shard.offer(chunk);
        }
        let least = mailbox.least_lag.get();
        if least == Lag::Far || shard.last_lag().is_none_or(|last| last <= least) {
            return false;
        }
        mailbox.least_lag.reset();
        while let Some(chunk) = mailbox.take(signals) {
            shard.offer(chunk);
        }
        true
    }

    /// Returns a hint of the best turn among the messages that wait for the shard's thread.
    pub(super) fn turn(&self, now: Instant) -> Option<Turn> {
        let RunsOn::Thread { mailbox, owner: Some(owner), .. } = &self.runs_on else { return None };
        let sent =
            (mailbox.waiting() > 0).then(|| Turn { lag: mailbox.least_lag.get(), since: now });
        owner.turn().into_iter().chain(sent).min()
    }

    /// [Cuts](Shard::cut_calls) the calls that have run for at least `after`: reduces each call to
    /// the message that is blocking the call. Returns whether a running call may have to be cut
    /// later.
    pub(crate) fn cut_calls(
        self: &Arc<Self>,
        after: Duration,
        now: Instant,
        shared: &Shared,
    ) -> bool {
        let mut out = Effects::default();
        let mut shard = self.shard.lock();
        let has_cut = shard.cut_calls(after, now, &mut out);
        let may_have_to = shard.may_have_to_cut();
        drop(shard);
        if has_cut {
            // Cutting a call that another thread has stolen returns messages to the shard, so wake
            // the shard's own thread, which may be parked.
            shared.apply_effects(self, &mut out);
            self.notify();
        }
        may_have_to
    }

    /// Returns whether the shard's thread is in a call.
    pub(crate) fn is_in_call(&self) -> bool {
        self.owner().is_some_and(Owner::is_in_call)
    }

    /// Copies the messages that wait behind a long call out of their fetch buffers. The messages of
    /// a fetch share one buffer, so a few waiting messages would keep the whole buffer in memory.
    pub(crate) fn detach_waiting(&self, signals: &Signals) {
        let RunsOn::Thread { mailbox, owner: Some(owner), .. } = &self.runs_on else { return };
        let mut shard = self.shard.lock();
        while let Some(chunk) = owner.is_in_call().then(|| mailbox.take(signals)).flatten() {
            shard.offer(chunk);
        }
        shard.detach_pending();
    }

    /// Moves the messages that wait behind a hung call into their lanes, if no other thread may
    /// steal them. The messages then count as parked, and do not use up the budget of other shards.
    pub(crate) fn park_waiting(&self, signals: &Signals, now: Instant) {
        if self.owner().is_some_and(|owner| !owner.is_stealable()) && self.shard.lock().is_hung(now)
        {
            self.detach_waiting(signals);
            self.shard.lock().park_all(now);
        }
    }

    /// Moves the messages that an exited thread has left in its channel to lanes and tenants'
    /// backlogs, so that commit metadata can list them as unfinished.
    pub(crate) fn park_leftovers(&self, signals: &Signals, now: Instant) {
        let RunsOn::Thread { mailbox, .. } = &self.runs_on else { return };
        let mut shard = self.shard.lock();
        debug_assert!(
            self.has_exited() && !shard.in_flight().is_busy(),
            "a call could return older messages"
        );
        while let Some(chunk) = mailbox.take(signals) {
            shard.offer(chunk);
        }
        shard.park_all(now);
    }

    /// Returns `None` if threads share a channel, the listener is async, or the shard runs on a
    /// pool.
    pub(crate) fn owner(&self) -> Option<&Owner> {
        match &self.runs_on {
            RunsOn::Thread { owner, .. } => owner.as_ref(),
            RunsOn::Pool(_) => None,
        }
    }

    /// Makes a thread check the shard after a change.
    pub(crate) fn notify(self: &Arc<Self>) {
        match &self.runs_on {
            RunsOn::Thread { parker, owner, .. } => {
                // Unpark the shard's thread first, then check whether it is in a call. A thread
                // that starts a stolen call does the reverse: it records that it is in a call, then
                // checks for a notification. So at least one of the two threads sees the other's
                // change.
                parker.unpark();
                if let Some(owner) = owner.as_ref().filter(|owner| owner.is_in_call()) {
                    owner.offer_work();
                }
            }
            RunsOn::Pool(task) => task.schedule(self),
        }
    }

    /// Resubmits the shard's task, if the shard runs on a pool.
    pub(crate) fn submit(self: &Arc<Self>) {
        if let RunsOn::Pool(task) = &self.runs_on {
            task.submit(self);
        }
    }

    pub(crate) fn new_ticket(&self, call: u64) -> TicketId {
        TicketId { call, number: self.tickets.fetch_add(1, Ordering::Relaxed) }
    }

    pub(crate) fn settle_ticket(
        self: &Arc<Self>,
        signal: &CancelSignal,
        id: TicketId,
        offset: Offset,
        handled: Handled,
    ) {
        let shared = &signal.shared;
        let mut reply = Reply::from_final_result(handled).unless_lost(&signal.epoch, offset);
        if signal.reason().is_some() {
            reply.cancel();
        }
        self.change(shared, |shard, now, out| shard.settle_ticket(id, reply, now, out));
    }

    /// Aborts the futures of calls that have a message of an epoch for which `is_over` is true.
    pub(crate) fn abort_futures(&self, is_over: impl Fn(&Epoch) -> bool) {
        let wakers = self.shard.lock().in_flight().abort_futures(is_over);
        wakers.into_iter().for_each(Waker::wake);
    }

    /// Applies a change to the shard from another thread, and runs its effects. Wakes the shard's
    /// thread only if that thread now has something to do.
    fn change(
        self: &Arc<Self>,
        shared: &Shared,
        change: impl FnOnce(&mut Shard, Instant, &mut Effects),
    ) {
        let mut out = Effects::default();
        let mut shard = self.shard.lock();
        let now = shared.clock.now();
        change(&mut shard, now, &mut out);
        let needs_driver = shard.needs_driver(now);
        drop(shard);
        shared.apply_effects(self, &mut out);
        // The change may have made room for a chunk that the thread has left in the channel.
        if needs_driver || self.has_chunks() {
            self.notify();
        }
        shared.signals.settled();
    }

    /// Marks the shard as exited: it starts no further calls.
    pub(crate) fn exit(&self) {
        self.exited.store(true, Ordering::Release);
    }

    /// Handles a panic in the engine's own code by ending the shard and failing the consumer. A
    /// listener's panics are caught earlier.
    pub(crate) fn panicked(&self, shared: &Shared, panic: Box<dyn std::any::Any + Send>) {
        let error = panic_text(panic);
        if self.has_exited() {
            // After the exit, only the listener's destructor can have panicked.
            return shared
                .reports
                .now(&Event::HookPanicked { what: "dropping the listener", error });
        }
        // This is a bug in the engine. Stop the consumer, so that it does not stall silently.
        let what = format!("shard {} panicked: {error}", self.index);
        log::error!(target: "keylane", "{what}");
        self.exit();
        shared.fail(&what);
    }

    pub(crate) fn has_exited(&self) -> bool {
        self.exited.load(Ordering::Acquire)
    }

    /// Returns whether the shard has exited, and has no work in flight.
    pub(crate) fn is_finished(&self) -> bool {
        self.has_exited() && !self.shard.lock().in_flight().is_busy()
    }
}

impl ShardHandle for ShardCell {
    fn index(&self) -> usize {
        self.index
    }

    fn timer_fired(self: Arc<Self>, is_submitted: bool) {
        if is_submitted { self.submit() } else { self.notify() }
    }

    fn settle_letter(
        self: Arc<Self>,
        shared: &Shared,
        id: LetterId,
        result: Result<(), SourceError>,
    ) {
        self.change(shared, |shard, now, out| shard.settle_letter(id, result, now, out));
    }
}

impl Waiter for ShardCell {
    fn permit_granted(self: Arc<Self>) {
        self.notify();
    }
}
