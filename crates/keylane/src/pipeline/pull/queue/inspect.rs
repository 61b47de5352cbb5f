//! Describes one queue: its metrics, its health problems, and its entry in the stop report.

use std::time::{Duration, Instant};

use keylane_source::{EndOffset, QueueId};

use super::{EpochProgress, Queue, Reading, State, WaitsFor};
use crate::config::Config;
use crate::control::PAUSED;
use crate::health::{Problem, ProblemKind};
use crate::metrics::QueueMetrics;
use crate::observer::{Event, LONG_HOLD};
use crate::pipeline::execute::shards::Shards;
use crate::pipeline::pull::finding::{Finding, Subject};
use crate::pipeline::pull::tracker::Unfinished;
use crate::pipeline::shard::Sweep;
use crate::report::QueueReport;

/// The message that holds a queue's watermark back.
pub(in crate::pipeline) struct FirstUnfinished {
    pub(in crate::pipeline) message: Unfinished,
    pub(in crate::pipeline) epoch: u64,
    /// The number of registered messages, counting from this message.
    pub(in crate::pipeline) span: u64,
}

impl Reading {
    /// Returns the first unfinished message, if there is one.
    pub(in crate::pipeline) fn first_unfinished(&mut self) -> Option<FirstUnfinished> {
        self.watermark();
        let tracker = self.tracker.as_ref()?;
        let (epoch, span) = (self.epoch.number, tracker.span());
        Some(FirstUnfinished { message: tracker.first_unfinished()?, epoch, span })
    }
}

impl State {
    /// Returns the wait of a starting queue, or the uncommitted message of one that is read.
    pub(in crate::pipeline) fn finding(
        &self,
        queue: QueueId,
        after: Duration,
        now: Instant,
    ) -> Option<Finding> {
        let Self::Starting(starting) = self else {
            return self.reading()?.uncommitted_finding(now);
        };
        let waiting = now.saturating_duration_since(starting.since);
        let needs_lock = starting.waits_for == WaitsFor::Lock;
        let error = if needs_lock { starting.last_error.clone() } else { None };
        let is_listed = match starting.waits_for {
            WaitsFor::Lock if error.is_some() || starting.retry_at.is_some() => true,
            WaitsFor::Lease => true,
            WaitsFor::Operator => false, // Its own problem names the ways out.
            _ => waiting >= after,
        };
        let waits_for = starting.waits_for.description();
        let event = Event::NotRead { queue, waits_for, waiting, error };
        Some(match is_listed {
            true => Finding::new(Subject::Start(queue), ProblemKind::Queue, Some(queue), event),
            false => Finding::unlisted(Subject::Start(queue), event),
        })
    }
}

impl Queue {
    pub(in crate::pipeline) fn metrics(
        &mut self,
        sweep: &Sweep,
        now: Instant,
        unix: Duration,
    ) -> QueueMetrics {
        let watermark = self.state.watermark().or(self.state.refused_at());
        let reading = self.reading();
        let tracker = reading.and_then(|reading| reading.tracker.as_ref());
        let waiting = match &self.state {
            State::Starting(starting) => Some(now.saturating_duration_since(starting.since)),
            _ => None,
        };
        let found = reading.and_then(|reading| sweep.epochs.get(&reading.epoch.number));
        QueueMetrics {
            queue: self.id,
            epoch: reading.map(|reading| reading.epoch.number),
            watermark,
            committed: self.commits.committer().acknowledged(),
            end: match self.end.reported() {
                EndOffset::At(end) => Some(end),
                EndOffset::Unknown => None,
            },
            lag: watermark.and_then(|watermark| self.end.reported().lag(watermark.into())),
            unfinished: reading.and_then(|reading| self.end.unfinished(reading)),
            delayed: reading.and_then(|reading| self.end.delayed(reading)).unwrap_or(0),
            admitted_to: tracker.map(|tracker| tracker.position()),
            in_flight: tracker.map_or(0, |tracker| tracker.unfinished()),
            backlog: reading.map_or(0, |reading| reading.backlog.len() as u64),
            span: tracker.map_or(0, |tracker| tracker.span()),
            oldest: tracker.and_then(|tracker| {
                let first = tracker.first_unfinished()?;
                Some(now.saturating_duration_since(first.registered_at))
            }),
            oldest_by_timestamp: reading.filter(|it| it.unfinished() > 0).and_then(|reading| {
                let first = tracker.and_then(|tracker| tracker.first_unfinished());
                reading.oldest.age(first.map(|first| first.offset), unix)
            }),
            paused: reading.is_some_and(|reading| reading.paused),
            waiting,
            parked: found.map_or(0, |it| it.resident.messages as u64),
            spilled: found.map_or(0, |it| it.spilled.messages as u64),
            paused_by_request: self.paused_at.is_some(),
        }
    }

