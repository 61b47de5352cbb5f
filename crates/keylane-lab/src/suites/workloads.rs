//! `cargo xtask lab workloads`: runs short programs with default options on this tree and on an
//! earlier release, and prints the rows that got worse.
//!
//! `rows` has the table, and `comparison` decides what is worse. A row that looks worse runs again,
//! and counts only if the same measure is worse both times.

mod comparison;
mod rows;

use std::cmp::Reverse;
use std::fmt;
use std::time::Instant;

use xtask::brokers::{Broker, Place};
use xtask::lab_flags::LabRun;
use xtask::outcome::{Ended, print, say};

use super::{require_none, select};
use crate::brokers::{self, Brokers, Size};
use crate::driver::{Scenario, Stream, concurrency};
use crate::judge::Verdict;
use crate::members::Launcher;
use comparison::Finding;

/// How often each release reads the backlog of a timed row. Its best rate counts.
const ROUNDS: usize = 3;

/// A scenario on one broker.
struct Row {
    scenario: Scenario,
    broker: Broker,
}

struct Table<'a> {
    clusters: Vec<Box<dyn Brokers>>,
    /// The members under test, and then those of the baseline, if there is one.
    launchers: Vec<&'a Launcher>,
}

pub(super) fn run(run: &LabRun) -> Ended {
    let mut rows = Vec::new();
    for scenario in if run.flags.quick { rows::sample() } else { rows::all() } {
        let brokers = run.flags.brokers().into_iter();
        let brokers = brokers.filter(|broker| rows::runs_on(&scenario, *broker));
        rows.extend(brokers.map(|broker| Row { scenario: scenario.clone(), broker }));
    }
    let rows = select(rows, &run.flags.cases)?;
    let new = Launcher::new("workloads/new", &run.member)?;
    let old = run.baseline.as_ref().map(|member| Launcher::new("workloads/old", member));
    let old = old.transpose()?;
    let start = Instant::now();
    let mut used = run.flags.brokers();
    used.retain(|broker| rows.iter().any(|row| row.broker == *broker));
    let clusters =
        concurrency::each(used, |broker| brokers::start(Place::usual(broker), Size::OneBroker));
    let clusters = clusters.into_iter().collect::<Ended<_>>()?;
    let table = Table { clusters, launchers: [&new].into_iter().chain(&old).collect() };

    let first = table.run_all(rows.iter().collect());
    let suspects = first.iter().filter(|(_, findings)| findings.iter().any(Finding::may_be_chance));
    let second = table.run_all(suspects.map(|(row, _)| *row).collect());
    let mut lines = Vec::new();
    for (row, mut findings) in first {
        if let Some((_, again)) = second.iter().find(|(other, _)| std::ptr::eq(*other, row)) {
            findings.retain(|finding| finding.is_confirmed_by(again));
            findings.extend(again.iter().filter(|finding| !finding.may_be_chance()).cloned());
        }
        lines.extend(findings.iter().map(|finding| format!("| {row} | {finding} |")));
    }
    lines.sort();
    lines.dedup();
    let (seconds, logs) = (start.elapsed().as_secs(), new.logs().with_file_name(""));
    say(&format!(
        "{} rows in {seconds} s; the members' logs are in {}",
        rows.len(),
        logs.display()
    ));
    if lines.is_empty() {
        return print("No row got worse.\n");
    }
    print(&format!("{}\n{}\n", comparison::HEADER, lines.join("\n")))?;
    require_none(&lines, "findings")
}

impl Table<'_> {
    /// Runs the timed rows one at a time, and the others while the cores have room.
    fn run_all<'a>(&self, mut rows: Vec<&'a Row>) -> Vec<(&'a Row, Vec<Finding>)> {
        rows.sort_by_key(|row| Reverse(rows::expected_duration(&row.scenario)));
        let (timed, others): (Vec<_>, _) = rows.into_iter().partition(|row| row.is_timed());
        let mut results: Vec<_> = timed.into_iter().map(|row| (row, self.run(row))).collect();
        results.extend(concurrency::while_there_is_room(others, |row| (row, self.run(row))));
        results
    }

    fn run(&self, row: &Row) -> Vec<Finding> {
        let mut clusters = self.clusters.iter();
        let brokers = clusters.find(|it| it.kind() == row.broker).expect("it was started");
        let verdicts = match row.is_timed() {
            true => self.time(&row.scenario, &**brokers),
            false => Stream::create(&**brokers, row.scenario.traffic)
                .and_then(|stream| row.scenario.compare(&**brokers, &stream, &self.launchers)),
        };
        let verdicts = verdicts.unwrap_or_else(|failure| vec![Err(failure)]);
        let describe = |verdict: &Ended<Verdict>| match verdict {
            Ok(verdict) => verdict.to_string(),
            Err(failure) => failure.to_string(),
        };
        let texts: Vec<_> = verdicts.iter().map(describe).collect();
        say(&format!("{row}: {}", texts.join("; before: ")));
        comparison::compare(&row.scenario, &verdicts[0], verdicts.get(1))
    }

    /// Lets the releases take turns on one backlog, and returns the fastest run of each.
    fn time(&self, scenario: &Scenario, brokers: &dyn Brokers) -> Ended<Vec<Ended<Verdict>>> {
        let stream = Stream::create(brokers, scenario.traffic)?;
        let run = |launcher| scenario.compare(brokers, &stream, &[launcher])?.remove(0);
        let mut best: Vec<_> = self.launchers.iter().copied().map(run).collect();
        for _ in 1..ROUNDS {
            for (best, launcher) in best.iter_mut().zip(&self.launchers) {
                let Ok(earlier) = best else { continue };
                match run(launcher) {
                    Ok(later) if later.rate < earlier.rate && comparison::is_clean(&later) => {}
                    Ok(_) if !comparison::is_clean(earlier) => {}
                    later => *best = later,
                }
            }
        }
        Ok(best)
    }
}

impl Row {
    fn is_timed(&self) -> bool {
        self.scenario.programs[0].defers_reports
    }
}

/// The name, such as `live-hot-async-50ms-deploy-kafka`.
impl fmt::Display for Row {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.scenario.name, self.broker.name())
    }
}
