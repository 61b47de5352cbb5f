//! All queues (partitions) of a consumer, with work lists so that a step visits only the queues
//! that need attention.
//!
//! A queue is listed while it has a *backlog* (fetched messages that wait for room in the in-flight
//! budget), progress to commit, or a running timer. Backlogs are admitted in rotating order, so
//! that the queues share the budget fairly. Queues that have caught up come first, in three
//! rounds out of four.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use keylane_source::{QueueId, SourceEvent};

use super::backpressure::{Account, Plan, Used};
use super::context::StepContext;
use super::listed::Listed;
use super::queue::{Queue, State};
use crate::pipeline::route::router::Recipient;
use crate::pipeline::shard::Sweep;
use crate::pipeline::shared::turn::FAIR_ROUND;
use crate::report::QueueReport;

mod isolator;

pub(crate) use isolator::Isolator;

/// Backlogged queues are normally admitted in rotation. If more than n queues have a backlog, the
/// queue with the most unread messages goes first in every n-th step. This constant is n.
///
/// The longest queue probably has a hot key, whose messages can only run one after another. Under
/// strict rotation that key would often lack messages at first, and then run alone after the other
/// queues are done. Going first in one step of seven gives the queue about a seventh of the
/// budget's shared half, which is enough to keep one of the default 16 threads busy.
const LONGEST_FIRST: u64 = 7;

/// Every queue that was ever assigned, indexed by *slot*. A queue's slot never changes.
#[derive(Default)]
pub(crate) struct Queues {
    all: Vec<Queue>,
    slots: HashMap<QueueId, usize>,
    /// Queues with fetched messages that wait for budget, in admission order.
    backlogged: Listed,
    /// The index in `backlogged` at which the last round of admissions began.
    rotation: usize,
    /// Queues that may have something to commit.
    uncommitted: Listed,
    /// Queues whose timers are checked in every step.
    timed: Listed,
    /// Queues that crash isolation (the search for a message that kills the process) checks in
    /// every step.
    isolating: Listed,
    /// A lower bound on the next lease expiry. Leases are kept out of `timed`, because that would
    /// add work to every step.
    leases_due: Option<Instant>,
    /// Whether the set of assigned queues has changed since the budget was last divided.
    needs_budget_division: bool,
    /// A reusable buffer for the slots that [`take_finished`](Self::take_finished) visits.
    progressed: Vec<usize>,
}

