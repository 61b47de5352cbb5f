//! The state machine of one queue (partition), from its assignment to its release.
//!
//! ```text
//! assigned ─► Starting ─► Reading ─► Closing ─► Gone
//!                ▲           │
//!                └───────────┘ lock or lease lost, reset of unknown kind, output rejected
//! ```
//!
//! Each time a queue starts to read, it begins a new *epoch*: a period of uninterrupted
//! consumption, with its own offset tracker and share of the budget. A rebalance, seek or offset
//! reset ends the epoch. Once an epoch is *fenced*, the results of its remaining listener calls are
//! ignored.
//!
//! A revoked queue stays in `Reading` while it is [levelled](level), which means finishing the
//! messages below the newest started one, so that the next owner repeats nothing. Any event that
//! would end the epoch during that time moves the queue to `Closing` first.
//!
//! A reset of a kind that the engine does not know restarts the queue from its commit. A revocation
//! also leads from `Starting` to `Closing`. A fatal error leads from `Starting` or `Reading` to
//! `Failed`. A lost queue becomes `Gone` from any state.
//!
//! A queue never blocks. It receives the source's events, and gets the time and everything else
//! from the step's context, [`StepContext`], so a test can drive it alone with a recording source.
//!
//! If the broker has queue locks (RocketMQ), the committed offset is looked up only once the lock
//! is held, because the previous holder could still commit. Likewise, the lookup waits for the
//! result of this consumer's own transactional commit. The broker may not fence that commit, and an
//! epoch that began before it was stored would produce the same output records again.

use std::sync::Arc;
use std::time::{Duration, Instant};

use keylane_source::{Committed, QueueId, SeekTo, SourceError, SourceEvent, Watermark};

mod admission;
mod barrier;
mod carry;
mod closing;
mod commits;
mod control;
mod crash_state;
mod crashes;
mod deadlines;
mod drain;
mod end;
mod inspect;
mod lease;
mod level;
mod lock;
mod newest;
mod outputs;
mod reading;
mod reset;
mod retention;
mod snapshot;
mod standstill;
mod starting;
mod state;
#[cfg(test)]
mod tests;
mod uncommitted;

pub(crate) use closing::Closing;
pub(super) use deadlines::short_wait;
pub(crate) use reading::Reading;
pub(crate) use state::State;

use self::barrier::Barriers;
use self::carry::Carried;
use self::control::Restart;
use self::crash_state::CrashState;
use self::deadlines::Deadlines;
use self::drain::Drain;
use self::end::{Origin, QueueEnd};
use self::lease::Lease;
use self::lock::QueueLock;
use self::starting::WaitsFor;
use super::commit::{Ahead, Commits};
use super::context::StepContext;
use crate::observer::Event;
use crate::pipeline::shared::epoch::{Epoch, Phase};
use crate::pipeline::shared::outputs::Outputs;

/// How often a queue that is waiting to restart checks whether its last commit has completed.
const COMMIT_CHECK: Duration = Duration::from_millis(100);

/// One partition, with its lifecycle state, its commits, and its lock or lease.
#[derive(Debug)]
pub(crate) struct Queue {
    pub(crate) id: QueueId,
    /// The queue's index in this consumer. It never changes, even across assignments.
    pub(crate) slot: usize,
    pub(crate) state: State,
    /// The deadlines of a revocation, while the queue is being levelled for it.
    revocation: Option<Deadlines>,
    /// The final progress of the last epoch, once that has ended.
    last_progress: EpochProgress,
    pub(super) commits: Commits,
    pub(super) end: QueueEnd,
    pub(super) lock: QueueLock,
    pub(super) lease: Lease,
    /// How long messages have been failing. This state is carried over to later epochs.
    carried: Carried,
    /// Whether the queue may have something new to commit.
    may_need_commit: bool,
    /// The error that keeps the source from fetching this queue, and when it began.
    stalled: Option<(SourceError, Instant)>,
    /// When the application paused the queue, or `None` if it is not paused. Survives reassignment.
    pub(super) paused_at: Option<Instant>,
    /// The target of the application's last seek in this assignment.
    seek_target: Option<SeekTo>,
    /// The grace periods of calls that still run in fenced epochs. Survives reassignment.
    fenced: Vec<Drain>,
    /// Whether the last epoch may have left a barrier (a message that runs alone) in flight.
    /// Survives reassignment.
    ended_at_barrier: bool,
    /// Whether the last assignment ended while a commit with outputs was in flight.
    ended_in_transaction: bool,
    pub(super) crashes: CrashState,
}

