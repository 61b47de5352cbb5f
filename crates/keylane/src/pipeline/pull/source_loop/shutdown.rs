//! The shutdown sequence (guarantee G8). Each step relies on the one before it:
//!
//! 1. **Stop fetching.** Queues are paused at the source. Polling continues, so that the group does
//!    not evict this member before it has committed. A *graceful* stop stays here until the queues
//!    are levelled (the messages below the newest started one are finished), and a *drain* until
//!    the shards have handled all fetched messages.
//! 2. **Stop starting calls.** Messages that have not reached a listener are dropped, wherever they
//!    wait. They are redelivered after a restart.
//! 3. **Wait for running work:** calls, tickets and dead letters in flight. Their results still
//!    count. Each listener gets `on_stop` after its last call. Calls that have timed out are not
//!    awaited. If the wait lasts and the broker has queue locks, the member leaves its group, and
//!    releases each queue as soon as the queue's own work has ended.
//! 4. **Settle**, once that work has ended or the deadline is near: commit the finished messages
//!    until everything is stored or the deadline passes.
//! 5. **Close.** All epochs are fenced, and unacknowledged watermarks are committed one last time.
//!    Then the source is closed, whatever the result. On a slow broker, running calls are abandoned
//!    before the deadline, so that one call cannot keep all queues from their next owners.

use std::cmp::Reverse;
use std::time::{Duration, Instant};

use keylane_source::{Source, SourceError, SourceEvent};

use super::{BACKLOG_POLL_TIMEOUT, SourceLoop, Step};
use crate::error::Error;
use crate::observer::Event;
use crate::pipeline::pull::condition::Condition;
use crate::pipeline::shard::CANCEL_GRACE;
use crate::pipeline::shared::ending::{RequestedStop, StopKind};
use crate::pipeline::shared::gate::GateState;
use crate::report::{Abandoned, QueueReport, StopReport};

/// The longest poll timeout during a shutdown.
const POLL_TIMEOUT_MAX: Duration = Duration::from_millis(20);
/// The time that closing the source may take beyond the deadline.
const CLOSE_GRACE: Duration = Duration::from_millis(250);
/// The delay before a shutdown first reports what it is waiting for, and the minimum interval
/// between further reports.
const REPORT_DELAYS: (Duration, Duration) = (Duration::from_secs(3), Duration::from_secs(5));

/// The state of a shutdown in progress.
#[derive(Debug)]
pub(in crate::pipeline) struct Stopping {
    reason: String,
    began_at: Instant,
    /// The total time allowed for the shutdown, or its duration if it has abandoned calls early.
    allowed: Duration,
    /// The latency of the latest commit. Once the final commits have begun, this value never
    /// decreases. Otherwise a cutoff time that has already passed could move into the future again.
    commit_latency: Duration,
    /// The gate state that the shards were last notified of.
    gate: GateState,
    /// When the gate was closed, which has cancelled the running calls.
    cancelled_at: Option<Instant>,
    /// The report entries of the queues that were released early. `None` until the member has left
    /// its group.
    released: Option<Vec<QueueReport>>,
    notice: Condition,
    abandoned: Vec<Abandoned>,
    abandoned_hooks: u64,
    /// The number of messages that were still waiting for an orderly listener's commit at the end.
    uncommitted: usize,
    metadata_option: Option<&'static str>,
}

/// The times at which a shutdown stops waiting for calls, so that its broker requests fit before
/// the deadline.
struct Cutoffs {
    /// From this time no call starts, and finished messages are committed.
    settle: Instant,
    /// From this time running calls are abandoned, if everything else is committed.
    abandon: Instant,
}

impl Cutoffs {
    /// Computes the cutoffs. The final commit and closing the source each get at most a fifth of
    /// the allowed time.
    fn new(asked: &RequestedStop, commit_latency: Duration) -> Self {
        let most = asked.allowed / 5;
        // Reserve four round trips: releasing the locks and leaving the group take one request
        // each, and that is doubled for safety. On a fast broker they fit into `CLOSE_GRACE`, so
        // calls can run until the deadline.
        let close = (4 * commit_latency).saturating_sub(CLOSE_GRACE).min(most);
        // Reserve two round trips, because the last commit may have to wait for one that is in
        // flight.
        let least = (asked.allowed / 10).min(Duration::from_secs(1));
        let commit = (2 * commit_latency).clamp(least, most);
        Self { settle: asked.deadline - close - commit, abandon: asked.deadline - close }
    }
}

