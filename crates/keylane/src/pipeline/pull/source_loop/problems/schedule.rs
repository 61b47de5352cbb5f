//! Decides when the event of each finding is raised. It has no clock and no I/O.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use crate::observer::Event;
use crate::pipeline::pull::condition::next_interval;
use crate::pipeline::pull::finding::{Finding, Subject};

/// The shortest time between two events about an outage or a join.
const SOURCE_INTERVAL: Duration = Duration::from_secs(10);
/// In a rebalance, the previous owner keeps its locks for its running calls and its last commit,
/// which by default take up to 12.5 s.
const LOCK_GRACE: Duration = Duration::from_secs(15);
/// The locks of a killed member expire within this time, so a restart causes only one warning.
const LOCK_INTERVAL: Duration = Duration::from_secs(120);
/// Advice about the options is repeated this rarely, also if its cause comes and goes.
const ADVICE_INTERVAL: Duration = Duration::from_secs(3_600);

/// How an event is repeated.
#[derive(Clone, Copy, PartialEq)]
enum Repeat {
    /// Only if the finding ends and returns.
    Never,
    /// At growing intervals, which are at least this long.
    Growing(Duration),
    AsAdvice,
}

#[derive(Debug)]
pub(super) struct Schedule {
    stall_after: Duration,
    /// The findings whose event was raised, and when it is due again.
    raised: HashMap<Subject, Option<Instant>>,
}

/// Returns the age at which a finding's event is first raised, and how it is repeated. The start of
/// an outage and of a pause have an event of their own.
fn rule(subject: Subject, stall_after: Duration) -> (Duration, Repeat) {
    match subject {
        Subject::Source => (SOURCE_INTERVAL, Repeat::Growing(SOURCE_INTERVAL)),
        Subject::Locks => (LOCK_GRACE, Repeat::Growing(LOCK_INTERVAL)),
        Subject::Pause => {
            (next_interval(Duration::ZERO, stall_after), Repeat::Growing(stall_after))
        }
        Subject::Start(_) => (stall_after, Repeat::Growing(stall_after)),
        Subject::Postponement | Subject::Uncommitted(..) | Subject::Tickets(_) => {
            (Duration::ZERO, Repeat::Growing(stall_after))
        }
        Subject::Call(..) | Subject::Hook(..) => (Duration::ZERO, Repeat::Never),
        Subject::Keys(..) | Subject::Saturation => (Duration::ZERO, Repeat::AsAdvice),
    }
}

impl Schedule {
    pub(super) fn new(stall_after: Duration) -> Self {
        Self { stall_after, raised: HashMap::new() }
    }

    /// Takes all current findings, and returns the events that are due.
    pub(super) fn due(&mut self, findings: Vec<Finding>, now: Instant) -> Vec<Event> {
        let before = std::mem::take(&mut self.raised);
        let is_advice = |subject| rule(subject, self.stall_after).1 == Repeat::AsAdvice;
        self.raised.extend(before.iter().filter(|(subject, _)| is_advice(**subject)));
        let mut events = Vec::new();
        for finding in findings {
            let subject = finding.subject();
            let (delay, repeat) = rule(subject, self.stall_after);
            if finding.age() < delay {
                continue;
            }
            let mut next = before.get(&subject).copied().unwrap_or(Some(now));
            if next.is_some_and(|next| next <= now) {
                next = match repeat {
                    Repeat::Never => None,
                    Repeat::Growing(least) => Some(now + next_interval(finding.age(), least)),
                    Repeat::AsAdvice => Some(now + ADVICE_INTERVAL),
                };
                events.push(finding.into_event());
            }
            self.raised.insert(subject, next);
        }
        events
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;
    use crate::time::Clock;

    /// Returns the seconds at which events are raised for a finding that exists in these periods.
    fn raised_at(subject: Subject, periods: &[Range<u64>]) -> Vec<u64> {
        let start = Clock.now();
        let mut schedule = Schedule::new(Duration::from_secs(60));
        let mut seconds = Vec::new();
        for second in 0..periods.last().unwrap().end {
            let period = periods.iter().find(|period| period.contains(&second));
            let finding = period.map(|period| {
                let lasting = Duration::from_secs(second - period.start);
                Finding::unlisted(subject, Event::Joining { lasting })
            });
            let events = schedule.due(Vec::from_iter(finding), start + Duration::from_secs(second));
            seconds.extend(events.iter().map(|_| second));
        }
        seconds
    }

    #[test]
    fn an_outage_is_repeated_at_growing_intervals_and_the_next_one_starts_afresh() {
        let expected = [10, 20, 40, 80, 160, 320, 620, 920, 1_011];
        assert_eq!(raised_at(Subject::Source, &[0..1_000, 1_001..1_015]), expected);
    }

    #[test]
    fn a_rebalance_gets_no_warning_about_locks_and_each_expiry_gets_one() {
        assert_eq!(raised_at(Subject::Locks, &[0..13, 20..80, 90..150]), [35, 105]);
    }

    #[test]
    fn a_stall_is_raised_once_each_time() {
        assert_eq!(raised_at(Subject::Hook(0, Clock.now()), &[0..900, 901..999]), [0, 901]);
    }

    #[test]
    fn advice_is_raised_once_an_hour_even_if_its_cause_comes_and_goes() {
        assert_eq!(raised_at(Subject::Saturation, &[10..20, 30..4_000]), [10, 3_610]);
    }
}
