//! Writes a run's HTML report: a summary, then charts, guarantees and detailed figures.

use indicatif::{HumanBytes, HumanCount};

use super::plan::Plan;
use super::result::{RunResult, Sample};
use super::{introduction, summary};
use crate::cli::failure;
use crate::outcome::Ended;
use crate::page::{self, escaped, times};
use crate::plot::{Axis, Chart, Line, by_nines, milliseconds, rounded};

/// Writes the report, replacing any older one.
pub(super) fn write(plan: &Plan, results: &[RunResult]) -> Ended {
    let mut body = String::new();
    if let Some(first) = results.first() {
        let broken = results.iter().any(|result| !result.broken().is_empty());
        let class = if broken { " class=\"no\"" } else { "" };
        body.push_str(&format!("<h1{class}>{}</h1>", answer(results, broken)));
        body.push_str(&format!("<p>{}</p>", escaped(&workload(plan, first))));
        if let [_, baseline] = results
            && let Some(sample) = summary::sample(first, baseline)
        {
            body.push_str(&format!("<p>{sample}</p>"));
        }
        if let Some(others) = first.others {
            body.push_str(&format!("<p>Other keys: {others}.</p>"));
        }
        if let Some(limit) = summary::limit(plan, first) {
            body.push_str(&format!("<p>{limit}</p>"));
        }
    }
    let rate = |result: &RunResult| (result.label(), result.colour(), result.per_second());
    let rates: Vec<_> = results.iter().map(rate).collect();
    let rates: Vec<_> =
        rates.iter().map(|(name, colour, rate)| (&**name, *colour, *rate)).collect();
    body.push_str(&page::bars(&rates));
    let charts = [Some(speed(results)), results.first().and_then(limit), Some(latency(results))];
    body.push_str(&page::charts(&Vec::from_iter(charts.into_iter().flatten())).map_err(failure)?);
    results.iter().for_each(|result| body.push_str(&section(result)));
    page::write(&plan.report, "Keylane: load", &body).map_err(failure)
}

/// Returns the report's headline.
fn answer(results: &[RunResult], broken: bool) -> String {
    let kept = if broken { "but a guarantee was violated" } else { "all guarantees held" };
    match results {
        [first, other, ..] => {
            let factor = first.per_second() / other.per_second().max(f64::MIN_POSITIVE);
            format!("{} the throughput of {}, {kept}", times(factor), other.label())
        }
        _ => {
            let rate = results.first().map_or(0.0, RunResult::per_second);
            format!("{} msg/s, {kept}", rounded(rate))
        }
    }
}

/// Describes the messages and the listener in plain text, which can include names from the user.
fn workload(plan: &Plan, result: &RunResult) -> String {
    let mut sentences = vec![format!(
        "The input is {} {}, with {} keys in {} queues (source: {}).",
        HumanCount(result.messages),
        introduction::input(plan),
        HumanCount(result.keys),
        result.queues.len(),
        result.source
    )];
    sentences.extend(introduction::routing(plan));
    let listener = introduction::listener(plan);
    sentences.push(format!("{listener} handles them on {} threads.", result.shards));
    sentences.join(" ")
}

/// Returns a chart of throughput over time.
fn speed(results: &[RunResult]) -> Chart {
    let line = |result: &RunResult| Line {
        name: result.label(),
        colour: result.colour(),
        points: rates(&result.samples),
    };
    Chart {
        title: "Throughput".to_owned(),
        x: (Axis::Linear, "time (s)"),
        y: (Axis::Linear, "msg/s"),
        y_label: rounded,
        lines: results.iter().map(line).collect(),
    }
}

/// Returns a chart of the adaptive concurrency limit and the service's capacity over time.
fn limit(result: &RunResult) -> Option<Chart> {
    result.samples.first()?.flow?;
    let line = |index: usize, name: &str, mode: crate::flags::Mode| {
        let point = |it: &Sample| Some((it.at.as_secs_f64(), it.flow?[index]));
        Line {
            name: name.to_owned(),
            colour: mode.into(),
            points: result.samples.iter().filter_map(point).collect(),
        }
    };
    Some(Chart {
        title: "Concurrency limit".to_owned(),
        x: (Axis::Linear, "time (s)"),
        y: (Axis::Linear, "concurrent calls"),
        y_label: rounded,
        lines: vec![
            line(0, "limit", crate::flags::Mode::KeySharded),
            line(1, "service capacity", crate::flags::Mode::QueueLocked),
        ],
    })
}

