//! Work stealing: when a shard offers its next call to other threads, and when a thread takes it.
//!
//! A call locks only its keys, and chunks leave a shard's channel only under the shard's mutex. So
//! any thread may start the next call of any shard without breaking the order. A thread's *home* is
//! its own shard, and a *victim* is a shard that it steals from.
//!
//! A shard offers work while its [owner](super::owner) is in a long call. Four rules ensure that no
//! work is overlooked:
//!
//! 1. *A thread that enters a long call publishes that fact, then checks its channel. The router
//!    sends a chunk, then checks the thread.* Whichever acts second makes the offer.
//! 2. *A call that is unexpectedly long* is noticed by the source thread, which periodically checks
//!    the shards that it has sent to (`source_loop/slow_calls.rs`).
//! 3. *A thread that leaves a shard notifies it if work remains*, and sets a timer for a pending
//!    backoff.
//! 4. *A thread that enters a fast call sets a timer if lanes may wait behind it*, because without
//!    a send the source thread would not watch the shard. When the timer fires, the source thread
//!    starts to watch the shard.
//!
//! A thread steals when it has nothing to call at home. It also gives every second call to a shard
//! that is far behind its own, because with uneven keys, one shard can fill the budget while every
//! thread is busy. If calls take tens of milliseconds, a few messages already mean a noticeable
//! wait, so the thread compares [turns](crate::pipeline::shared::turn) instead of message counts.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::cell::ShardCell;
use super::idle::Idle;
use super::worker::{Next, Worker};
use crate::pipeline::shard::{CUT_AFTER, Shard};
use crate::pipeline::shared::turn::{FAR_BEHIND, Turn};

/// The number of shards whose turns a thread compares after a call that took at least
/// [`CUT_AFTER`]. If tenants are served in order of arrival, the thread samples one shard at a time
/// instead. It then also takes a queued offer of work after this many samples.
const SAMPLES: usize = 16;

/// One thread's work stealing state.
pub(crate) struct Stealer {
    idle: Arc<Idle>,
    cells: Arc<[Arc<ShardCell>]>,
    home: usize,
    /// The other shard whose call this thread runs.
    victim: Option<usize>,
    searching_since: Option<Instant>,
    /// The typical call duration of the thread's own shard. Set only if the thread's last call was
    /// a slow call of its own shard. The thread may then steal its next call from a shard that is
    /// far behind.
    slow_call: Option<Duration>,
    /// The next shard to compare with the thread's own. If tenants are served in fair order, the
    /// lowest bit instead selects whether the thread helps the lagging shard or takes an offer of
    /// work.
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

    /// Joins the idle list. The thread must already have marked itself parked.
    pub(super) fn become_idle(&self) {
        debug_assert!(self.searching_since.is_none(), "a search ends before the thread parks");
        self.idle.join(self.home);
    }

    /// Starts a search for offered work, after the thread was woken from the idle list.
    pub(super) fn begin_search(&mut self, now: Instant) {
        self.searching_since = Some(now);
    }

    /// Starts the thread's next call, from its own shard or stolen from another.
    pub(super) fn next_call(&mut self, worker: &mut Worker) -> Next {
        let next = self.find_call(worker);
        if let Some(began) = self.searching_since.take() {
            self.idle.end_search(self.home, began);
        }
        next
    }

