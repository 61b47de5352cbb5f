//! Work stealing: when a shard offers its next call to other threads, and when a thread takes it.
//!
//! A call holds its keys and nothing else, and chunks leave a shard's channel only under the shard's
//! mutex. So any thread may start the next call of any shard without breaking the order.
//!
//! A shard offers work while its [owner](super::owner) is in a long call. No work is left behind:
//!
//! 1. *A thread that enters a long call publishes that, then checks its channel. The router sends, then
//!    checks the thread.* The one that comes second makes the offer.
//! 2. *A call that only turns out to be long* is noticed by the source thread, which watches the
//!    shards that it has sent to (`source_loop/slow_calls.rs`).
//! 3. *A thread that leaves a shard notifies it if work remains*, and sets a timer for a pending
//!    backoff.
//! 4. *A thread that enters a fast call sets a timer if lanes may wait behind it*, because nothing may
//!    have been sent. The source thread watches the shard from then on.
//!
//! A thread steals when it has nothing to call at home. It also gives every other call to a shard that
//! is far behind its own, because uneven keys can keep every thread busy while one shard fills the
//! window. If calls take tens of milliseconds, a few messages are already a noticeable wait, so it
//! compares how long the shards' messages have waited instead of how many there are.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::cell::ShardCell;
use super::idle::Idle;
use super::worker::{Next, Worker};
use crate::pipeline::shard::{HANGS, Shard};

/// A shard is far behind if its channel has this many times more messages than the thread's own.
const FAR_BEHIND: usize = 4;

/// The shards whose waits a thread compares after a call of at least [`HANGS`]. With tenants in order
/// of arrival, it takes an offer once in so many samples.
const SAMPLES: usize = 16;

/// One thread's part in work stealing.
pub(crate) struct Stealer {
    idle: Arc<Idle>,
    cells: Arc<[Arc<ShardCell>]>,
    home: usize,
    /// The other shard whose call this thread runs.
    victim: Option<usize>,
    searching_since: Option<Instant>,
    /// The typical time of the last call, if that was a slow one at home. The next one may then be for
    /// a shard that is far behind.
    slow_call: Option<Duration>,
    /// The shard that is compared with home next. In fair order, it alternates between two choices.
    sample: usize,
}

impl Stealer {
    pub(crate) fn new(idle: Arc<Idle>, cells: Arc<[Arc<ShardCell>]>, home: usize) -> Self {
        Self {
            idle,
            cells,
            home,
            victim: None,
            searching_since: None,
            slow_call: None,
            sample: home,
        }
    }

    pub(super) fn victim(&self) -> Option<&Arc<ShardCell>> {
        self.victim.map(|shard| &self.cells[shard])
    }

    /// The thread has marked itself parked.
    pub(super) fn become_idle(&self) {
        debug_assert!(self.searching_since.is_none(), "a search ends before the thread parks");
        self.idle.join(self.home);
    }

    /// The thread was taken from the idle list.
    pub(super) fn begin_search(&mut self, now: Instant) {
        self.searching_since = Some(now);
    }

    /// Starts the thread's next call, at home or at another shard.
    pub(super) fn next_call(&mut self, worker: &mut Worker) -> Next {
        let next = self.find_call(worker);
        if let Some(began) = self.searching_since.take() {
            self.idle.end_search(self.home, began);
        }
        next
    }

    fn find_call(&mut self, worker: &mut Worker) -> Next {
        let last_victim = self.victim.take();
        // Another shard would have to wait for a permit, and this one would lose its turn.
        let slow_call = self.slow_call.take().filter(|call| worker.turn() <= *call);
        if slow_call.is_some_and(|call| self.balance(worker, call)) {
            return Next::Call;
        }
        let home = &self.cells[self.home];
        let (next, slow_call) = start_call(worker, home, home);
        self.slow_call = slow_call;
        match next {
            Next::Wait(due) if worker.has_listener() => {
                if self.steal_any(worker, last_victim) {
                    if let Some(due) = due {
                        worker.shared.notify_at(due, &self.cells[self.home]);
                    }
                    return Next::Call;
                }
            }
            _ => {
                if let Some(shard) = last_victim {
                    notify_if_work_remains(worker, &self.cells[shard]);
                }
            }
        }
        next
    }