impl SourceLoop {
    /// Begins or advances the shutdown. Returns `None` if no stop has been requested.
    pub(super) fn step_stopping(&mut self, source: &mut dyn Source, now: Instant) -> Option<Step> {
        let asked = self.shared.ending.requested()?;
        if self.stopping.is_none() {
            self.begin_stopping(source, &asked, now);
        }
        let stopping = self.stopping.as_mut().expect("it has begun");
        stopping.allowed = asked.allowed; // A later stop may be more urgent.
        if now < Cutoffs::new(&asked, stopping.commit_latency).settle {
            stopping.commit_latency = self.counters.commit_latency;
        }
        stopping.commit_latency = stopping.commit_latency.max(self.counters.commit_latency);
        let cutoffs = Cutoffs::new(&asked, stopping.commit_latency);
        let remaining = asked.deadline.saturating_duration_since(now);
        if stopping.notice.take_report(now, REPORT_DELAYS.1).is_some() && !remaining.is_zero() {
            let waits_for = self.shared.reports.for_log(|| self.stop_waits_for(asked.kind, now));
            self.shared.reports.defer(Event::StopWaiting { waits_for, remaining });
        }
        let is_late = now >= cutoffs.settle;
        if asked.kind == StopKind::Graceful && !is_late {
            let (queues, cx) = self.queues_and_context(source, now);
            if !queues.level(cutoffs.settle, &cx) {
                return Some(self.next_shutdown_poll(now));
            }
        }
        self.end_calls(asked.kind == StopKind::Drain && !is_late, now);
        let is_idle = self.shards.iter().all(|cell| cell.is_finished());
        let is_overdue = !is_idle && self.are_calls_overdue(now);
        if !is_idle && !is_late && !is_overdue {
            self.release_idle_queues(source, now);
            return Some(self.next_shutdown_poll(now));
        }
        if is_idle && self.queues.iter().any(|queue| queue.needs_whole_census(&self.config)) {
            self.shards.iter().for_each(|cell| cell.park_leftovers(&self.shared.signals, now));
        }
        let (queues, mut cx) = self.queues_and_context(source, now);
        let is_stored = queues.commit_all(&mut cx);
        // After a fatal source error, do not wait: commit results arrive during the close, if at
        // all.
        let is_settled = is_stored || self.fatal.is_some();
        let abandons = is_overdue || now >= cutoffs.abandon;
        if (is_settled && (is_idle || abandons)) || remaining.is_zero() {
            if let Some(stopping) = self.stopping.as_mut().filter(|_| is_overdue) {
                stopping.allowed = now.saturating_duration_since(stopping.began_at);
            }
            self.close_all(source, now);
            return Some(Step::Close(remaining + CLOSE_GRACE));
        }
        Some(self.next_shutdown_poll(now))
    }

    /// Returns whether the stop waits only for calls that have exceeded `call_timeout`.
    fn are_calls_overdue(&self, now: Instant) -> bool {
        let cancelled_at = self.stopping.as_ref().and_then(|stopping| stopping.cancelled_at);
        let Some(cancelled_at) = cancelled_at else { return false };
        let mut has_calls = false;
        for cell in self.shards.iter() {
            let owes_hook = cell.owes_stop_hook();
            let shard = cell.shard.lock();
            let in_flight = shard.in_flight();
            let is_hook_next = owes_hook && in_flight.running() == 0;
            if is_hook_next || !in_flight.is_overdue(self.flow(), cancelled_at, now) {
                return false;
            }
            has_calls |= in_flight.is_busy();
        }
        has_calls
    }

    /// Hands over the queues whose work has ended, once other calls have ignored their cancellation.
    /// That needs queue locks, which keep the next owners away from the remaining queues.
    fn release_idle_queues(&mut self, source: &mut dyn Source, now: Instant) {
        let Some(stopping) = &mut self.stopping else { return };
        let is_due = stopping.cancelled_at.is_some_and(|at| now >= at + CANCEL_GRACE);
        if !is_due || !self.config.queue_locks || self.fatal.is_some() {
            return;
        }
        let Some(locks) = source.locks() else { return };
        let mut released = stopping.released.take().unwrap_or_else(|| {
            locks.leave_group();
            Vec::new()
        });
        if self.queues.iter().any(|queue| queue.needs_whole_census(&self.config)) {
            for cell in self.shards.iter().filter(|cell| cell.is_finished()) {
                cell.park_leftovers(&self.shared.signals, now);
            }
        }
        let (queues, mut cx) = self.queues_and_context(source, now);
        queues.release_idle(&mut released, &mut cx);
        self.stopping.as_mut().expect("it has begun").released = Some(released);
    }

