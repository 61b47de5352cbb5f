//! `cargo xtask lab waiting`: measures how long healthy messages wait for work that does not concern
//! them, and compares that with the broker's other ordered clients.
//!
//! `case` lists the cases and their bounds, and `script` runs one.

mod case;
mod script;

use xtask::brokers::{Broker, Place};
use xtask::lab_flags::LabRun;
use xtask::outcome::{Ended, Failure, print, say};

use crate::brokers::{self, Size};
use crate::driver::concurrency;
use crate::judge::Symptom::Unfinished;
use crate::judge::Verdict;
use crate::members::Launcher;
use case::Case;

const HEADER: &str = "| situation | client | median (ms) | p99 (ms) | longest (ms) | calls/s |\n\
                      | --- | --- | ---: | ---: | ---: | ---: |\n";

pub(super) fn run(broker: Broker, run: &LabRun) -> Ended {
    let cases = super::select(case::all(broker), &run.flags.cases)?;
    if cases.iter().any(|case| case.client.is_java()) {
        Launcher::build_java(broker).map_err(|it| Failure::other("prepare the members", it))?;
    }
    let launcher = Launcher::new("waiting", &run.member)?;
    let brokers = brokers::start(Place::usual(broker), Size::OneBroker)?;
    let measure = |case: Case| {
        let verdict = script::run(&launcher, &*brokers, case);
        match &verdict {
            Ok(verdict) => say(&format!("{case}: {verdict}")),
            Err(failure) => say(&format!("{case}: {failure}")),
        }
        (case, verdict)
    };
    let (busy, others): (Vec<_>, _) = cases.into_iter().partition(Case::needs_the_cores);
    let mut runs: Vec<_> = busy.into_iter().map(measure).collect();
    runs.extend(concurrency::while_there_is_room(others, measure));

    let (mut table, mut misses) = (HEADER.to_owned(), Vec::new());
    let verdict_of = |wanted| runs.iter().find(|(case, _)| *case == wanted)?.1.as_ref().ok();
    for (case, verdict) in &runs {
        let found = match verdict {
            Ok(verdict) => {
                table += &row(*case, verdict);
                case.misses(verdict, case.control().and_then(verdict_of))
            }
            Err(failure) => vec![failure.to_string()],
        };
        misses.extend(found.iter().map(|miss| format!("{case}: {miss}")));
    }
    print(&table)?;
    super::require_none(&misses, "misses")
}

/// The waits are left out if a message was never called.
fn row(case: Case, verdict: &Verdict) -> String {
    let waits = [verdict.median_wait, verdict.p99_wait, verdict.longest_wait].map(|wait| {
        match verdict.findings[Unfinished] {
            0 => format!("{:.1}", 1e3 * wait.as_secs_f64()),
            _ => "starved".to_owned(),
        }
    });
    let (situation, client) = (case.situation.label(), case.client_label());
    format!("| {situation} | {client} | {} | {:.0} |\n", waits.join(" | "), verdict.rate)
}
