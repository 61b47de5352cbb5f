//! The results as Markdown: a row per situation, a column per client, and a figure per call
//! duration.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::protocol::Protocol;

use super::case::{Case, Event, Traffic};
use super::{Run, judge};
use crate::judge::Symptom::Repeat;
use crate::members::Client;

const LEGEND: &str =
    "Cells show repeated messages, then seconds; a result that misses a bound is bold.";

pub(super) fn markdown(runs: &[Run]) -> String {
    let clients: BTreeSet<_> = runs.iter().map(|run| run.case.client).collect();
    let headings: Vec<_> = clients.iter().map(|client| heading(*client)).collect();
    let mut lines = vec![
        format!("| situation | calls | {} |", headings.join(" | ")),
        format!("|{}", " --- |".repeat(clients.len() + 2)),
    ];
    for row in runs.chunk_by(|a, b| situation(&a.case) == situation(&b.case)) {
        let calls: BTreeSet<_> = row.iter().map(|run| run.case.call).collect();
        let durations: Vec<_> = calls.iter().map(|call| duration(*call)).collect();
        let mut cells = vec![situation(&row[0].case), durations.join(" / ")];
        for client in &clients {
            let find =
                |call| row.iter().find(|it| (&it.case.client, &it.case.call) == (client, call));
            cells.push(cell(&calls.iter().map(find).collect::<Vec<_>>(), runs));
        }
        lines.push(format!("| {} |", cells.join(" | ")));
    }
    format!("{}\n\n{LEGEND}\n\n", lines.join("\n"))
}

fn cell(by_call: &[Option<&Run>], all: &[Run]) -> String {
    let series = |figure: fn(&Run) -> Option<String>| {
        let marked = |run: &Run| {
            let mark = if judge::misses(run, all).is_empty() { "" } else { "**" };
            figure(run).map(|text| format!("{mark}{text}{mark}"))
        };
        let figures: Vec<_> = by_call.iter().map(|run| run.and_then(marked)).collect();
        let texts: Vec<_> = figures.iter().map(|text| text.as_deref().unwrap_or("-")).collect();
        figures.iter().any(Option::is_some).then(|| texts.join(" / "))
    };
    let repeats = series(|run| match &run.measured {
        Ok(measured) => Some(measured.faults[Repeat].to_string()),
        Err(_) => Some("failed".to_owned()),
    });
    let times = series(|run| {
        let measured = run.measured.as_ref().ok()?;
        Some(format!("{:.1}", measured.wait.or(measured.took)?.as_secs_f64()))
    });
    repeats.unwrap_or_default() + &times.map(|times| format!("; {times} s")).unwrap_or_default()
}

fn heading(client: Client) -> &'static str {
    match client {
        Client::State => "Keylane with a state topic",
        Client::Level => "Keylane without one",
        Client::Control => "the same with `stop`",
        Client::Java => "Java's orderly consumer",
        Client::Kafka => "Keylane on Kafka",
        Client::Loop => "rdkafka loop",
        Client::Parallel => "Parallel Consumer",
    }
}

fn situation(case: &Case) -> String {
    let event = match case.event {
        Event::Stop => "stop",
        Event::Join => "join",
        Event::Kill => "kill",
        Event::Deploy => "rolling deploy",
        Event::Steady => "live messages",
    };
    let traffic = match case.traffic {
        Traffic::Even => "even keys",
        Traffic::Zipf => "Zipf keys",
        Traffic::Failing => "1 % of keys fail",
        Traffic::Flaky => "2 % of calls fail",
        Traffic::Tenants => "tenants",
        Traffic::EvenTenants => "even tenants",
        Traffic::Lagging => "live, a key has lagged for 60 s",
        Traffic::Stuck => "live, a key has failed for 90 s",
        Traffic::Mixed => "one of 8 queues has a backlog",
        Traffic::Sparse => "slow calls",
    };
    let protocol = match case.protocol {
        None => "",
        Some(Protocol::Eager) => ", eager",
        Some(Protocol::Cooperative) => ", cooperative",
        Some(Protocol::Kip848) => ", KIP-848",
    };
    format!("{event}, {traffic}{protocol}")
}

fn duration(call: Duration) -> String {
    match call.as_secs() {
        0 => format!("{} ms", call.as_millis()),
        seconds => format!("{seconds} s"),
    }
}

#[cfg(test)]
mod tests {
    use super::super::judge::tests::run;
    use super::*;

    #[test]
    fn figures_stay_in_the_place_of_their_call_duration() {
        let runs = [
            run("stop-zipf-20ms-state", 0, 100),
            run("stop-zipf-2s-state", 3, 2_000),
            run("stop-zipf-2s-java", 1, 10_000),
        ];
        let row =
            "| stop, Zipf keys | 20 ms / 2 s | 0 / **3**; 0.1 / **2.0** s | - / 1; - / 10.0 s |";
        assert_eq!(markdown(&runs).lines().nth(2), Some(row));
    }
}
