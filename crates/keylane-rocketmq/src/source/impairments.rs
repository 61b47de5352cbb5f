//! Reports each condition that impairs a working member as a problem of its own.
//!
//! The parts of the source only say what is wrong now. After each poll, that is compared with the
//! earlier reports, so no part has to remember what it has reported.

use std::collections::BTreeMap;

use keylane_source::{Hazard, ProblemChange, ProblemReporter};

use super::RocketMqSource;
use super::handover::Handover;

/// The text of each condition, by its subject.
type Conditions = BTreeMap<String, String>;

/// The conditions that were reported and have not ended.
#[derive(Debug, Default)]
pub(super) struct Impairments(Conditions);

impl Impairments {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Reports the conditions that have begun, changed or ended since the last call.
    fn update(&mut self, current: Conditions, problems: &ProblemReporter) {
        for (subject, text) in &current {
            if self.0.get(subject) != Some(text) {
                problems.report(Hazard::Impairment, subject, ProblemChange::Began(text.clone()));
            }
        }
        for subject in self.0.keys().filter(|subject| !current.contains_key(*subject)) {
            problems.report(Hazard::Impairment, subject, ProblemChange::Ended);
        }
        self.0 = current;
    }
}

impl RocketMqSource {
    pub(super) fn report_impairments(&mut self) {
        let member = &self.member;
        let handover = self.handover.as_deref().and_then(Handover::problem);
        let renewal = member.config.access.renewal_failure();
        // These subjects contain a space, so none of them is the name of a topic.
        let of_member = [
            ("member lists", member.rosters.problem()),
            ("group subscriptions", member.mismatch.as_deref()),
            ("stalled queue", member.fetcher.stall()),
            ("state topic", handover.as_deref()),
            ("temporary credentials", renewal.as_deref()),
        ];
        let of_member = of_member.into_iter().filter_map(|(subject, text)| Some((subject, text?)));
        let current = of_member
            .chain(member.group.unreadable_queues())
            .map(|(subject, text)| (subject.to_owned(), text.to_owned()));
        self.impairments.update(current.collect(), &self.problems);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_changes_of_each_condition_are_reported() {
        let (sender, receiver) = crossbeam_channel::unbounded();
        let problems = ProblemReporter::new(move |problem| sender.send(problem).unwrap());
        let mut impairments = Impairments::default();
        let mut update = |current: &[(&str, &str)]| -> Vec<String> {
            let current = current.iter().map(|&(subject, text)| (subject.into(), text.into()));
            impairments.update(current.collect(), &problems);
            let reports = receiver.try_iter();
            reports.map(|report| format!("{} {:?}", report.subject, report.change)).collect()
        };
        assert_eq!(update(&[("a", "x")]), [r#"a Began("x")"#]);
        assert_eq!(update(&[("a", "x"), ("b", "y")]), [r#"b Began("y")"#]);
        assert_eq!(update(&[("b", "z")]), [r#"b Began("z")"#, "a Ended"]);
        assert_eq!(update(&[]), ["b Ended"]);
        assert_eq!(update(&[]), [""; 0]);
    }
}
