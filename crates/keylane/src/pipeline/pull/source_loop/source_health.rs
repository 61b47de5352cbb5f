//! Tracks the overall status of the source, and reports its changes. It has no clock and no I/O.
//!
//! A source may report an error once and then stay silent, or hang. So health is based on the
//! status that is queried after each poll, not on whether the last poll failed.

use std::mem::discriminant;
use std::time::Instant;

use keylane_source::{SourceError, SourceStatus};

use crate::health::{Problem, ProblemKind};
use crate::observer::Event;
use crate::pipeline::pull::finding::{Finding, Subject};

/// The source's current status, and when it began.
#[derive(Debug)]
pub(crate) struct SourceHealth {
    status: SourceStatus,
    since: Instant,
    /// Set while the source works but this member has no queue: since when, and whether that was
    /// reported.
    idle: Option<(Instant, bool)>,
    /// The error of a degraded source, and when it began. `status` is `Working` in that case.
    degraded: Option<(SourceError, Instant)>,
    /// Since when the source has been degraded or impaired. `status` is `Working` in both cases.
    impaired_since: Option<Instant>,
}

impl SourceHealth {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            status: SourceStatus::Working,
            since: now,
            idle: None,
            degraded: None,
            impaired_since: None,
        }
    }

    /// Returns the source's status, and when it began.
    pub(crate) fn status(&self) -> (&SourceStatus, Instant) {
        (&self.status, self.since)
    }

    /// Returns a health problem if the source is degraded.
    pub(crate) fn problem(&self, now: Instant) -> Option<Problem> {
        let (error, since) = self.degraded.as_ref()?;
        let problem = Problem::new(ProblemKind::Source, None, error.to_string());
        Some(problem.lasting(now.saturating_duration_since(*since)))
    }

    /// Records the source's status after a poll. Reports each change.
    pub(crate) fn record_status(
        &mut self,
        status: SourceStatus,
        now: Instant,
        mut report: impl FnMut(Event),
    ) {
        let degraded = self.degraded.take();
        if let SourceStatus::Degraded(error) = &status {
            self.degraded = Some((error.clone(), degraded.map_or(now, |(_, since)| since)));
        }
        let status = match (status, self.impaired_since.take()) {
            (SourceStatus::Degraded(_) | SourceStatus::Impaired, since) => {
                self.impaired_since = since.or(Some(now));
                SourceStatus::Working
            }
            (SourceStatus::Working, Some(since)) => {
                report(Event::SourceRecovered { lasted: now.saturating_duration_since(since) });
                SourceStatus::Working
            }
            (status, _) => status,
        };
        let before = std::mem::replace(&mut self.status, status);
        if discriminant(&before) == discriminant(&self.status) {
            return;
        }
        if let SourceStatus::Trouble(_) = before {
            report(Event::SourceRecovered { lasted: now.saturating_duration_since(self.since) });
        }
        self.since = now;
        self.idle = None;
        if let Some(finding) = self.finding(now) {
            report(finding.into_event());
        }
    }

    /// Returns the current outage or join. Health derives its own problem from the status.
    pub(crate) fn finding(&self, now: Instant) -> Option<Finding> {
        let lasting = now.saturating_duration_since(self.since);
        let event = match &self.status {
            SourceStatus::Trouble(error) => Event::SourceTrouble { error: error.clone(), lasting },
            SourceStatus::Joining => Event::Joining { lasting },
            _ => return None,
        };
        Some(Finding::unlisted(Subject::Source, event))
    }

    /// Returns an `Idle` event, once, if the source works but this member has no queue. Must be
    /// called periodically. The state must persist over two calls, because queues can be assigned
    /// one by one.
    pub(crate) fn check_idle(&mut self, any: bool, now: Instant) -> Option<Event> {
        if any || !matches!(self.status, SourceStatus::Working) {
            self.idle = None;
            return None;
        }
        let (since, is_told) = self.idle.get_or_insert((now, false));
        let tells = *since < now && !std::mem::replace(is_told, *since < now);
        tells.then_some(Event::Idle)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn trouble() -> SourceStatus {
        SourceStatus::Trouble(SourceError::retryable("broker 1 is not there"))
    }

    fn look(health: &mut SourceHealth, status: SourceStatus, now: Instant) -> Vec<String> {
        let mut told = Vec::new();
        health.record_status(status, now, |event| told.push(event.to_string()));
        told
    }

    #[test]
    fn an_outage_is_told_at_its_beginning_and_at_its_end() {
        let start = crate::time::Clock.now();
        let mut health = SourceHealth::new(start);
        assert!(look(&mut health, SourceStatus::Working, start).is_empty());
        let mut told_at = Vec::new();
        for second in 0..1_000 {
            let told = look(&mut health, trouble(), start + second * SECOND);
            told_at.extend(told.iter().map(|_| second));
        }
        assert_eq!(told_at, [0]);
        let over = look(&mut health, SourceStatus::Working, start + 1_000 * SECOND);
        assert_eq!(over, ["source: recovered after 1000.0s"]);
        assert!(look(&mut health, SourceStatus::Working, start + 2_000 * SECOND).is_empty());
    }

    #[test]
    fn joining_after_trouble_ends_the_one_and_begins_the_other() {
        let start = crate::time::Clock.now();
        let mut health = SourceHealth::new(start);
        let joining = "waiting for a queue assignment";
        assert_eq!(look(&mut health, SourceStatus::Joining, start), [joining]);
        assert_eq!(look(&mut health, trouble(), start + SECOND), ["source: broker 1 is not there"]);
        assert_eq!(
            look(&mut health, SourceStatus::Joining, start + 3 * SECOND),
            ["source: recovered after 2.0s", joining]
        );
        assert_eq!(health.status().1, start + 3 * SECOND);
    }

    #[test]
    fn a_source_recovers_once_it_is_neither_degraded_nor_impaired() {
        let start = crate::time::Clock.now();
        let mut health = SourceHealth::new(start);
        let degraded = SourceStatus::Degraded(SourceError::retryable("broker b is down"));
        let steps = [
            (0, SourceStatus::Impaired, None),
            (1, degraded.clone(), Some(Duration::ZERO)),
            (2, degraded, Some(SECOND)),
            (3, SourceStatus::Impaired, None),
        ];
        for (second, status, listed_for) in steps {
            let now = start + second * SECOND;
            assert_eq!(look(&mut health, status, now), [""; 0]);
            assert!(matches!(health.status().0, SourceStatus::Working));
            assert_eq!(health.problem(now).map(|problem| problem.lasting.unwrap()), listed_for);
        }
        let events = look(&mut health, SourceStatus::Working, start + 4 * SECOND);
        assert_eq!(events, ["source: recovered after 4.0s"]);
    }

    #[test]
    fn a_member_without_queues_is_idle_and_says_so_once() {
        let start = crate::time::Clock.now();
        let mut health = SourceHealth::new(start);
        let mut look = |any, second| {
            health.check_idle(any, start + second * SECOND).map(|event| event.to_string())
        };
        assert_eq!(look(false, 1), None, "they may be on their way");
        assert!(look(false, 2).is_some());
        assert_eq!(look(false, 3), None);
        assert_eq!(look(true, 4), None);
        assert_eq!(look(false, 5), None);
        assert!(look(false, 6).is_some());
    }
}