/// A summary of an epoch's progress.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct EpochProgress {
    /// The offset below which every message is finished. `None` if nothing was read.
    pub(crate) watermark: Option<Watermark>,
    /// The number of messages that were fetched but not finished.
    pub(crate) unfinished: u64,
    /// The number of finished messages above the watermark.
    pub(crate) finished_above: u64,
}

impl Queue {
    pub(crate) fn new(id: QueueId, slot: usize) -> Self {
        Self {
            id,
            slot,
            state: State::Gone,
            revocation: None,
            last_progress: EpochProgress::default(),
            commits: Commits::new(id),
            end: QueueEnd::default(),
            lock: QueueLock::default(),
            lease: Lease::default(),
            carried: Carried::default(),
            may_need_commit: false,
            stalled: None,
            paused_at: None,
            seek_target: None,
            fenced: Vec::new(),
            ended_at_barrier: false,
            ended_in_transaction: false,
            crashes: CrashState::new(id),
        }
    }

    /// Returns whether [`tick`](Self::tick) must be called in every step.
    pub(super) fn has_timers(&self) -> bool {
        matches!(self.state, State::Starting(_) | State::Closing(_))
            || self.revocation.is_some()
            || self.lock.is_wanted()
            || !self.fenced.is_empty()
            || self.commits.sending().next_due().is_some()
            || self
                .reading()
                .is_some_and(|reading| reading.restart.is_some() || reading.failure.is_some())
            || (self.reading().is_some() && self.commits.is_withdrawing())
    }

    /// Handles a source event for this queue, which must be assigned.
    pub(super) fn handle(&mut self, event: SourceEvent, cx: &mut StepContext<'_>) {
        match event {
            SourceEvent::LookedUp { committed, .. } => self.handle_lookup(committed, cx),
            SourceEvent::Fetched(fetch) => self.dispatch_fetch(fetch, cx),
            SourceEvent::End { end, .. } => self.set_end(end, Origin::LookUp, cx),
            SourceEvent::Revoking { .. } => self.revoke(cx),
            SourceEvent::Lost { .. } => self.handle_loss(cx),
            SourceEvent::Reset { cause, .. } => self.reset(cause, cx),
            SourceEvent::Lock { tag, reply, .. } => self.lock_reply(tag, reply, cx),
            SourceEvent::Lease { until, is_continuous, .. } => {
                self.renew_lease(until, is_continuous, cx)
            }
            SourceEvent::QueueError { error, .. } => self.handle_error(error, cx),
            SourceEvent::QueueStatus { problem, .. } => self.set_stalled(problem, cx),
            other => {
                log::warn!(target: "keylane", "unknown source event {other:?}");
            }
        }
    }

    /// Handles the assignment of the queue to this consumer.
    pub(super) fn handle_assignment(&mut self, committed: Committed, cx: &mut StepContext<'_>) {
        let Self { paused_at, ended_at_barrier, ended_in_transaction, .. } = *self;
        let fresh = Self { paused_at, ended_at_barrier, ..Self::new(self.id, self.slot) };
        let Self { commits, may_need_commit, fenced, carried, .. } = std::mem::replace(self, fresh);
        self.carried = carried;
        self.commits = commits.reassigned();
        self.may_need_commit = may_need_commit;
        self.fenced = fenced;
        if cx.config.queue_locks && cx.source.locks().is_some() {
            self.state.start(WaitsFor::Lock, Some(cx.now), cx.now);
        } else if ended_in_transaction {
            // The `committed` offset may predate the last transaction, even a completed one.
            self.look_up(cx);
        } else {
            self.state.start(WaitsFor::CommittedOffset, None, cx.now);
            self.handle_lookup(committed, cx);
        }
    }

