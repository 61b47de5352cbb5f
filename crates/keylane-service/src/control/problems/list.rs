//! Compares each set of detected problems with the previous one, to find the problems' ages and
//! those that have begun or ended. It has no clock and no I/O.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::problem::{Problem, Severity};

/// A problem's kind, severity and subject.
type Id = (&'static str, Severity, String);

#[derive(Default)]
pub(super) struct ProblemList {
    known: BTreeMap<Id, Known>,
}

struct Known {
    since: Instant,
    is_logged: bool,
}

#[derive(Default)]
pub(super) struct Update {
    /// The problems that health lists, with their ages.
    pub(super) listed: Vec<(Problem, Duration)>,
    pub(super) begun: Vec<Problem>,
    /// The kind and duration of each logged error that has ended.
    pub(super) ended: Vec<(&'static str, Duration)>,
}

impl ProblemList {
    /// Replaces the known problems with those that are detected now.
    pub(super) fn update(&mut self, detected: Vec<Problem>, now: Instant) -> Update {
        let previous = std::mem::take(&mut self.known);
        let mut update = Update::default();
        for problem in detected {
            let id = (problem.kind, problem.severity, problem.subject.clone());
            let since = previous.get(&id).map_or(now, |known| known.since);
            if !previous.contains_key(&id) {
                update.begun.push(problem.clone());
            }
            self.known.insert(id, Known { since, is_logged: problem.log_line.is_some() });
            let age = now - since;
            let has_expired = problem.listed_for.is_some_and(|limit| age >= limit);
            if problem.severity != Severity::Advice && !has_expired {
                update.listed.push((problem, age));
            }
        }
        for (id @ (kind, severity, _), known) in &previous {
            if *severity == Severity::Error && known.is_logged && !self.known.contains_key(id) {
                update.ended.push((kind, now - known.since));
            }
        }
        update
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error(subject: &str, what: &str) -> Problem {
        Problem::new(Severity::Error, "selector", subject, what.to_owned())
    }

    /// Describes the update of each step. The steps are one second apart.
    fn describe<const N: usize>(steps: [Vec<Problem>; N]) -> [String; N] {
        let mut list = ProblemList::default();
        let mut now = Instant::now();
        steps.map(|detected| {
            now += Duration::from_secs(1);
            let Update { listed, begun, ended } = list.update(detected, now);
            let begun = begun.iter().map(|problem| format!("+{}", problem.what));
            let listed = listed.iter().map(|(problem, age)| format!("{}={age:?}", problem.what));
            let ended = ended.iter().map(|(kind, lasted)| format!("-{kind}={lasted:?}"));
            Vec::from_iter(begun.chain(listed).chain(ended)).join(" ")
        })
    }

    #[test]
    fn a_problem_begins_once_and_ages_although_its_text_changes() {
        let updates = describe([
            vec![error("a", "a1")],
            vec![error("a", "a2"), error("b", "b1")],
            vec![error("b", "b1")],
            vec![error("a", "a3"), error("b", "b1")],
        ]);
        let expected = ["+a1 a1=0ns", "+b1 a2=1s b1=0ns", "b1=1s -selector=2s", "+a3 a3=0ns b1=2s"];
        assert_eq!(updates, expected);
    }

    #[test]
    fn an_expired_problem_is_neither_listed_nor_logged_again() {
        let problem = Problem { listed_for: Some(Duration::from_secs(2)), ..error("a", "a") };
        let updates = describe([(); 4].map(|()| vec![problem.clone()]));
        assert_eq!(updates, ["+a a=0ns", "a=1s", "", ""]);
    }

    #[test]
    fn advice_is_only_logged_and_an_unlogged_error_ends_silently() {
        let advice = Problem { severity: Severity::Advice, ..error("a", "a") };
        let updates = describe([vec![advice, error("b", "b").without_log()], vec![]]);
        assert_eq!(updates, ["+a +b b=0ns", ""]);
    }
}