/// Returns the message rates between samples. Each rate covers about a fortieth of the run.
fn rates(samples: &[Sample]) -> Vec<(f64, f64)> {
    let step = (samples.len() / 40).max(1);
    let pairs = samples.iter().zip(samples.iter().skip(step)).step_by(step);
    pairs
        .filter(|(from, to)| to.at > from.at)
        .map(|(from, to)| {
            let seconds = (to.at - from.at).as_secs_f64();
            (to.at.as_secs_f64(), to.done.saturating_sub(from.done) as f64 / seconds)
        })
        .collect()
}

/// Returns a chart of latency percentiles: end to end with `--rate`, and otherwise from pull to
/// call.
fn latency(results: &[RunResult]) -> Chart {
    let paced = results.iter().any(|result| result.tally.end_to_end.is_some());
    let line = |result: &RunResult| Line {
        name: result.label(),
        colour: result.colour(),
        points: by_nines(result.tally.end_to_end.as_ref().unwrap_or(&result.tally.hand_off)),
    };
    Chart {
        title: if paced { "End-to-end latency" } else { "Queueing latency, from fetch to call" }
            .to_owned(),
        x: (Axis::Nines, "percentile"),
        y: (Axis::Tenfold, "latency"),
        y_label: milliseconds,
        lines: results.iter().map(line).collect(),
    }
}

fn section(result: &RunResult) -> String {
    let mut html = format!("<h2>{}</h2><ul class=\"checks\">", result.label());
    for check in result.checks() {
        let mark = if check.held { "✓" } else { "<span class=\"no\">✗</span>" };
        html.push_str(&format!("<li>{mark} {}", escaped(&check.claim)));
    }
    html.push_str("</ul>");
    if result.flights.is_some() {
        html.push_str(&format!("<p>{}</p>", summary::DELAYS));
    }
    let broken = result.broken();
    if !broken.is_empty() {
        let items: String = broken.iter().map(|what| format!("<li>{}", escaped(what))).collect();
        html.push_str(&format!("<p class=\"no\">Violations:</p><ul>{items}</ul>"));
    }
    html.push_str(&format!("<details><summary>Details</summary>{}</details>", numbers(result)));
    html
}

fn numbers(result: &RunResult) -> String {
    let unknown = || "unknown".to_owned();
    let rows = [
        ("messages", HumanCount(result.messages).to_string()),
        ("finished by earlier runs", HumanCount(result.finished_before).to_string()),
        ("delivered", HumanCount(result.delivered()).to_string()),
        ("redelivered", HumanCount(result.verdict.duplicates).to_string()),
        ("elapsed", format!("{:.1?}", result.elapsed)),
        ("throughput (msg/s)", rounded(result.per_second())),
        ("best schedule (msg/s)", result.bound().map_or_else(unknown, rounded)),
        ("hottest key, relative to one thread's share", format!("{:.2}×", result.imbalance())),
        ("peak in flight", HumanCount(result.metrics.in_flight_max).to_string()),
        ("CPU", result.cpu_seconds.map_or_else(unknown, |cpu| format!("{cpu:.1} s"))),
        (
            "peak memory",
            result.peak_bytes.map_or_else(unknown, |bytes| HumanBytes(bytes).to_string()),
        ),
        ("seed", result.seed.to_string()),
    ];
    let rows =
        rows.map(|(label, value)| format!("<tr><th>{label}<td class=\"n\">{value}")).concat();
    let mut html = format!(
        "<table>{rows}</table><div class=\"scroll\"><table><tr><th>queue<th class=\"n\">delivered\
         <th class=\"n\">committed<th class=\"n\">end"
    );
    for queue in result.queues.iter().take(100) {
        let numbers = [queue.delivered, queue.committed, queue.end];
        let numbers = numbers.map(|number| format!("<td class=\"n\">{}", HumanCount(number)));
        html.push_str(&format!("<tr><td>{}{}", escaped(&queue.name), numbers.concat()));
    }
    html.push_str("</table></div>");
    html
}