    fn find_call(&mut self, worker: &mut Worker) -> Next {
        let last_victim = self.victim.take();
        // Do not steal if the permit's time slice is longer than a call. A stolen call would have
        // to wait for a permit, and the thread's own shard would lose its current permit.
        let slow_call = self.slow_call.take().filter(|call| worker.time_slice() <= *call);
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

    /// Steals a call from a shard that is far behind, and returns whether it did. Only a sample of
    /// the shards is checked, because a full scan costs more than it gains.
    fn balance(&mut self, worker: &mut Worker, call: Duration) -> bool {
        let at_home = self.arrivals(self.home);
        let shard = if let (Some(at_home), Some(_)) = (at_home, worker.tenants()) {
            self.sample_arrivals(at_home)
        } else if let Some(tenants) = worker.tenants() {
            // Tenants' backlogs are inside the shards, so channel lengths do not show them.
            self.sample ^= 1;
            let laggard = tenants.laggard().shard().filter(|_| self.sample & 1 == 0);
            laggard.or_else(|| self.idle.take_offer()).filter(|shard| *shard != self.home)
        } else if call >= CUT_AFTER {
            self.best_turn(call, worker.shared.clock.now())
        } else {
            let shard = self.sample;
            let waiting = self.arrivals(shard).unwrap_or_else(|| self.cells[shard].waiting());
            let is_behind = waiting > FAR_BEHIND * (at_home.unwrap_or_default() + 1);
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
            owner.set_turn(None);
            owner.set_arrivals(None);
        }
        has_stolen
    }

    /// Returns the number of new messages that wait for a shard, if the shard has published it.
    fn arrivals(&self, shard: usize) -> Option<usize> {
        let cell = &self.cells[shard];
        Some(cell.owner()?.arrivals()? + cell.waiting())
    }

    /// Samples one shard, and returns it if it is far behind. A shard that serves tenants in fair
    /// order does not publish how many messages wait. Such a shard is returned whenever its thread
    /// is in a call.
    fn sample_arrivals(&mut self, at_home: usize) -> Option<usize> {
        let shard = self.sample % self.cells.len();
        let is_behind = self.arrivals(shard).map(|waiting| waiting > FAR_BEHIND * (at_home + 1));
        self.sample = shard + usize::from(is_behind != Some(true));
        if is_behind.unwrap_or_else(|| self.cells[shard].is_in_call()) {
            return Some(shard);
        }
        // Take an offer of work periodically, because only an offer reveals that a retry is waiting
        // behind a hung call.
        let offered = shard.is_multiple_of(SAMPLES).then(|| self.idle.take_offer())?;
        offered.filter(|shard| *shard != self.home)
    }

    /// Returns the sampled shard with the best turn. That turn must be better than the one in the
    /// thread's own shard by its lag, or by more than the `call` duration.
    fn best_turn(&mut self, call: Duration, now: Instant) -> Option<usize> {
        let (cells, first) = (&self.cells, self.sample);
        self.sample = (first + SAMPLES) % cells.len();
        let sampled = (first..first + SAMPLES.min(cells.len())).map(|it| it % cells.len());
        let (best, shard) =
            sampled.filter_map(|shard| Some((cells[shard].turn(now)?, shard))).min()?;
        let at_home = cells[self.home].turn(now).unwrap_or(Turn { lag: best.lag, since: now });
        let is_behind = Turn { since: best.since + call, ..best } < at_home;
        // Do not steal if the thread's own shard has a ready lane. A lane's messages run one after
        // another, so a delay cannot be made up later.
        (is_behind && !cells[self.home].shard.lock().has_ready_lane()).then_some(shard)
    }

    /// Tries to start a call of `shard`, and returns whether it did.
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
            // The shard's own thread will check the shard after its current call, so only set a
            // timer. If the shard were offered again, threads would repeatedly take that offer and
            // find no work until the `due` time.
            if let Some(due) = due {
                worker.shared.notify_at(due, cell);
            }
        } else if due.is_some() || worker.shared.gate.is_stopping() {
            // Wake the shard's own thread: it may be parked with a later deadline than `due`, or be
            // able to exit now.
            cell.notify();
        }
        false
    }
}

/// The work that remains in a shard after one of its calls has started.
struct Remaining {
    /// The shard's typical call duration, if its calls are slow.
    slow_call: Option<Duration>,
    /// Other threads should take over the remaining work at once.
    is_urgent: bool,
    has_work: bool,
    due: Option<Instant>,
}

/// Starts the next call of `cell` on the thread that owns `home`, and offers other threads the work
/// that waits behind this call. Also returns the call's typical duration, if the call is slow and
/// other threads may steal.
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
    // The thread's own shard may have been notified after this thread checked it, but before the
    // stolen call was published. Such a notification has offered no work to other threads, so
    // repeat it.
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
    if let Some(victim) = cell.owner().filter(|_| call >= CUT_AFTER || !is_home) {
        victim.set_turn(shard.turn(cell.waiting(), now));
    }
    if let Some(victim) = cell.owner() {
        victim.set_arrivals(shard.arrivals());
    }
    let is_long = owner.enter_slow_call(call, turn, now);
    // Offer the remaining work at once, unless the source thread is watching the shard. In that
    // case the source thread offers the work when the call becomes long.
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
    let has_grant = || worker.permits().has_grant(cell.index);
    if has_work || has_grant() || shared.gate.is_stopping() {
        cell.notify();
    }
}
