//! A shard's thread. It takes messages from the shard's channel and passes them to the listener,
//! one call at a time, until the consumer stops. The thread parks (sleeps) while there is nothing
//! to call. This is unrelated to a *parked message*, which waits in its key's lane.
//!
//! To follow a message to a listener, read [`ShardThread::run`], then [`Worker::next_call`] and
//! [`Worker::call`].

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::cell::{RunsOn, ShardCell};
use super::idle::Idle;
use super::parker::Parker;
use super::steal::{Stealer, start_call};
use super::worker::{Next, Worker};

/// When messages arrive [in quick succession](DENSE), a thread yields this many times before it
/// blocks. Blocking and being woken costs as much CPU time as handling dozens of messages.
const YIELDS: usize = 6;

/// Defines dense traffic. The first value is the required number of consecutive short parks. The
/// second value is the duration below which a park is short. Threads yield only under dense
/// traffic: a thread that yields to another process is rescheduled late, which adds latency.
const DENSE: (u32, Duration) = (3, Duration::from_millis(1));

/// A thread that waits for a permit *naps*: it ignores new chunks, because it could not run their
/// messages anyway. The first value is the length of a nap, as a multiple of a permit's [time
/// slice](super::held_permit). The second value is the shortest time slice for which the thread
/// naps.
const NAP: (u32, Duration) = (4, Duration::from_millis(5));

/// How a thread shares work with the others.
pub(crate) enum Sharing {
    /// The thread runs only its own shard, because stealing is off or the listener is async.
    None,
    Stealing(Stealer),
    /// All threads read one channel.
    Channel(Arc<Idle>),
}

/// The state of one shard's thread.
pub(crate) struct ShardThread {
    home: Arc<ShardCell>,
    parker: Arc<Parker>,
    sharing: Sharing,
    worker: Worker,
    /// The number of short parks in a row.
    short_parks: u32,
    /// The time at which the thread stops ignoring new chunks. It is set by the first [nap](NAP)
    /// after a call. A deadline is needed because the calls that hold the permits may hang.
    /// Messages would then stay in the channel instead of moving to their lanes, and would keep
    /// using the budget.
    naps_until: Option<Instant>,
}

impl ShardThread {
    /// Returns `None` for a shard that has no thread of its own.
    pub(crate) fn new(home: Arc<ShardCell>, sharing: Sharing, worker: Worker) -> Option<Self> {
        let RunsOn::Thread { parker, .. } = &home.runs_on else { return None };
        Some(Self {
            parker: Arc::clone(parker),
            home,
            sharing,
            worker,
            short_parks: 0,
            naps_until: None,
        })
    }

    /// Returns the thread's *home* shard, the one that it owns.
    pub(crate) fn home(&self) -> &Arc<ShardCell> {
        &self.home
    }

    /// Runs until the consumer stops.
    pub(crate) fn run(mut self) {
        self.parker.register_thread();
        loop {
            match self.next_call() {
                Next::Call => self.call(),
                Next::Wait(deadline) => self.park(deadline),
                Next::Shutdown => return self.exit(),
            }
        }
    }

    /// Starts the next call, or returns how long to wait for one.
    pub(crate) fn next_call(&mut self) -> Next {
        if let Some(owner) = self.home.owner() {
            owner.leave_call();
        }
        if let Sharing::Stealing(stealer) = &mut self.sharing {
            return stealer.next_call(&mut self.worker);
        }
        start_call(&mut self.worker, &self.home, &self.home).0
    }

    /// Runs the call that [`next_call`](Self::next_call) has started.
    pub(crate) fn call(&mut self) {
        self.naps_until = None;
        let (worker, cell) = self.current();
        worker.call(cell);
    }

    /// Returns the worker, and the shard that its current call belongs to.
    pub(crate) fn current(&mut self) -> (&mut Worker, &Arc<ShardCell>) {
        let victim = match &self.sharing {
            Sharing::Stealing(stealer) => stealer.victim(),
            Sharing::None | Sharing::Channel(_) => None,
        };
        (&mut self.worker, victim.unwrap_or(&self.home))
    }

    pub(crate) fn exit(&mut self) {
        self.worker.run_stop_hook(&self.home);
        self.home.exit();
        self.worker.shared.signals.wake();
    }

    fn park(&mut self, deadline: Option<Instant>) {
        let clock = self.worker.shared.clock;
        let began = clock.now();
        if let Some(end) = self.end_of_nap(began) {
            self.become_idle();
            self.parker.nap(deadline.map_or(end, |deadline| deadline.min(end)));
            return self.end_park();
        }
        self.begin_park();
        // Never yield if the listener is async: the runtime's busy workers would keep the core for
        // a whole time slice of the operating system.
        let yields = if self.short_parks < DENSE.0 || self.worker.is_async() { 0 } else { YIELDS };
        for _ in 0..yields {
            if self.parker.is_woken() {
                break;
            }
            std::thread::yield_now();
        }
        self.parker.block(deadline);
        self.end_park();
        let is_short = clock.now().saturating_duration_since(began) < DENSE.1;
        self.short_parks = if is_short { self.short_parks.saturating_add(1) } else { 0 };
    }

    /// Returns until when the thread should ignore new chunks. Returns `None` unless the shard is
    /// waiting for a permit that should be free soon.
    fn end_of_nap(&mut self, now: Instant) -> Option<Instant> {
        let slice = self.worker.permits().time_slice();
        if slice < NAP.1
            || self.home.owner().is_none()
            || !self.home.shard.lock().driver.needs_permit
        {
            return None;
        }
        Some(*self.naps_until.get_or_insert(now + slice * NAP.0)).filter(|end| now < *end)
    }

    pub(crate) fn begin_park(&self) {
        self.become_idle();
        if self.worker.skips_shared_channel {
            return;
        }
        if self.home.has_chunks() {
            self.parker.unpark();
        }
    }

    fn become_idle(&self) {
        self.parker.begin_park();
        match &self.sharing {
            _ if self.worker.skips_shared_channel => {}
            Sharing::Stealing(stealer) if self.worker.has_listener() => stealer.become_idle(),
            Sharing::Channel(idle) => idle.join(self.home.index),
            Sharing::Stealing(_) | Sharing::None => {}
        }
    }

    /// Marks the thread as running again, and moves one chunk from the channel into the shard even
    /// if no call can start. Only messages inside the shard can join their lanes, count towards a
    /// batch, or be used to probe an open circuit breaker.
    pub(crate) fn end_park(&mut self) {
        let is_claimed = self.parker.end_park();
        match &mut self.sharing {
            Sharing::Stealing(stealer) if is_claimed => {
                stealer.begin_search(self.worker.shared.clock.now())
            }
            // This thread was woken for a chunk because it was still on the idle list from an
            // earlier park. The thread is not taking chunks at the moment, so wake another thread
            // instead.
            Sharing::Channel(idle) if is_claimed && self.worker.skips_shared_channel => {
                idle.wake_one()
            }
            _ => {}
        }
        if !self.worker.skips_shared_channel {
            self.home.take_chunk(&self.worker.shared.signals);
        }
    }
}

#[cfg(test)]
mod tests;