    fn stop_waits_for(&self, kind: StopKind, now: Instant) -> String {
        let running =
            self.shards.iter().flat_map(|cell| cell.shard.lock().reports().abandoned(now));
        let age = |call: &Abandoned| (call.running_for, Reverse((call.queue, call.offset)));
        let oldest = running.max_by_key(age).map(|call| {
            let Abandoned { queue, offset, key, running_for, .. } = call;
            format!(
                "the call for {queue} offset {offset}, key {key}, which is {running_for:.1?} old"
            )
        });
        let hook = self.shards.iter().find_map(|cell| Some((cell.hook()?.what, cell.index)));
        let work = oldest.or(hook.map(|(what, shard)| format!("{what} on shard {shard}")));
        let has_ended = self.shards.iter().all(|cell| cell.has_exited());
        if has_ended || self.shared.gate.state() == GateState::Closed {
            return work.unwrap_or_else(|| "the last commit".to_owned());
        }
        let phase = if kind == StopKind::Drain { "the fetched messages" } else { "levelling" };
        work.map_or_else(|| phase.to_owned(), |work| format!("{phase}, and {work}"))
    }

    /// Returns the next poll during a shutdown. A drain may still have shard timers and backlogs,
    /// which shorten the timeout.
    fn next_shutdown_poll(&self, now: Instant) -> Step {
        let most =
            if self.queues.have_backlogs() { BACKLOG_POLL_TIMEOUT } else { POLL_TIMEOUT_MAX };
        let due = self.next_timer();
        let wait = due.map_or(most, |due| due.saturating_duration_since(now));
        Step::Poll(wait.min(most))
    }

    fn begin_stopping(&mut self, source: &mut dyn Source, asked: &RequestedStop, now: Instant) {
        self.shared.reports.defer(Event::Stopping { reason: asked.reason.clone() });
        for queue in self.queues.iter().filter(|queue| queue.reading().is_some()) {
            source.pause(queue.id);
        }
        self.shared.signals.wait_for_calls(true);
        if asked.kind == StopKind::Drain {
            // Lift a pause, because a drain must also process the fetched messages that the pause
            // holds back.
            self.shared.gate.pause(false);
            self.shards.notify();
        }
        self.stopping = Some(Stopping {
            reason: asked.reason.clone(),
            began_at: now,
            allowed: asked.allowed,
            commit_latency: Duration::ZERO,
            gate: GateState::Open,
            cancelled_at: None,
            released: None,
            notice: Condition::new(now, REPORT_DELAYS.0),
            abandoned: Vec::new(),
            abandoned_hooks: 0,
            uncommitted: 0,
            metadata_option: source.info().metadata_option,
        });
    }

    /// Stops the shards from starting calls. If `drains` is set, the shards first receive and
    /// process all fetched messages, and then exit.
    fn end_calls(&mut self, drains: bool, now: Instant) {
        // A stop that a listener requested has already closed the gate, which rules out a drain.
        let drains = drains && self.shared.gate.state() != GateState::Closed;
        if drains && (self.queues.have_backlogs() || self.router.overflow() > 0) {
            return;
        }
        let gate = if drains { GateState::Draining } else { GateState::Closed };
        let Some(stopping) = self.stopping.as_mut().filter(|stopping| stopping.gate < gate) else {
            return;
        };
        stopping.gate = gate;
        if !drains {
            stopping.cancelled_at = Some(now);
            self.queues.drop_backlogs();
            self.router.drop_ended(|_| true);
        }
        self.shared.gate.move_to(gate);
        for cell in self.shards.iter() {
            cell.shard.lock().drain();
            cell.notify();
        }
    }