    /// Steals a call from `first`, or else from the shards that offer work.
    fn steal_any(&mut self, worker: &mut Worker, mut first: Option<usize>) -> bool {
        while let Some(shard) = first.take().or_else(|| self.idle.take_offer()) {
            if self.steal(worker, shard) {
                return true;
            }
        }
        false
    }

    /// Steals a call from a shard that is far behind. It takes a sample, because a scan of all costs
    /// more than it gains.
    fn balance(&mut self, worker: &mut Worker, call: Duration) -> bool {
        let shard = if let Some(at_home) = self.arrivals(self.home) {
            self.sample_arrivals(at_home)
        } else if let Some(tenants) = worker.tenants() {
            // Backlogs are inside the shards, so channels say nothing about them.
            self.sample ^= 1;
            let laggard = tenants.laggard().shard().filter(|_| self.sample & 1 == 0);
            laggard.or_else(|| self.idle.take_offer()).filter(|shard| *shard != self.home)
        } else if call >= HANGS {
            self.longest_waiting(call, worker.shared.clock.now())
        } else {
            let (shard, at_home) = (self.sample, self.cells[self.home].waiting());
            let is_behind = self.cells[shard].waiting() > FAR_BEHIND * (at_home + 1);
            self.sample = (shard + usize::from(!is_behind)) % self.cells.len();
            is_behind.then_some(shard)
        };
        let Some(shard) = shard else { return false };
        let has_stolen = self.steal(worker, shard);
        if has_stolen {
            notify_if_work_remains(worker, &self.cells[self.home]);
        } else if let Some(tenants) = worker.tenants() {
            tenants.laggard().report(shard, 0);
            if let Some(owner) = self.cells[shard].owner() {
                owner.set_arrivals(None);
            }
        } else if let Some(owner) = self.cells[shard].owner() {
            owner.set_waiting_since(None);
        }
        has_stolen
    }

    /// The messages that wait for a shard, if it serves tenants in order of arrival.
    fn arrivals(&self, shard: usize) -> Option<usize> {
        let cell = &self.cells[shard];
        Some(cell.owner()?.arrivals()? + cell.waiting())
    }

    /// The sampled shard, if it is far behind. The backlog of a busy shard in fair order is unknown, so
    /// that shard gets one call.
    fn sample_arrivals(&mut self, at_home: usize) -> Option<usize> {
        let shard = self.sample % self.cells.len();
        let is_behind = self.arrivals(shard).map(|waiting| waiting > FAR_BEHIND * (at_home + 1));
        self.sample = shard + usize::from(is_behind != Some(true));
        if is_behind.unwrap_or_else(|| self.cells[shard].is_in_call()) {
            return Some(shard);
        }
        // Only an offer shows that a retry waits behind a call that hangs.
        let offered = shard.is_multiple_of(SAMPLES).then(|| self.idle.take_offer())?;
        offered.filter(|shard| *shard != self.home)
    }

    /// The sampled shard whose messages have waited longest, if that is a `call` longer than at home.
    fn longest_waiting(&mut self, call: Duration, now: Instant) -> Option<usize> {
        let (cells, first) = (&self.cells, self.sample);
        self.sample = (first + SAMPLES) % cells.len();
        let since = |shard: usize| cells[shard].owner()?.waiting_since();
        let sampled = (first..first + SAMPLES.min(cells.len())).map(|it| it % cells.len());
        let (oldest, shard) = sampled.filter_map(|shard| Some((since(shard)?, shard))).min()?;
        let is_behind = oldest + call < since(self.home).unwrap_or(now);
        // A key with a backlog cannot make up for a call that it has missed.
        (is_behind && !cells[self.home].shard.lock().has_ready_lane()).then_some(shard)
    }

