//! The text that `load` prints at its end: the table, and the sentences that interpret it.

use indicatif::HumanCount;
use xtask::text::wrap;

use super::plan::Plan;
use super::result::RunResult;
use super::{hot_key, table};
use crate::flags::Mode;

/// The footnote of the check of the flights data.
pub(super) const DELAYS: &str = "* The running total never drops below zero, so it depends on the \
    order. It is compared with a sequential pass over the file.";

/// Returns the summary of all runs, and the path of the report.
pub(super) fn text(plan: &Plan, results: &[RunResult]) -> String {
    let mut paragraphs = Vec::new();
    if results.iter().any(|result| result.flights.is_some()) {
        paragraphs.push(DELAYS.to_owned());
    }
    if let [first, baseline] = results {
        paragraphs.push(comparison(first, baseline));
    }
    if let Some(first) = results.first() {
        paragraphs.extend(first.others.map(|others| format!("Other keys: {others}.")));
        paragraphs.extend(limit(plan, first));
    }
    let mut text = format!("\n{}\n", table::text(results));
    for paragraph in paragraphs {
        text.push_str(&format!("{}\n\n", wrap(&paragraph)));
    }
    format!("{text}report: {}\n", plan.report.display())
}

fn comparison(first: &RunResult, baseline: &RunResult) -> String {
    let factor = first.per_second() / baseline.per_second().max(f64::MIN_POSITIVE);
    let mut text =
        format!("{} has {factor:.1}× the throughput of {}.", first.label(), baseline.label());
    if let Some(sample) = sample(first, baseline) {
        text.push_str(&format!("\n{sample}"));
    }
    text
}

/// States the size of the baseline's sample. Returns `None` if it had as many messages as `first`.
pub(super) fn sample(first: &RunResult, baseline: &RunResult) -> Option<String> {
    if baseline.messages >= first.messages {
        return None;
    }
    let count = HumanCount(baseline.messages);
    Some(format!("To save time, {} consumed a sample of {count} messages.", baseline.label()))
}

/// Describes how the busiest key limits this run's throughput. Returns `None` if that key is not
/// the limit.
pub(super) fn limit(plan: &Plan, result: &RunResult) -> Option<String> {
    // With `--rate` the producer sets the throughput, and `--newest-per-key` skips many of a busy
    // key's calls.
    if result.mode != Mode::KeySharded || plan.rate.is_some() || plan.spreads_keyless {
        return None;
    }
    let share = result.busiest_key as f64 / result.messages.max(1) as f64;
    let mut text = hot_key::limit(share, plan.work, result.threads)?;
    if result.busiest_key == result.keyless {
        text.push_str(" Here, these are the messages without a key, which count as one key.");
    }
    Some(text)
}