impl Queues {
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Queue> + Clone {
        self.all.iter()
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Queue> {
        self.all.iter_mut()
    }

    /// Dispatches a source event to its queue.
    pub(super) fn handle(&mut self, event: SourceEvent, cx: &mut StepContext<'_>) {
        let id = event.queue();
        if let SourceEvent::CommitResult { commit, result, .. } = event {
            // Commit results are delivered even if the queue is no longer assigned.
            if let Some(&slot) = self.slots.get(&id) {
                self.change(slot, cx, |queue, cx| queue.handle_commit_result(&commit, result, cx));
            }
            return;
        }
        if let SourceEvent::OutputsSent { result, .. } = event {
            if let Some(&slot) = self.slots.get(&id) {
                self.change(slot, cx, |queue, cx| queue.handle_send_result(result, cx));
            }
            return;
        }
        if let SourceEvent::Assigned { committed, .. } = event {
            let slot = self.slots.get(&id).copied().unwrap_or_else(|| self.add(id, cx));
            if self.all[slot].state.is_assigned() {
                // The queue was assigned again without a reported loss, so end the old assignment.
                let lost = SourceEvent::lost(id);
                self.change(slot, cx, |queue, cx| queue.handle(lost, cx));
            }
            return self.change(slot, cx, |queue, cx| queue.handle_assignment(committed, cx));
        }
        let slot = self.slots.get(&id).copied();
        match slot.filter(|&slot| self.all[slot].state.is_assigned()) {
            Some(slot) => {
                if matches!(event, SourceEvent::Fetched(_)) {
                    self.divide_budget(cx);
                }
                self.change(slot, cx, |queue, cx| queue.handle(event, cx));
            }
            // The queue has failed or was never started, so it can be released at once.
            None if matches!(event, SourceEvent::Revoking { .. } | SourceEvent::Lost { .. }) => {
                if let Some(slot) = slot {
                    self.all[slot].mark_gone();
                }
                if matches!(event, SourceEvent::Revoking { .. }) {
                    cx.source.release(id);
                }
            }
            None => {}
        }
    }

    /// Cancels the remaining parts of split commits for queues that this poll reports as lost. A
    /// commit result can precede the loss in the same poll, and must not trigger another commit.
    pub(super) fn note_losses(&mut self, events: &[SourceEvent]) {
        for event in events {
            if let SourceEvent::Lost { queue, .. } = event
                && let Some(&slot) = self.slots.get(queue)
            {
                self.all[slot].commits.abandon_split();
            }
        }
    }

    /// Allocates a slot for a new queue. In queue-locked mode, also creates the queue's shard.
    fn add(&mut self, id: QueueId, cx: &mut StepContext<'_>) -> usize {
        let slot = self.all.len();
        self.all.push(Queue::new(id, slot));
        self.slots.insert(id, slot);
        if let Some(cell) = cx.order.make_shard(slot, cx.shared) {
            cx.router.add(Recipient::Shard(Arc::clone(&cell)));
            if cx.is_stopping {
                cell.notify(); // The stop was announced before this shard existed.
            }
            cx.shards.add(cell);
        }
        slot
    }

    /// Applies the `change` closure to a queue, then adds the queue to the appropriate work lists.
    fn change(
        &mut self,
        slot: usize,
        cx: &mut StepContext<'_>,
        change: impl FnOnce(&mut Queue, &mut StepContext<'_>),
    ) {
        let queue = &mut self.all[slot];
        let was_assigned = queue.state.is_assigned();
        change(queue, cx);
        self.needs_budget_division |= was_assigned != queue.state.is_assigned();
        if queue.has_timers() {
            self.timed.add(slot);
        }
        if let Some(due) = queue.lease.next_due(&queue.state) {
            self.leases_due = Some(self.leases_due.map_or(due, |known| known.min(due)));
        }
        if queue.has_backlog() {
            self.backlogged.add(slot);
        }
        if queue.needs_isolation_checks() {
            self.isolating.add(slot);
        }
        if queue.take_may_need_commit() {
            self.uncommitted.add(slot);
        }
    }

    /// Applies `change` to a queue without a step's context, for example on an operator's request.
    /// Returns `None` if the queue was never assigned.
    pub(super) fn control<T>(
        &mut self,
        id: QueueId,
        change: impl FnOnce(&mut Queue) -> T,
    ) -> Option<T> {
        let slot = *self.slots.get(&id)?;
        let result = change(&mut self.all[slot]);
        self.timed.add(slot);
        if self.all[slot].has_backlog() {
            self.backlogged.add(slot);
        }
        Some(result)
    }

    /// Divides the budget again if the set of assigned queues has changed.
    pub(super) fn divide_budget(&mut self, cx: &mut StepContext<'_>) {
        if self.needs_budget_division {
            self.needs_budget_division = false;
            cx.backpressure.divide(self.used());
        }
    }

    /// Returns the budget usage of each assigned queue.
    pub(super) fn used(&self) -> impl Iterator<Item = Used> + Clone {
        let used = |queue: &Queue| match queue.reading() {
            Some(reading) => reading.account.used(),
            None => Used::default(),
        };
        self.all.iter().filter(|queue| queue.state.is_assigned()).map(used)
    }

    /// Returns the budget accounts of the queues that have a backlog.
    pub(super) fn waiting(&self) -> impl Iterator<Item = &Account> + Clone {
        let queues = self.backlogged.iter().map(|slot| &self.all[slot]);
        let backlogged = queues.filter(|queue| queue.has_backlog());
        backlogged.filter_map(|queue| Some(&queue.reading()?.account))
    }

    /// Applies the plan from a sweep (an inspection of the shards under backpressure). Messages
    /// that wait behind their own key are *parked*: they stop counting against the message limit,
    /// so that other keys can be read.
    pub(super) fn apply(&mut self, plan: &Plan, sweep: &Sweep, cx: &mut StepContext<'_>) {
        for &(slot, parked) in &plan.parking {
            let reading = self.all[slot].reading_mut().expect("it was swept in this step");
            cx.backpressure.park(&mut reading.account, parked);
        }
        if plan.is_blocked && !sweep.epochs.is_empty() {
            for queue in &mut self.all {
                queue.watch_keys(sweep, cx);
            }
        }
    }

    /// Releases the budget of the messages that the shards have finished since the last call.
    pub(super) fn take_finished(&mut self, cx: &mut StepContext<'_>) {
        let mut progressed = std::mem::take(&mut self.progressed);
        cx.shared.take_progressed(&mut progressed);
        for slot in progressed.drain(..) {
            self.change(slot, cx, Queue::take_finished);
        }
        self.progressed = progressed;
    }

    /// Returns whether any queue has fetched messages that wait for budget.
    pub(super) fn have_backlogs(&self) -> bool {
        !self.backlogged.is_empty()
    }

    /// Returns the fewest finished messages that can let a queue pass its barrier.
    pub(super) fn unfinished_before_barrier(&self) -> Option<u64> {
        let queues = self.backlogged.iter().map(|slot| &self.all[slot]);
        queues.filter_map(|queue| queue.state.unfinished_before_barrier()).min()
    }

    /// Admits from each queue's backlog, rotating the order between rounds. With `has_canary`, a
    /// queue may exceed `span_max` by one message, which tests whether the downstream service
    /// works.
    pub(super) fn admit_backlogs(&mut self, has_canary: bool, cx: &mut StepContext<'_>) {
        if self.backlogged.is_empty() {
            return;
        }
        self.divide_budget(cx);
        let admit = if has_canary { Queue::admit_with_canary } else { Queue::admit };
        self.rotation = (self.rotation + 1) % self.backlogged.len();
        let mut slots = self.backlogged.take_rotated(self.rotation);
        match cx.numbers.step.is_multiple_of(FAIR_ROUND) {
            true => slots.sort_by_key(|&slot| Reverse(self.all[slot].state.lag())),
            false => slots.sort_by_key(|&slot| self.all[slot].state.lag()),
        }
        if slots.len() as u64 > LONGEST_FIRST && cx.numbers.step.is_multiple_of(LONGEST_FIRST) {
            let unread = |queue: &Queue| queue.reading().map(|reading| queue.end.unread(reading));
            let longest = (0..slots.len()).max_by_key(|&index| unread(&self.all[slots[index]]));
            slots[..=longest.expect("there are several")].rotate_right(1);
        }
        for slot in slots {
            if self.all[slot].has_backlog() {
                self.change(slot, cx, admit);
            }
        }
    }

    /// Pauses or resumes all queues at the source, following backpressure's decision. Backpressure
    /// suspends all fetching while oversized messages in backlogs use too much memory.
    pub(super) fn hold_fetches(&mut self, cx: &mut StepContext<'_>) {
        let has_changed = cx.backpressure.decide_on_fetches();
        if has_changed {
            for queue in &self.all {
                queue.hold_fetches(cx);
            }
        }
    }

    /// Drops all backlogs. Their messages are redelivered after a restart.
    pub(super) fn drop_backlogs(&mut self) {
        for reading in self.all.iter_mut().filter_map(Queue::reading_mut) {
            reading.drop_backlog();
        }
    }

    /// Runs the time-driven work of the queues: retries, lock and lease checks, and revocations.
    pub(super) fn tick(&mut self, cx: &mut StepContext<'_>) {
        if self.leases_due.is_some_and(|due| due <= cx.now) {
            self.leases_due = None;
            for queue in
                self.all.iter().filter(|queue| queue.lease.next_due(&queue.state).is_some())
            {
                self.timed.add(queue.slot);
            }
        }
        if self.timed.is_empty() {
            return;
        }
        let mut locks = Vec::new();
        for slot in self.timed.take() {
            self.change(slot, cx, |queue, cx| {
                if queue.tick(cx) {
                    locks.push(slot);
                }
            });
        }
        cx.shared.signals.wait_for_calls(self.wait_for_calls(cx));
        self.request_locks(&locks, cx);
    }

    /// Returns whether a stop or a closing queue is waiting for listener calls to return.
    fn wait_for_calls(&self, cx: &StepContext<'_>) -> bool {
        let closes = |slot: usize| matches!(self.all[slot].state, State::Closing(_));
        cx.is_stopping || self.timed.iter().any(closes)
    }

    fn request_locks(&mut self, slots: &[usize], cx: &mut StepContext<'_>) {
        if slots.is_empty() {
            return;
        }
        let Some(locks) = cx.source.locks() else { return };
        let tag = cx.numbers.next_lock();
        let lease = locks.lease();
        let queues: Vec<_> = slots.iter().map(|&slot| self.all[slot].id).collect();
        for &slot in slots {
            self.all[slot].lock.record_request(tag, lease, cx.now);
            self.timed.add(slot);
        }
        locks.acquire(&queues, tag);
    }

    /// Returns the earliest deadline of any queue's timers.
    pub(super) fn next_due(&self) -> Option<Instant> {
        self.timed.iter().filter_map(|slot| self.all[slot].next_due()).chain(self.leases_due).min()
    }

    /// Returns whether any queue may have something to commit.
    pub(super) fn have_uncommitted(&self) -> bool {
        !self.uncommitted.is_empty()
    }

    /// Commits each queue that has made progress.
    pub(super) fn commit(&mut self, cx: &mut StepContext<'_>) {
        for slot in self.uncommitted.take() {
            self.change(slot, cx, Queue::commit);
            // Keep the queue listed while its commit is in flight or backing off, because that
            // commit may fail or become outdated.
            if self.all[slot].commits.has_open_commit() {
                self.uncommitted.add(slot);
            }
        }
    }

    /// Starts to store the waiting outputs of all queues.
    pub(super) fn flush_outputs(&mut self, cx: &mut StepContext<'_>) {
        for slot in 0..self.all.len() {
            if self.all[slot].state.needs_flush() {
                self.change(slot, cx, Queue::flush_outputs);
            }
        }
    }

    /// Levels every queue for a stop, which finishes all messages that precede the queue's newest
    /// started message. Returns whether all queues are done.
    pub(super) fn level(&mut self, calls_until: Instant, cx: &StepContext<'_>) -> bool {
        let mut is_over = true;
        for queue in &mut self.all {
            is_over &= queue.level(calls_until, cx);
        }
        is_over
    }

    /// Commits every queue, and returns whether all final commits are acknowledged.
    pub(super) fn commit_all(&mut self, cx: &mut StepContext<'_>) -> bool {
        for queue in &mut self.all {
            queue.crashes.release(cx);
        }
        for slot in 0..self.all.len() {
            self.change(slot, cx, Queue::commit);
        }
        for queue in &mut self.all {
            if !queue.is_ready_for_handover(cx) {
                return false;
            }
        }
        true
    }

    /// Releases the queues whose work has ended during a stop, and appends their entries for the stop
    /// report.
    pub(super) fn release_idle(
        &mut self,
        reports: &mut Vec<QueueReport>,
        cx: &mut StepContext<'_>,
    ) {
        for slot in 0..self.all.len() {
            self.change(slot, cx, |queue, cx| reports.extend(queue.release_if_idle(cx)));
        }
    }

    /// Fences every epoch at shutdown, and sends a last commit for each unacknowledged watermark.
    pub(super) fn commit_last(&mut self, cx: &mut StepContext<'_>) {
        for queue in &mut self.all {
            queue.commit_last(cx);
        }
    }

    /// Releases the locks of the queues that have no commit in flight and for which `is_free` is
    /// true.
    pub(super) fn release_locks(
        &self,
        is_free: impl Fn(QueueId) -> bool,
        cx: &mut StepContext<'_>,
    ) {
        let Some(locks) = cx.source.locks() else { return };
        let free =
            self.all.iter().filter(|queue| queue.lock.is_free(&queue.commits) && is_free(queue.id));
        let free: Vec<_> = free.map(|queue| queue.id).collect();
        if !free.is_empty() {
            locks.release(&free);
        }
    }

    /// Schedules every queue's commit to be sent again, because the broker may have restarted and
    /// lost it.
    pub(super) fn mark_commits_unconfirmed(&mut self, cx: &mut StepContext<'_>) {
        for slot in 0..self.all.len() {
            self.change(slot, cx, |queue, _| queue.mark_commit_unconfirmed());
        }
    }

    /// Schedules commits that were acknowledged long ago to be sent again.
    pub(super) fn repeat_commits(&mut self, cx: &mut StepContext<'_>) {
        for slot in 0..self.all.len() {
            self.change(slot, cx, |queue, cx| queue.repeat_commit(cx));
        }
    }

    /// Runs the periodic checks that report stalled queues. `tick` is the interval between calls.
    pub(super) fn report_stalls(&mut self, tick: Duration, cx: &StepContext<'_>) {
        for slot in self.backlogged.iter() {
            self.all[slot].watch_backlog(tick, cx);
        }
        for queue in self.all.iter_mut() {
            queue.end.watch_due(queue.id, cx);
            queue.state.detach_old_outputs();
            if let Some(reading) = queue.state.reading_mut() {
                reading.watch_oldest(queue.paused_at, &queue.end, cx);
                reading.watch_newest(cx);
                reading.watch_uncommitted(cx);
            }
        }
    }
}
