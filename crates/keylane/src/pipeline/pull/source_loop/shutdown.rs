//! The end of a consumer, in order (G8). Each step is what the next one relies on:
//!
//! 1. **Nothing more is pulled.** Queues are paused at the source; polling goes on, for the group must
//!    not throw this member out before it has committed. A *graceful* stop stays here until the queues
//!    are levelled, and a *drain* until the shards have handled what was pulled before.
//! 2. **No call begins.** Messages that have not reached a listener are dropped, wherever they wait:
//!    they come again after a restart.
//! 3. **What has begun ends**, and counts: calls, tickets, dead letters on their way. Each listener
//!    gets `on_stop` after its last call.
//! 4. **Settling**, when all of it has ended, or a reserve before the deadline: finished messages are
//!    committed until everything is stored or the deadline comes.
//! 5. **Closing.** All epochs are fenced, and watermarks that are not stored are committed a last time.
//!    Then the source is closed, whatever that commit's fate. On a slow broker, calls that still run are
//!    abandoned before the deadline, or one of them would keep all queues from their next owners.

use std::cmp::Reverse;
use std::time::{Duration, Instant};

use keylane_source::{Source, SourceError, SourceEvent};

use super::{SCARCE, SourceLoop, Step};
use crate::error::Error;
use crate::observer::Event;
use crate::pipeline::pull::condition::Condition;
use crate::pipeline::shared::ending::{StopAsked, StopKind};
use crate::pipeline::shared::gate::GateState;
use crate::report::{Abandoned, StopReport};

/// The longest time between two looks of a stop, if nothing wakes it.
const LOOK: Duration = Duration::from_millis(20);
/// The time that closing the source may take beyond the deadline.
const CLOSE_GRACE: Duration = Duration::from_millis(250);
/// A stop says what it waits for after this long, and then at the second interval.
const NOTICES: (Duration, Duration) = (Duration::from_secs(3), Duration::from_secs(5));

/// A stop under way.
#[derive(Debug)]
pub(in crate::pipeline) struct Stopping {
    began_at: Instant,
    /// The time that it has.
    allowed: Duration,
    /// That of the latest commit. Once settling has begun it only rises, so that no step is undone.
    commit_latency: Duration,
    /// The state of the gate that the shards were told last.
    gate: GateState,
    notice: Condition,
    abandoned: Vec<Abandoned>,
    abandoned_hooks: u64,
    /// The messages that awaited an orderly listener's commit at the end.
    uncommitted: usize,
    metadata_option: Option<&'static str>,
}

/// When a stop stops waiting for calls, so that the broker's work fits before the deadline.
struct Cutoffs {
    /// No further call begins, and finished messages are committed.
    settle: Instant,
    /// Running calls are abandoned, if everything else is stored.
    abandon: Instant,
}

impl Cutoffs {
    /// Each step gets at most a fifth of the time, as the last commit of a revocation does.
    fn new(asked: &StopAsked, commit_latency: Duration) -> Self {
        let most = asked.allowed / 5;
        // Releasing locks and leaving the group take a request each, and get twice that time. On a
        // fast broker they fit into the grace, so calls have until the deadline.
        let close = (4 * commit_latency).saturating_sub(CLOSE_GRACE).min(most);
        // The last commit may have to wait for one in flight.
        let least = (asked.allowed / 10).min(Duration::from_secs(1));
        let commit = (2 * commit_latency).clamp(least, most);
        Self { settle: asked.deadline - close - commit, abandon: asked.deadline - close }
    }
}

impl SourceLoop {
    /// Begins and carries on a stop, if one was asked for.
    pub(super) fn step_stopping(&mut self, source: &mut dyn Source, now: Instant) -> Option<Step> {
        let asked = self.shared.ending.asked()?;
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
        if stopping.notice.take_report(now, NOTICES.1).is_some() && !remaining.is_zero() {
            let waits_for = self.stop_waits_for(asked.kind, now);
            self.shared.reports.later(Event::StopWaiting { waits_for, remaining });
        }
        let is_late = now >= cutoffs.settle;
        if asked.kind == StopKind::Graceful && !is_late {
            let (queues, turn) = self.turn(source, now);
            if !queues.level(cutoffs.settle, &turn) {
                return Some(self.look_again(now));
            }
        }
        self.end_calls(asked.kind == StopKind::Drain && !is_late);
        let ended = self.shards.iter().all(|cell| cell.has_exited());
        let is_idle = ended && !self.shards.iter().any(|cell| cell.shard.lock().is_busy());
        if !is_idle && !is_late {
            return Some(self.look_again(now));
        }
        if is_idle && self.queues.iter().any(|queue| queue.needs_whole_census(&self.config)) {
            self.shards.iter().for_each(|cell| cell.park_leftovers(&self.shared.signals, now));
        }
        let (queues, mut turn) = self.turn(source, now);
        let is_stored = queues.commit_all(&mut turn);
        // A source that has failed for good answers commits while it is closed, if at all.
        let is_settled = is_stored || self.fatal.is_some();
        if (is_settled && (is_idle || now >= cutoffs.abandon)) || remaining.is_zero() {
            self.close_all(source, now);
            return Some(Step::Close(remaining + CLOSE_GRACE));
        }
        Some(self.look_again(now))
    }

