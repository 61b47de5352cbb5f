//! Decides whether a row has got worse. The margins cover the differences between two runs of one
//! release, whose processes hash keys with different seeds.

use std::fmt;
use std::time::Duration;

use xtask::outcome::Ended;

use crate::driver::{Scenario, Step, Whom};
use crate::judge::Symptom::{
    self, HealthyLetter, LostOutput, Overlap, Reordered, ReorderedOutput, Repeat, Unfinished,
};
use crate::judge::Verdict;

pub(super) const HEADER: &str = "| row | measure | now | before |\n| --- | --- | ---: | ---: |";

/// What no guarantee allows.
const VIOLATIONS: [Symptom; 4] = [Reordered, Overlap, LostOutput, ReorderedOutput];
/// A wait is worse if it has grown by half, and by this much or two calls.
const MEDIAN_WAIT_MARGIN: Duration = Duration::from_millis(40);
const LONGEST_WAIT_MARGIN: Duration = Duration::from_secs(5);
/// Repeats are worse if they have doubled, and grown by this many or, after a kill, a backlog.
const REPEATS_MARGIN: usize = 100;
/// A timed row is worse below this share of the earlier rate.
const RATE_SHARE: f64 = 0.8;
/// The measure of a row whose new or old run has not ended in a verdict.
const NEW_RUN: &str = "the run";
const OLD_RUN: &str = "the earlier release's run";

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Finding {
    measure: &'static str,
    now: String,
    before: String,
    /// Whether it breaks a guarantee, whatever the earlier release did.
    is_violation: bool,
}

impl Finding {
    pub(super) fn may_be_chance(&self) -> bool {
        !self.is_violation
    }

    pub(super) fn is_confirmed_by(&self, second_run: &[Self]) -> bool {
        let confirms = |other: &Self| {
            other.measure == self.measure || [other.measure, self.measure].contains(&NEW_RUN)
        };
        self.is_violation || second_run.iter().any(confirms)
    }
}

/// The cells of the table after the row's name.
impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} | {} | {}", self.measure, self.now, self.before)
    }
}

pub(super) fn is_clean(verdict: &Verdict) -> bool {
    VIOLATIONS.into_iter().chain([Unfinished]).all(|symptom| verdict.findings[symptom] == 0)
}

/// Returns the violations of the new run, and the measures in which it is worse than the old one.
/// Without an old run, every message must be finished, and no healthy one dead-lettered.
pub(super) fn compare(
    scenario: &Scenario,
    new: &Ended<Verdict>,
    old: Option<&Ended<Verdict>>,
) -> Vec<Finding> {
    let finding = |measure, now: String, before: String| Finding {
        measure,
        now,
        before,
        is_violation: false,
    };
    let new = match new {
        Ok(new) => new,
        Err(failure) => return vec![finding(NEW_RUN, failure.to_string(), String::new())],
    };
    let violations = new.findings.found().filter(|(symptom, ..)| VIOLATIONS.contains(symptom));
    let mut findings: Vec<_> = violations
        .map(|(symptom, count, _)| finding(symptom.name(), count.to_string(), String::new()))
        .map(|finding| Finding { is_violation: true, ..finding })
        .collect();
    if let Some(Err(failure)) = old {
        findings.push(finding(OLD_RUN, String::new(), failure.to_string()));
    }
    let old = old.and_then(|old| old.as_ref().ok());
    let before = |symptom| old.map_or(0, |old| old.findings[symptom]);
    let old = old.unwrap_or(new);
    let repeats_max = 2 * old.findings[Repeat] + REPEATS_MARGIN.max(repeatable(scenario));
    for (symptom, max) in [
        (Unfinished, before(Unfinished)),
        (HealthyLetter, before(HealthyLetter)),
        (Repeat, repeats_max),
    ] {
        if new.findings[symptom] > max {
            findings.push(finding(
                symptom.name(),
                new.findings[symptom].to_string(),
                before(symptom).to_string(),
            ));
        }
    }
    // The waits of a run with stalled messages leave those messages out.
    if before(Unfinished) > 0 {
        return findings;
    }
    if scenario.programs[0].defers_reports {
        if new.rate < RATE_SHARE * old.rate {
            findings.push(finding("msg/s", format!("{:.0}", new.rate), format!("{:.0}", old.rate)));
        }
        return findings;
    }
    let call = scenario.programs[0].work.call;
    // A backlog's waits are those of the whole backlog, and follow the machine's load.
    let is_backlog = scenario.traffic.live == 0.0;
    let median_margin = if is_backlog { LONGEST_WAIT_MARGIN } else { MEDIAN_WAIT_MARGIN };
    for (measure, now, before, margin) in [
        ("median wait", new.median_wait, old.median_wait, median_margin),
        ("longest wait", new.longest_wait, old.longest_wait, LONGEST_WAIT_MARGIN),
    ] {
        if now > before + (before / 2).max(margin).max(2 * call) {
            findings.push(finding(measure, format!("{now:.1?}"), format!("{before:.1?}")));
        }
    }
    findings
}

/// Returns how many messages a kill may repeat by chance, because they were finished since the last
/// commit.
fn repeatable(scenario: &Scenario) -> usize {
    let is_killed = scenario.steps.contains(&Step::Kill(Whom::Oldest));
    if is_killed { scenario.traffic.backlog } else { 0 }
}

#[cfg(test)]
mod tests {
    use xtask::outcome::Failure;

    use super::super::rows;
    use super::*;
    use crate::judge::Findings;

    fn measures(row: &str, new: Verdict, old: Option<Ended<Verdict>>) -> Vec<&'static str> {
        let scenario = rows::all().into_iter().find(|scenario| scenario.name == row).unwrap();
        compare(&scenario, &Ok(new), old.as_ref()).iter().map(|finding| finding.measure).collect()
    }

    #[test]
    fn the_regressions_of_0_2_0_are_worse_and_their_repairs_are_not() {
        let plain = Verdict::default();
        let waits = |ms| Verdict { median_wait: Duration::from_millis(ms), ..plain };
        let rate = |rate| Verdict { rate, ..plain };
        let stalled = Verdict { findings: Findings::of(&[(Unfinished, 1_100)]), ..plain };
        for (row, worse, better, measure) in [
            ("backlog-keyless-blocking-0ms-poison", stalled, plain, "unfinished"),
            ("quiet-even-blocking-0ms-distant", waits(154), waits(55), "median wait"),
            ("rate-json-blocking", rate(6e5), rate(1e6), "msg/s"),
        ] {
            assert_eq!(measures(row, worse, Some(Ok(better))), [measure]);
            assert_eq!(measures(row, better, Some(Ok(worse))), [""; 0]);
            assert_eq!(measures(row, worse, Some(Ok(worse))), [""; 0]);
        }
    }

    #[test]
    fn a_violation_needs_no_comparison_and_a_failed_baseline_excuses_nothing() {
        let row = "quiet-even-blocking-0ms-distant";
        let findings = Findings::of(&[(Overlap, 1), (Unfinished, 1)]);
        let broken = Verdict { findings, ..Verdict::default() };
        assert_eq!(measures(row, broken, Some(Ok(broken))), ["overlaps"]);
        assert_eq!(measures(row, broken, None), ["overlaps", "unfinished"]);
        let failed = Some(Err(Failure::usage("no routes")));
        assert_eq!(measures(row, broken, failed), ["overlaps", OLD_RUN, "unfinished"]);
    }
}