    /// Requests the committed offset, as soon as no commit with outputs can still change it.
    fn look_up(&mut self, cx: &mut StepContext<'_>) {
        let retry_at = self.commits.committer().is_storing_outputs().then(|| cx.now + COMMIT_CHECK);
        self.state.start(WaitsFor::CommittedOffset, retry_at, cx.now);
        if retry_at.is_none() {
            cx.source.look_up_committed(self.id);
        }
    }

    /// Handles the result of a committed-offset lookup, and starts an epoch if it gives a position.
    fn handle_lookup(&mut self, committed: Committed, cx: &mut StepContext<'_>) {
        let State::Starting(starting) = &mut self.state else { return };
        if matches!(starting.waits_for, WaitsFor::Lock | WaitsFor::Lease) {
            return;
        }
        if self.commits.committer().is_storing_outputs() {
            return self.look_up(cx);
        }
        // `stop_at_end` needs a numeric position to recognize that an empty queue is at its end, and
        // a source that requires offsets checks them when it resolves the position.
        let needs_position = (cx.config.stop_at_end || cx.source.info().requires_offsets)
            && starting.waits_for != WaitsFor::Start;
        let start = cx.config.start_from.map(SeekTo::from);
        let start = start.unwrap_or_else(|| cx.source.info().default_start);
        match committed {
            Committed::At { watermark, metadata } => self.take_over(watermark, metadata, cx),
            Committed::None if start == SeekTo::Earliest && !needs_position => {
                self.commits.begin_from(None, String::new());
                self.open_epoch(SeekTo::Earliest, Ahead::default(), cx);
            }
            Committed::None if starting.waits_for == WaitsFor::Start => {
                let error = SourceError::retryable("the group's start position is unresolved");
                starting.record_failure(self.id, error, cx);
            }
            Committed::None => {
                // The start position depends on the whole topic: a queue that was added to a topic
                // that the group already consumes starts at its first message.
                starting.waits_for = WaitsFor::Start;
                starting.retry_at = None;
                cx.source.settle_start(self.id, start);
            }
            Committed::Failed(error) => starting.record_failure(self.id, error, cx),
            other => {
                let error = SourceError::retryable(format!("unknown response {other:?}"));
                starting.record_failure(self.id, error, cx);
            }
        }
    }

    /// Begins an epoch at `from`. `acknowledged` is the offset known to be committed, if any.
    fn begin(&mut self, from: SeekTo, acknowledged: Option<Watermark>, cx: &mut StepContext<'_>) {
        self.begin_with(from, acknowledged, Ahead::default(), cx);
    }

    /// Like [`begin`](Self::begin), but skips the messages that `finished_before` lists.
    fn begin_with(
        &mut self,
        from: SeekTo,
        acknowledged: Option<Watermark>,
        finished_before: Ahead,
        cx: &mut StepContext<'_>,
    ) {
        self.commits.begin_epoch(acknowledged);
        self.carried.forget();
        self.open_epoch(from, finished_before, cx);
    }