    /// Fences all epochs, sends the last commits, releases the locks, and records the abandoned
    /// work.
    fn close_all(&mut self, source: &mut dyn Source, now: Instant) {
        let abandoned: Vec<_> = self
            .shards
            .iter()
            .flat_map(|cell| cell.shard.lock().reports().abandoned(now))
            .collect();
        let uncommitted =
            self.shards.iter().map(|cell| cell.shard.lock().reports().uncommitted()).sum();
        let (queues, mut cx) = self.queues_and_context(source, now);
        queues.commit_last(&mut cx);
        // A queue with a call or a commit in flight keeps its lock until the lock expires.
        let is_free = |queue| abandoned.iter().all(|left| left.queue != queue);
        queues.release_locks(is_free, &mut cx);
        if let Some(stopping) = &mut self.stopping {
            (stopping.abandoned, stopping.uncommitted) = (abandoned, uncommitted);
            for cell in self.shards.iter().filter(|cell| cell.owes_stop_hook()) {
                stopping.abandoned_hooks += 1;
                self.shared.reports.defer(Event::StopHookTimedOut { shard: cell.index });
            }
        }
        self.shards.iter().for_each(|cell| cell.abort_futures(|_| true));
        self.shared.close_worker_channels();
    }

    /// Handles the commit results that the source reported while closing, and ignores other events.
    pub(crate) fn handle_last_commit_results(
        &mut self,
        source: &mut dyn Source,
        events: Vec<SourceEvent>,
        now: Instant,
    ) {
        let (queues, mut cx) = self.queues_and_context(source, now);
        let is_answer = |event: &SourceEvent| matches!(event, SourceEvent::CommitResult { .. });
        for answer in events.into_iter().filter(is_answer) {
            queues.handle(answer, &mut cx);
        }
    }

    /// Builds the result of the shutdown, after the source is closed and its last commit results
    /// are handled.
    pub(crate) fn result(
        &mut self,
        closed: Result<(), SourceError>,
        now: Instant,
    ) -> Result<StopReport, Error> {
        let Some(stopping) = self.stopping.take() else {
            return Err(Error::internal("closed without a stop".to_owned(), StopReport::default()));
        };
        let mut queues: Vec<_> = self
            .queues
            .iter_mut()
            .filter_map(|queue| queue.report(&self.shards, &self.config))
            .chain(stopping.released.into_iter().flatten())
            .collect();
        queues.sort_by_key(|report| report.queue);
        let finished = self.shards.iter().map(|cell| {
            let shard = cell.shard.lock();
            let stats = shard.stats();
            stats.succeeded + stats.skipped + stats.dead_lettered + stats.superseded
        });
        let report = StopReport {
            finished: finished.sum(),
            unfinished: queues.iter().map(|queue| queue.unfinished).sum(),
            redelivered: queues.iter().map(|queue| queue.redelivered).sum(),
            redelivered_is_bound: queues.iter().any(|queue| queue.redelivered_is_bound),
            uncommitted: stopping.uncommitted as u64,
            queues,
            abandoned: stopping.abandoned,
            abandoned_hooks: stopping.abandoned_hooks,
            hot_keys: self.hot_keys(now),
            close_error: closed.err().map(|error| error.to_string()),
            took: now.saturating_duration_since(stopping.began_at),
        };
        if report.redelivered > 0 {
            let (messages, option) = (report.redelivered, stopping.metadata_option);
            self.shared.reports.defer(Event::WillRedeliver {
                queue: None,
                messages,
                is_bound: report.redelivered_is_bound,
                option,
            });
        }
        self.report_last_problems(now);
        self.shared.reports.end(&report);
        let result = self.judge(report, stopping.reason, stopping.allowed);
        // Nobody has requested such a stop, so the application may not be waiting for its result.
        if let Err(error) = &result
            && (error.is_source() || error.is_stopped_by_listener())
        {
            self.shared.reports.defer_line(log::Level::Error, error.to_string());
        }
        result
    }

    /// Turns the report of a stop into its most serious error, if it has one.
    fn judge(
        &mut self,
        report: StopReport,
        reason: String,
        allowed: Duration,
    ) -> Result<StopReport, Error> {
        if let Some(what) = self.shared.ending.internal() {
            return Err(Error::internal(what, report));
        }
        if let Some(error) = self.fatal.take() {
            return Err(Error::source_failed(error, report));
        }
        if let Some(reason) = self.shared.ending.by_listener() {
            return Err(Error::stopped_by_listener(reason, report));
        }
        if let Some(reason) = self.incomplete.take() {
            return Err(Error::incomplete(reason, report));
        }
        if !report.abandoned.is_empty() || report.abandoned_hooks > 0 {
            return Err(Error::deadline(allowed, report));
        }
        if !report.all_committed() {
            return Err(Error::final_commit(report));
        }
        if self.config.stop_at_end && !self.at_end.is_reached() {
            return Err(Error::interrupted(reason, report));
        }
        Ok(report)
    }
}
