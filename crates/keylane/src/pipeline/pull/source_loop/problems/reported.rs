//! Keeps the problems that the source has reported: their ages, and when to log them. It has no
//! clock and no I/O.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use keylane_source::{Hazard, ProblemChange, SourceProblem};
use log::Level;

use crate::health::{Problem, ProblemKind};

/// How long health lists something that has happened once.
const LISTED_FOR: Duration = Duration::from_secs(600);
/// The shortest time between two log lines about one problem. Damage usually affects many
/// consecutive messages.
const LOG_INTERVAL: Duration = Duration::from_secs(1);
/// The same for a lasting condition, whose text can change with each error.
const CONDITION_LOG_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(super) struct SourceProblems {
    listed: BTreeMap<(Hazard, String), Listed>,
}

#[derive(Debug)]
struct Listed {
    text: String,
    since: Instant,
    /// `None` for a condition, which the source ends.
    until: Option<Instant>,
    /// The reports that no log line has covered.
    unlogged: u64,
    quiet_until: Instant,
}

fn classify(hazard: Hazard) -> (ProblemKind, Level) {
    match hazard {
        Hazard::SkippedMessages => (ProblemKind::SkippedMessages, Level::Error),
        Hazard::MissingMessages => (ProblemKind::MissingMessages, Level::Error),
        Hazard::KeysMoved => (ProblemKind::KeysMoved, Level::Warn),
        Hazard::Throughput => (ProblemKind::Throughput, Level::Warn),
        // This includes `Impairment`.
        _ => (ProblemKind::Source, Level::Error),
    }
}

impl SourceProblems {
    /// Records a report, and returns its log line if that is due.
    pub(super) fn record(
        &mut self,
        problem: SourceProblem,
        now: Instant,
    ) -> Option<(Level, String)> {
        let SourceProblem { hazard, subject, change, .. } = problem;
        let (text, until) = match change {
            ProblemChange::Began(text) => (text, None),
            ProblemChange::Occurred(text) => (text, Some(now + LISTED_FOR)),
            ProblemChange::Ended => {
                self.listed.remove(&(hazard, subject));
                return None;
            }
        };
        let new = Listed { text: String::new(), since: now, until, unlogged: 0, quiet_until: now };
        let listed = self.listed.entry((hazard, subject)).or_insert(new);
        listed.text = text;
        listed.until = until;
        listed.unlogged += 1;
        listed.take_line(hazard, now)
    }

    /// Returns the log lines that were delayed and are now due, and forgets the expired problems.
    pub(super) fn tick(&mut self, now: Instant) -> Vec<(Level, String)> {
        let listed = self.listed.iter_mut();
        let lines = listed.filter_map(|((hazard, _), listed)| listed.take_line(*hazard, now));
        let lines = lines.collect();
        self.listed.retain(|_, listed| listed.until.is_none_or(|until| now < until));
        lines
    }

    /// Returns the log lines that were delayed, whether or not they are due.
    pub(super) fn unlogged(&mut self) -> Vec<(Level, String)> {
        let listed = self.listed.iter_mut();
        listed
            .filter_map(|((hazard, _), listed)| listed.take_line(*hazard, listed.quiet_until))
            .collect()
    }

    pub(super) fn problems(&self, now: Instant) -> impl Iterator<Item = Problem> {
        self.listed.iter().map(move |((hazard, _), listed)| {
            let problem = Problem::new(classify(*hazard).0, None, listed.text.clone());
            problem.lasting(now.saturating_duration_since(listed.since))
        })
    }
}

impl Listed {
    fn take_line(&mut self, hazard: Hazard, now: Instant) -> Option<(Level, String)> {
        if self.unlogged == 0 || now < self.quiet_until {
            return None;
        }
        let interval = if self.until.is_some() { LOG_INTERVAL } else { CONDITION_LOG_INTERVAL };
        self.quiet_until = now + interval;
        let line = match std::mem::take(&mut self.unlogged) - 1 {
            0 => self.text.clone(),
            more => format!("{}; {more} earlier reports of this kind were not logged", self.text),
        };
        Some((classify(hazard).1, line))
    }
}

#[cfg(test)]
mod tests {
    use keylane_source::ProblemReporter;

    use super::*;
    use crate::time::Clock;

    fn report(change: ProblemChange) -> SourceProblem {
        let (sender, receiver) = crossbeam_channel::unbounded();
        let reporter = ProblemReporter::new(move |problem| sender.send(problem).unwrap());
        reporter.report(Hazard::SkippedMessages, "t", change);
        receiver.recv().unwrap()
    }

    #[test]
    fn a_flood_is_logged_once_a_second_and_listed_for_ten_minutes() {
        let start = Clock.now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut problems = SourceProblems::default();
        let occurred = |ms: u64| report(ProblemChange::Occurred(ms.to_string()));
        let mut lines: Vec<_> =
            (0..1_500).filter_map(|ms| problems.record(occurred(ms), at(ms))).collect();
        lines.extend(problems.tick(at(2_000)));
        let texts: Vec<_> =
            lines.iter().map(|(_, line)| line.split(" e").next().unwrap()).collect();
        assert_eq!(texts, ["0", "1000; 999", "1499; 498"]);
        for (ms, listed) in [(601_000, 1), (602_000, 0)] {
            assert_eq!(problems.tick(at(ms)), []);
            assert_eq!(problems.problems(at(ms)).count(), listed);
        }
    }

    #[test]
    fn a_condition_whose_text_changes_is_logged_once_a_minute_and_at_the_stop() {
        let start = Clock.now();
        let mut problems = SourceProblems::default();
        let mut logged_at = Vec::new();
        for second in 0..130 {
            let began = report(ProblemChange::Began(second.to_string()));
            let line = problems.record(began, start + Duration::from_secs(second));
            logged_at.extend(line.map(|_| second));
        }
        assert_eq!(logged_at, [0, 60, 120]);
        assert!(problems.unlogged()[0].1.starts_with("129; 8 earlier"));
        assert_eq!(problems.unlogged(), []);
    }

    #[test]
    fn a_condition_is_listed_with_its_age_until_it_ends() {
        let start = Clock.now();
        let later = start + 2 * LISTED_FOR;
        let mut problems = SourceProblems::default();
        let line = problems.record(report(ProblemChange::Began("wrong".to_owned())), start);
        assert_eq!(line, Some((Level::Error, "wrong".to_owned())));
        assert_eq!(problems.tick(later), []);
        let listed: Vec<_> = problems.problems(later).map(|problem| problem.to_string()).collect();
        assert_eq!(listed, ["wrong, for 1200.0s"]);
        assert_eq!(problems.record(report(ProblemChange::Ended), later), None);
        assert_eq!(problems.problems(later).count(), 0);
    }
}