    /// Appends the queue's health problems. A wait counts as a problem once it has lasted for the
    /// `after` duration.
    pub(in crate::pipeline) fn problems(
        &self,
        now: Instant,
        after: Duration,
        problems: &mut Vec<Problem>,
    ) {
        let id = self.id;
        let problem = |kind, what| Problem::new(kind, Some(id), what);
        match &self.state {
            State::Starting(starting) => {
                if let (failures @ 1.., Some(error)) = (starting.failures, &starting.last_error) {
                    let what = format!(
                        "{id}: its committed offset could not be read, {failures} times: {error}"
                    );
                    problems.push(problem(ProblemKind::Queue, what));
                }
                if let Some(what) = self.state.refusal_problem(id) {
                    let waited = now.saturating_duration_since(starting.since);
                    problems.push(problem(ProblemKind::Queue, what).lasting(waited));
                }
            }
            State::Failed(error) => {
                problems.push(problem(ProblemKind::Queue, format!("{id}: failed: {error}")));
            }
            State::Reading(_) | State::Closing(_) => {
                if let Some(error) = self.reading().and_then(|it| it.failure.as_ref()) {
                    let what = format!("{error}; it fails when its fetched messages are finished");
                    problems.push(problem(ProblemKind::Queue, what));
                }
            }
            State::Gone => return,
        }
        // This includes a starting queue, which may be waiting for the previous assignment's
        // transaction.
        if let Some((error, since)) = &self.stalled
            && !matches!(self.state, State::Failed(_))
        {
            let stalled = problem(ProblemKind::Queue, format!("{id}: {error}"));
            problems.push(stalled.lasting(now.saturating_duration_since(*since)));
        }
        if let Some(reading) = self.reading() {
            let record = self.crashes.record();
            let crash = record.and_then(|record| record.problem(id, reading.tracker.as_ref()));
            problems.extend(crash.map(|what| problem(ProblemKind::CrashIsolation, what)));
            problems.extend(reading.output_problem(now, after.min(LONG_HOLD)));
            let retention = reading.oldest.problem(id);
            problems.extend(retention.map(|what| problem(ProblemKind::Retention, what)));
        }
        let paused_for = self.paused_at.map(|at| now.saturating_duration_since(at));
        if let Some(lasting) = paused_for.filter(|lasting| *lasting >= after.min(LONG_HOLD)) {
            let what = format!("{id}: {PAUSED}");
            problems.push(problem(ProblemKind::Paused, what).lasting(lasting));
        }
        if self.has_unsent_outputs() {
            problems.extend(self.commits.sending_problem(now));
        }
        let of_commits = self.commits.problems(now);
        let blocks = !of_commits.is_empty() && self.is_mark_pending() && self.waits_for_mark();
        problems.extend(of_commits);
        if blocks {
            let what = format!("{id}: waits for the commit of its crash record; check the broker");
            problems.push(problem(ProblemKind::Queue, what));
        }
        if let Some((what, lasting)) =
            self.reading().and_then(|it| it.account.stall.problem(now, after))
        {
            problems.push(problem(ProblemKind::Standstill, what).lasting(lasting));
        }
    }

    /// Builds the queue's entry in the stop report. Returns `None` if the queue is not assigned.
    pub(in crate::pipeline) fn report(
        &mut self,
        shards: &Shards,
        config: &Config,
    ) -> Option<QueueReport> {
        let (not_read, is_started) = match &self.state {
            State::Gone => return None,
            State::Reading(_) | State::Closing(_) => (None, true),
            State::Starting(starting) => {
                (Some(format!("it waited for {}", starting.waits_for.description())), false)
            }
            State::Failed(error) => (Some(format!("it had failed: {error}")), true),
        };
        let EpochProgress { watermark, unfinished, finished_above } = self.progress();
        // After a lost lock or lease, uncommitted progress is still this consumer's responsibility,
        // unless another member has taken over.
        let has_progress = watermark.is_some_and(|watermark| watermark.get() > 0);
        let is_ours = is_started || (has_progress && !self.lock.is_loss_settled());
        let lags = is_ours
            && !self.commits.keeps_inherited()
            && watermark.is_some_and(|watermark| self.commits.committer().lags(watermark));
        let commit_error =
            lags.then(|| match (self.commits.committer().last_error(), &self.state) {
                (Some(error), _) => error.to_string(),
                (None, State::Failed(_)) => "the queue had already failed".to_owned(),
                (None, State::Starting(_)) => "its lock or lease had expired".to_owned(),
                (None, _) => "no response before the source was closed".to_owned(),
            });
        let redelivered = self.redelivered(shards, config);
        Some(QueueReport {
            queue: self.id,
            watermark,
            committed: self.commits.committer().acknowledged(),
            unfinished,
            finished_above,
            redelivered: redelivered.messages,
            redelivered_is_bound: redelivered.is_bound,
            commit_error,
            not_read,
        })
    }
}

impl WaitsFor {
    pub(super) fn description(self) -> &'static str {
        match self {
            Self::Lock => "its lock",
            Self::Lease => "the group to confirm this member",
            Self::CommittedOffset => "its committed offset",
            Self::Start => "its start position",
            Self::Verification => "the check of its commit metadata",
            Self::Operator => "a rollback or a seek, because the routing has changed",
        }
    }
}
