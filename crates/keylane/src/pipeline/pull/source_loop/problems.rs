//! The one owner of the consumer's problems: it decides when each is logged, and when its event is
//! raised. Problems arrive in three ways:
//!
//! - The engine's detectors return [findings](Finding), whose events follow a [schedule].
//! - The source, and the layers that wrap it, [report](reported) theirs.
//! - Any error in health that [lasts](lasting) is logged at growing intervals.

use std::time::{Duration, Instant};

use keylane_source::Source;
use keylane_source::advice::Symptom;

use self::lasting::LastingFailures;
use self::reported::SourceProblems;
use self::schedule::Schedule;
use super::SourceLoop;
use crate::health::{Problem, ProblemKind};
use crate::observer::{Event, LONG_HOLD};
use crate::pipeline::pull::finding::{Finding, Subject};
use crate::pipeline::pull::queue::Queue;
use crate::pipeline::shard::Postponed;
use crate::pipeline::shared::gate::GateState;

mod lasting;
mod reported;
mod schedule;

#[derive(Debug)]
pub(super) struct Problems {
    schedule: Schedule,
    reported: SourceProblems,
    lasting: LastingFailures,
    /// When the application paused the consumer.
    paused_at: Option<Instant>,
}

impl Problems {
    pub(super) fn new(stall_after: Duration, now: Instant) -> Self {
        Self {
            schedule: Schedule::new(stall_after),
            reported: SourceProblems::default(),
            lasting: LastingFailures::new(stall_after, now),
            paused_at: None,
        }
    }
}

impl SourceLoop {
    /// Returns what the detectors find wrong now.
    fn findings(&self, now: Instant) -> Vec<Finding> {
        let mut findings = Vec::from_iter(self.health.finding(now));
        findings.extend(self.keys.findings());
        findings.extend(self.saturation());
        findings.extend(self.pause(now));
        findings.extend(self.postponement(now));
        for queue in self.queues.iter() {
            findings.extend(queue.state.finding(queue.id, self.config.stall_after, now));
        }
        findings.extend(self.stalls.findings(now));
        findings
    }

    fn saturation(&self) -> Option<Finding> {
        let is_routing = self.config.route_by.is_some() && self.config.route_threads.is_none();
        let event = Event::SourceThreadSaturated { is_routing };
        (self.utilization.is_saturated())
            .then(|| Finding::new(Subject::Saturation, ProblemKind::Throughput, None, event))
    }

    fn pause(&self, now: Instant) -> Option<Finding> {
        let lasting = now.saturating_duration_since(self.problems.paused_at?);
        let event = Event::Paused { lasting };
        (lasting >= self.config.stall_after.min(LONG_HOLD))
            .then(|| Finding::new(Subject::Pause, ProblemKind::Paused, None, event))
    }

    /// Summarizes the keys that the listener has been postponing for `stall_after`.
    fn postponement(&self, now: Instant) -> Option<Finding> {
        let after = self.config.stall_after;
        let by_shard =
            self.shards.iter().filter_map(|cell| cell.shard.lock().reports().postponed(now, after));
        let Postponed { keys, since, queue, offset, key } = by_shard.reduce(|one, other| {
            let keys = one.keys + other.keys;
            Postponed { keys, ..if other.since < one.since { other } else { one } }
        })?;
        let lasting = now.saturating_duration_since(since);
        let event = Event::StillPostponed { queue, offset, key, keys, lasting };
        Some(Finding::new(Subject::Postponement, ProblemKind::Postponed, Some(queue), event))
    }

    /// Summarizes the queues whose locks other members hold. Health lists each of them.
    fn lock_wait(&self, source: &dyn Source, now: Instant) -> Option<Finding> {
        let waits = self.queues.iter().filter_map(Queue::locked_out_since);
        let lasting = now.saturating_duration_since(waits.clone().min()?);
        let advice = source.advice(Symptom::RefusedLock);
        let event = Event::WaitingForLocks { queues: waits.count(), lasting, advice };
        Some(Finding::unlisted(Subject::Locks, event))
    }

    /// Appends the findings and the source's reports to the problems of health.
    pub(super) fn list_problems(
        &self,
        now: Instant,
        needs_text: impl Fn(ProblemKind) -> bool,
        problems: &mut Vec<Problem>,
    ) {
        problems.extend(self.problems.reported.problems(now));
        problems.extend(self.findings(now).iter().filter_map(|found| found.problem(&needs_text)));
    }

    /// Raises the events and logs the lines that are due. Must be called about once a second.
    pub(super) fn report_problems(&mut self, source: &dyn Source, now: Instant) {
        let mut findings = self.findings(now);
        findings.extend(self.lock_wait(source, now));
        for event in self.problems.schedule.due(findings, now) {
            self.shared.reports.defer(event);
        }
        for (level, line) in self.problems.reported.tick(now) {
            self.shared.reports.defer_line(level, line);
        }
        let has_logger = log::max_level() >= log::Level::Error;
        if has_logger && self.problems.lasting.is_due(now) && self.stopping.is_none() {
            let may_log = |kind| !self.problems.lasting.is_quiet(kind, now);
            let problems =
                self.shared.reports.for_log(|| self.sample_health(now, may_log).problems);
            for line in self.problems.lasting.record(&problems, now) {
                self.shared.reports.defer_line(log::Level::Error, line);
            }
        }
    }

    /// Reports what the periodic check has not, because a short job can end before its first one.
    pub(super) fn report_last_problems(&mut self, now: Instant) {
        for event in self.problems.schedule.due(self.keys.findings().collect(), now) {
            self.shared.reports.defer(event);
        }
        self.receive_source_problems(now);
        for (level, line) in self.problems.reported.unlogged() {
            self.shared.reports.defer_line(level, line);
        }
    }

    /// Takes the reports that the source has made since the last call.
    #[inline]
    pub(super) fn receive_source_problems(&mut self, now: Instant) {
        let Some(reports) = &self.config.source_problems else { return };
        // Take only those that are there now, so that a flood cannot prolong the step.
        for problem in reports.try_iter().take(reports.len()) {
            if let Some((level, line)) = self.problems.reported.record(problem, now) {
                self.shared.reports.defer_line(level, line);
            }
        }
    }

    /// Raises an event when a pause of the consumer begins or ends.
    pub(super) fn report_pause(&mut self, now: Instant) {
        let is_paused = self.shared.gate.state() == GateState::Paused;
        let event = match (self.problems.paused_at, is_paused) {
            (None, true) => Event::Paused { lasting: Duration::ZERO },
            (Some(at), false) => Event::Resumed { lasted: now.saturating_duration_since(at) },
            _ => return,
        };
        self.problems.paused_at = is_paused.then_some(now);
        if self.stopping.is_none() {
            self.shared.reports.defer(event);
        }
    }
}