    /// Returns whether a call of this shard has started.
    fn steal(&mut self, worker: &mut Worker, shard: usize) -> bool {
        let cell = &self.cells[shard];
        let due = match start_call(worker, cell, &self.cells[self.home]).0 {
            Next::Call => {
                self.victim = Some(shard).filter(|shard| *shard != self.home);
                return true;
            }
            Next::Wait(due) => due,
            Next::Shutdown => None,
        };
        if cell.is_in_call() {
            // The owner checks its shard after the call. An offer now would loop until `due`.
            if let Some(due) = due {
                worker.shared.notify_at(due, cell);
            }
        } else if due.is_some() || worker.shared.gate.is_stopping() {
            // The owner may be parked with a later deadline, or be able to exit.
            cell.notify();
        }
        false
    }
}

/// What a call leaves behind in its shard.
struct Remaining {
    /// The typical time of the call, if it is slow.
    slow_call: Option<Duration>,
    /// Other threads should take over at once.
    is_urgent: bool,
    has_work: bool,
    due: Option<Instant>,
}

/// Starts the next call of `cell` on the thread that owns `home`, and offers the work that it delays.
/// Also returns the typical time of that call, if it is slow and other threads can work around it.
pub(super) fn start_call(
    worker: &mut Worker,
    cell: &Arc<ShardCell>,
    home: &Arc<ShardCell>,
) -> (Next, Option<Duration>) {
    let is_home = Arc::ptr_eq(cell, home);
    if is_home {
        home.clear_notification();
    }
    let (next, remaining) = worker.next_call(cell, home, |shard, now, turn| {
        enter_call(shard, cell, home, is_home, turn, now)
    });
    let Some(Remaining { slow_call, is_urgent, has_work, due }) = remaining.flatten() else {
        return (next, None);
    };
    if is_urgent && (has_work || cell.waiting() > 0) {
        cell.notify();
    }
    if let Some(due) = due {
        worker.shared.notify_at(due, cell);
    }
    // Home was notified after this thread had checked it, and before the call was published.
    if !is_home && home.is_notified() {
        home.notify();
    }
    (next, slow_call)
}

fn enter_call(
    shard: &Shard,
    cell: &ShardCell,
    home: &ShardCell,
    is_home: bool,
    turn: Duration,
    now: Instant,
) -> Option<Remaining> {
    let owner = home.owner()?;
    if is_home && !shard.is_slow() {
        owner.enter_fast_call(now);
        let due = shard.lanes_delayed_from(now).filter(|due| owner.needs_timer(*due, now))?;
        return Some(Remaining {
            slow_call: None,
            is_urgent: false,
            has_work: false,
            due: Some(due),
        });
    }
    let call = shard.typical_call();
    if let Some(victim) = cell.owner().filter(|_| call >= HANGS || !is_home) {
        victim.set_waiting_since(shard.waiting_since(cell.waiting()));
    }
    if let Some(victim) = cell.owner() {
        victim.set_arrivals(shard.arrivals());
    }
    let is_long = owner.enter_slow_call(call, turn, now);
    // An offer can be left to the source thread only if that watches the shard.
    let is_urgent = is_long || !is_home || !owner.is_watched();
    let has_work = || is_urgent && shard.has_work(now, Some(now));
    owner.is_stealable().then(|| Remaining {
        slow_call: Some(call),
        is_urgent,
        has_work: has_work(),
        due: shard.next_due(),
    })
}

fn notify_if_work_remains(worker: &Worker, cell: &Arc<ShardCell>) {
    let shared = &worker.shared;
    let has_work = cell.waiting() > 0 || cell.shard.lock().has_work(shared.clock.now(), None);
    let has_grant = || worker.permits().is_some_and(|permits| permits.has_grant(cell.index));
    if has_work || has_grant() || shared.gate.is_stopping() {
        cell.notify();
    }
}