    fn open_epoch(&mut self, from: SeekTo, finished_before: Ahead, cx: &mut StepContext<'_>) {
        let number = cx.numbers.next_epoch();
        let mut epoch = Epoch::new(self.id, number, self.slot, self.owned_until());
        self.carried.open_epoch(&mut epoch, from, cx.config);
        epoch.outputs = Outputs::new(cx.source, cx.config);
        epoch.lists_own_keys = cx.config.lists_own_keys;
        epoch.salt = self.commits.open_epoch(&finished_before, cx.config);
        let account = cx.backpressure.open();
        let mut reading = Reading::new(epoch, account, from, finished_before, cx.numbers.step);
        reading.barriers = Barriers::new(self.ended_at_barrier);
        reading.check_inherited_order(cx);
        self.state = State::Reading(reading);
        self.crashes.begin_epoch(from, cx);
        let position = match from {
            SeekTo::Position(position) => Some(position),
            _ => None,
        };
        cx.report(Event::Started { queue: self.id, epoch: number, position });
        // The start position is committed too, unless it is already the committed offset.
        self.may_need_commit = true;
        cx.source.seek(self.id, from);
        cx.pause_or_resume(self.id); // A source may have kept the queue paused from before.
    }

    /// Fences the epoch immediately. Returns whether work of this or an earlier epoch is still in
    /// flight, and could therefore overlap with the next owner.
    fn fence(&mut self, cx: &mut StepContext<'_>) -> bool {
        self.interrupt(Phase::Fenced, cx).is_busy()
    }

    /// Ends the epoch without waiting for its running calls. Async calls are cancelled after a
    /// grace period.
    fn interrupt(&mut self, phase: Phase, cx: &mut StepContext<'_>) -> Drain {
        let drain = self.end_epoch(phase, cx.config.revoke_timeout.get(), cx);
        // Losing the queue during a revocation or restart must not extend the running grace period.
        let earlier = match &self.state {
            State::Closing(closing) => Some(&closing.drain),
            State::Reading(reading) => reading.restart.as_ref().and_then(Restart::drain),
            State::Gone | State::Starting(_) | State::Failed(_) => None,
        };
        if drain.is_busy() {
            self.fenced.push(earlier.unwrap_or(&drain).clone());
        }
        drain
    }

    /// Ends the epoch and frees its budget. No further call starts, and running calls may complete
    /// within the `grace` period.
    fn end_epoch(&mut self, phase: Phase, grace: Duration, cx: &mut StepContext<'_>) -> Drain {
        self.state.drop_suspended();
        if phase.counts_results() {
            self.state.keep_census(&self.commits, cx.shards, cx.config);
        }
        self.ended_at_barrier =
            self.reading().map_or(self.ended_at_barrier, |reading| reading.barriers.may_run());
        let epoch = self.reading_mut().map(|reading| {
            reading.epoch.move_to(phase);
            cx.backpressure.close(&mut reading.account);
            reading.drop_backlog();
            Arc::clone(&reading.epoch)
        });
        let number = epoch.as_ref().map(|epoch| epoch.number);
        if let Some(reading) = self.reading() {
            self.carried.end_epoch(reading, cx);
        }
        cx.router.drop_ended(|ended| Some(ended.number) == number);
        let busy = cx.shards.end_epoch(self.id, number);
        Drain::new(self.id, epoch, busy, cx.now + grace)
    }

    /// Handles the loss of the queue, which another member may already own.
    fn handle_loss(&mut self, cx: &mut StepContext<'_>) {
        let is_busy = self.fence(cx);
        let unfinished = self.progress().unfinished;
        self.lock.release(!is_busy, &self.commits, cx);
        self.mark_gone();
        cx.report(Event::Lost { queue: self.id, unfinished });
    }

    /// Marks the queue as unassigned, which also clears a failure.
    pub(super) fn mark_gone(&mut self) {
        self.state = State::Gone;
        self.revocation = None;
        self.ended_in_transaction |= self.commits.committer().is_storing_outputs();
        self.lock.forget();
    }

    /// Records why the source cannot fetch the queue. `None` means that fetching works again.
    fn set_stalled(&mut self, problem: Option<SourceError>, cx: &mut StepContext<'_>) {
        if let Some(error) = problem.clone() {
            cx.report(Event::QueueTrouble { queue: self.id, error });
        }
        let since = self.stalled.take().map_or(cx.now, |(_, since)| since);
        self.stalled = problem.map(|error| (error, since));
    }