    fn stop_waits_for(&self, kind: StopKind, now: Instant) -> String {
        let running = self.shards.iter().flat_map(|cell| cell.shard.lock().abandoned(now));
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

    /// A drain may still have shards whose time comes, and messages that wait for budget.
    fn look_again(&self, now: Instant) -> Step {
        let most = if self.queues.have_backlogs() { SCARCE } else { LOOK };
        let due = self.next_timer();
        let wait = due.map_or(most, |due| due.saturating_duration_since(now));
        Step::Poll(wait.min(most))
    }

    fn begin_stopping(&mut self, source: &mut dyn Source, asked: &StopAsked, now: Instant) {
        self.shared.reports.later(Event::Stopping { reason: asked.reason.clone() });
        for queue in self.queues.iter().filter(|queue| queue.has_epoch()) {
            source.pause(queue.id);
        }
        self.shared.signals.wait_for_calls(true);
        if asked.kind == StopKind::Drain {
            // What a pause holds back was pulled, too.
            self.shared.gate.pause(false);
            self.shards.notify();
        }
        self.stopping = Some(Stopping {
            began_at: now,
            allowed: asked.allowed,
            commit_latency: Duration::ZERO,
            gate: GateState::Open,
            notice: Condition::new(now, NOTICES.0),
            abandoned: Vec::new(),
            abandoned_hooks: 0,
            uncommitted: 0,
            metadata_option: source.metadata_option(),
        });
    }

    /// Lets no call begin any more. In a drain the shards first get all that was pulled; then they
    /// handle what they have, and end.
    fn end_calls(&mut self, drains: bool) {
        // A listener's stop closes the gate itself.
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
            self.queues.drop_backlogs();
            self.router.drop_ended(|_| true);
        }
        self.shared.gate.move_to(gate);
        for cell in self.shards.iter() {
            cell.shard.lock().drain();
            cell.notify();
        }
    }

    /// Nothing counts any more; finished messages whose commit is not stored are committed a last time.
    fn close_all(&mut self, source: &mut dyn Source, now: Instant) {
        let abandoned: Vec<_> =
            self.shards.iter().flat_map(|cell| cell.shard.lock().abandoned(now)).collect();
        let uncommitted = self.shards.iter().map(|cell| cell.shard.lock().uncommitted()).sum();
        let (queues, mut turn) = self.turn(source, now);
        queues.commit_last(&mut turn);
        // A queue with a call or a commit under way keeps its lock until it expires.
        let is_free = |queue| abandoned.iter().all(|left| left.queue != queue);
        queues.release_locks(is_free, &mut turn);
        if let Some(stopping) = &mut self.stopping {
            (stopping.abandoned, stopping.uncommitted) = (abandoned, uncommitted);
            for cell in self.shards.iter().filter(|cell| cell.owes_stop_hook()) {
                stopping.abandoned_hooks += 1;
                self.shared.reports.later(Event::StopHookTimedOut { shard: cell.index });
            }
        }
        self.shards.iter().for_each(|cell| cell.abort_futures(|_| true));
        self.shared.close_letters();
    }

    /// Takes what the source has reported while it was closed: only commits still matter.
    pub(crate) fn take_last_answers(
        &mut self,
        source: &mut dyn Source,
        events: Vec<SourceEvent>,
        now: Instant,
    ) {
        let (queues, mut turn) = self.turn(source, now);
        let is_answer = |event: &SourceEvent| matches!(event, SourceEvent::CommitResult { .. });
        for answer in events.into_iter().filter(is_answer) {
            queues.handle(answer, &mut turn);
        }
    }

    /// The result of the stop, once the source is closed and its last answers are taken in.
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
            self.shared.reports.later(Event::WillRedeliver {
                queue: None,
                messages,
                is_bound: report.redelivered_is_bound,
                option,
            });
        }
        self.shared.reports.end(report.to_string());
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
            return Err(Error::deadline(stopping.allowed, report));
        }
        if !report.all_committed() {
            return Err(Error::final_commit(report));
        }
        Ok(report)
    }
}