    /// Handles a source error that affects only this queue. A fatal error fails the queue.
    fn handle_error(&mut self, error: SourceError, cx: &mut StepContext<'_>) {
        let queue = self.id;
        if error.is_retryable() {
            self.mark_commit_unconfirmed(); // The broker may have restarted and lost the commit.
            return cx.report(Event::QueueTrouble { queue, error });
        }
        self.begin_closing(cx);
        if let State::Closing(closing) = &mut self.state {
            // The queue must still be released once its calls return, because the group waits for
            // it.
            self.last_progress = closing.end_reading(self.last_progress);
            return cx.report(Event::QueueFailed { queue, error });
        }
        let is_busy = self.fence(cx);
        self.fail(error, is_busy, cx);
    }

    /// Moves the queue to `Failed`. `is_busy` is whether any of its work is still in flight.
    fn fail(&mut self, error: SourceError, is_busy: bool, cx: &mut StepContext<'_>) {
        self.last_progress = self.progress();
        self.state = State::Failed(error.clone());
        // Release the lock so that another member can try.
        self.lock.release(!is_busy, &self.commits, cx);
        cx.source.pause(self.id);
        cx.report(Event::QueueFailed { queue: self.id, error });
    }

    /// Runs the queue's time-driven work. Returns whether its lock must be requested or renewed.
    pub(super) fn tick(&mut self, cx: &mut StepContext<'_>) -> bool {
        self.fenced.retain(|drain| !drain.expire(cx));
        let renews = self.check_lock(cx);
        self.check_lease(cx);
        self.continue_revocation(cx);
        self.continue_sending(cx);
        match &mut self.state {
            State::Starting(starting) if starting.retry_at.is_some_and(|at| at <= cx.now) => {
                starting.retry_at = None;
                match starting.waits_for {
                    WaitsFor::Lock => return true,
                    _ => self.continue_start(cx),
                }
            }
            State::Closing(_) => self.close(cx),
            State::Reading(reading) if reading.restart.is_some() => self.continue_restart(cx),
            State::Reading(_) => self.fail_when_finished(cx),
            _ => {}
        }
        if self.commits.is_withdrawing() && self.state.has_budget() {
            self.commit(cx);
        }
        renews && self.state.is_assigned() // The queue may have been released in this tick.
    }

    /// Returns when [`tick`](Self::tick) next has work to do.
    pub(super) fn next_due(&self) -> Option<Instant> {
        let state = match &self.state {
            State::Starting(starting) => starting.retry_at,
            State::Closing(closing) => Some(closing.next_due(self.commit_due_at())),
            State::Reading(reading) => match &reading.restart {
                Some(restart) => Some(restart.next_due()),
                None if self.commits.is_withdrawing() => self.commit_due_at(),
                None => None,
            },
            State::Gone | State::Failed(_) => None,
        };
        let levelling = match self.reading() {
            Some(reading) if self.revocation.is_some() => reading.levelling.next_due(),
            _ => None,
        };
        state
            .into_iter()
            .chain(levelling)
            .chain(self.lock.next_due(&self.state))
            .chain(self.commits.sending().next_due())
            .chain(self.fenced.iter().map(Drain::until))
            .min()
    }

    /// Returns when a commit times out or is retried. A retry waits for unsent outputs, so until
    /// they are stored, its timer would wake the thread for nothing.
    fn commit_due_at(&self) -> Option<Instant> {
        let committer = self.commits.committer();
        committer.next_due().filter(|_| committer.is_in_flight() || !self.has_unsent_outputs())
    }

    /// Returns the state of the current epoch, whether it is running or closing.
    pub(super) fn reading(&self) -> Option<&Reading> {
        self.state.reading()
    }

    pub(super) fn reading_mut(&mut self) -> Option<&mut Reading> {
        self.state.reading_mut()
    }

    /// Returns the progress of the current epoch, or else of the last one.
    pub(super) fn progress(&mut self) -> EpochProgress {
        let left = self.last_progress;
        self.reading_mut().map_or(left, Reading::progress)
    }
}
